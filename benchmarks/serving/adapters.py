"""Compare one server for two LoRA adapters with a server for each.

The adapters have rank 16 on all linear layers, and random weights. Each gets the same chats, all at
once, and the responses are chosen greedily. Memory is the proportional set size (PSS) afterwards,
which counts the libraries that two processes share only once. CPU time is that of the servers.
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
import urllib.request
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import psutil
import torch

from benchmarks.common.report import Results, Row, make_parser, print_table, progress
from benchmarks.serving.generation import MODELS, QUESTIONS

NAMES = ("support", "sales")
ARMS = {"two servers": [NAMES[:1], NAMES[1:]], "one server": [NAMES]}
NUM_CHATS = 4  # for each adapter


def save_adapters(model: str, folder: Path) -> None:
    import peft
    import transformers

    for seed, name in enumerate(NAMES):
        torch.manual_seed(seed)
        base = transformers.AutoModelForCausalLM.from_pretrained(model)
        adapted = peft.get_peft_model(base, peft.LoraConfig(r=16, target_modules="all-linear"))
        for key, parameter in adapted.named_parameters():
            if "lora_B" in key:
                parameter.data.normal_(std=0.05)
        adapted.save_pretrained(str(folder / name))


@contextmanager
def server(names: Sequence[str], folder: Path) -> Iterator[tuple[str, psutil.Process]]:
    command = [sys.executable, "-m", "coterie.cli", "serve", *names, "--port=0", "--json"]
    command.append("--no-speculation")
    with subprocess.Popen(command, cwd=folder, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout is not None
            yield json.loads(process.stdout.readline())["url"], psutil.Process(process.pid)
        finally:
            process.terminate()


def ask(url: str, name: str, question: str, num_tokens: int) -> Any:
    messages = [{"role": "user", "content": question}]
    body = {"model": name, "messages": messages, "temperature": 0, "max_tokens": num_tokens}
    request = urllib.request.Request(
        f"{url}/v1/chat/completions",
        json.dumps(body | {"ignore_eos": True}).encode(),
        {"content-type": "application/json"},
    )
    with urllib.request.urlopen(request) as response:
        return json.load(response)["choices"][0]["message"]["content"]


def measure(arm: str, folder: Path, num_tokens: int) -> tuple[Row, list[str]]:
    with ExitStack() as stack, ThreadPoolExecutor(NUM_CHATS * len(NAMES)) as clients:
        servers = {names: stack.enter_context(server(names, folder)) for names in ARMS[arm]}
        processes = [process for _, process in servers.values()]
        before_s = sum(sum(each.cpu_times()[:2]) for each in processes)
        responses = [
            clients.submit(ask, url, name, question, num_tokens)
            for names, (url, _) in servers.items()
            for name in names
            for question in QUESTIONS[:NUM_CHATS]
        ]
        texts = [each.result() for each in responses]
        cpu_s = sum(sum(each.cpu_times()[:2]) for each in processes) - before_s
        memory_bytes = sum(each.memory_full_info().pss for each in processes)
    assert texts[:NUM_CHATS] != texts[NUM_CHATS:], "the adapters must differ"
    speed = len(texts) * num_tokens / cpu_s
    return {"arm": arm, "memory (MB)": memory_bytes / 1e6, "tokens per CPU second": speed}, texts


def compare(model: str, num_tokens: int, num_repeats: int) -> Iterator[Row]:
    with tempfile.TemporaryDirectory() as folder:
        save_adapters(model, Path(folder))
        expected: list[str] = []
        for arm in [*ARMS] * num_repeats:
            progress(arm)
            row, texts = measure(arm, Path(folder), num_tokens)
            expected = expected or texts
            yield {**row, "same responses": texts == expected}


def main() -> None:
    parser = make_parser(__doc__, has_results=True)
    parser.add_argument("--model", default=MODELS[0], help="a name on the Hub")
    parser.add_argument("--tokens", type=int, default=32, help="the length of each response")
    parser.add_argument("--repeats", type=int, default=2)
    args = parser.parse_args()
    results = Results(args, [])
    if not args.show:
        results.add(compare(args.model, args.tokens, args.repeats))
    print_table("Two adapters", results.measured, by="arm")


if __name__ == "__main__":
    main()
