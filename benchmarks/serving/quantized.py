"""Compare generation in 16, 8 and 4 bits with llama.cpp, in speed, memory and perplexity.

Each side has a process of its own with the same number of threads, and the sides take turns. Both
read the same prompts and choose tokens greedily, without speculation.

The peer is the package llama-cpp-python, which pip compiles for this CPU. `--gguf` names the files
from llama.cpp's converter and quantizer, with {} in place of F16, Q8_0 and Q4_0.

The limit is the rate at which this machine can read the bytes of the GGUF file from memory.
Coterie's memory is what its process gains by loading the model and generating a token, including
llvmlite and the tokenizer. For llama.cpp, only the size of the file is counted.

With `--server`, `coterie serve` and llama.cpp's server respond over HTTP instead, and the rate of
eight clients includes their prompts. The resident memory of both is then read after all requests.
Coterie's libraries are measured in a process that only imports them, and llama.cpp's are the pages
of its shared objects.

`--accuracy` needs no llama.cpp. It scores the texts with the engine of `coterie serve`, and
compares each prediction with that of Transformers in float32. `COTERIE_KERNEL` chooses the kernel.
"""

from __future__ import annotations

import argparse
import json
import math
import multiprocessing
import os
import subprocess
import sys
import time
import timeit
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import psutil

from benchmarks.common.ranks import free_port
from benchmarks.common.report import Results, Row, make_parser, print_table, progress

FORMATS = {16: "F16", 8: "Q8_0", 4: "Q4_0"}
PROMPT_TOKENS, NUM_CLIENTS, CLIENT_TOKENS = 256, 8, 32
IMPORTS = (
    "import psutil, llvmlite.binding, transformers.models.llama.modeling_llama, coterie.cli, "
    "coterie.serving.http.server, coterie.serving.loading.load_engine; "
    "print(psutil.Process().memory_info().rss)"
)

Prompts = list[list[int]]
_side: Any = None


class Coterie:
    def __init__(self, model: str, bits: int | None) -> None:
        import transformers.models.llama.modeling_llama  # noqa: F401

        from coterie.llm.generation.engine import EngineOptions
        from coterie.serving.loading.load_engine import load_engine

        before_bytes, options = resident_bytes(), EngineOptions(speculates=False)
        self._engine = load_engine(model, device="cpu", bits=bits, options=options)
        self.generate([[5, 6]], 1)
        self._num_bytes = resident_bytes() - before_bytes

    def num_bytes(self) -> int:
        return self._num_bytes

    def generate(self, prompts: Prompts, num_tokens: int) -> tuple[float, float]:
        """Return the tokens per second of reading the prompts, and of decoding."""
        from coterie.llm.generation.request import Request, Sampling

        self._engine.reset()
        for each in prompts:
            self._engine.add(Request(tuple(each), Sampling(temperature=0), 999, ignore_eos=True))
        start_s, started = time.perf_counter(), set()
        while len(started) < len(prompts):
            started |= {number for number, _ in self._engine.step()}
        read_s = time.perf_counter()
        tokens = [each.token for _ in range(num_tokens) for _, each in self._engine.step()]
        return rates(prompts, len(tokens), start_s, read_s)

    def logprobs(self, prompt: list[int]) -> list[float]:
        from coterie.llm.generation.request import Request, Sampling

        self._engine.reset()
        self._engine.add(Request(tuple(prompt), Sampling(), 1, prompt_logprobs=0))
        while not (outputs := self._engine.step()):
            pass
        return [each.logprob for each in outputs[0][1].prompt_logprobs[1 - len(prompt) :]]

    def logits(self, prompt: list[int]) -> Any:
        """Return the logits that score a prompt, of which a response has only the largest."""
        import torch

        from coterie.llm.generation.choose_tokens import choose_tokens

        rows = []

        def record(draws: list[Any]) -> Any:
            rows.extend(logits_V.clone() for logits_V, _ in draws)
            return choose_tokens(draws)

        with mock.patch("coterie.llm.generation.engine.choose_tokens", record):
            reported_T = torch.tensor(self.logprobs(prompt))
        logits_TV = torch.stack(rows[: len(reported_T)]).float()
        recorded_T = logits_TV.log_softmax(1)[range(len(reported_T)), prompt[1:]]
        torch.testing.assert_close(recorded_T, reported_T, atol=1e-3, rtol=0)
        return logits_TV


class LlamaCpp:
    def __init__(self, path: str, num_threads: int) -> None:
        import llama_cpp

        self._api, self._path = llama_cpp, Path(path)
        self._llama = llama_cpp.Llama(path, n_ctx=32, verbose=False)
        options = llama_cpp.llama_context_default_params()
        options.n_ctx, options.n_seq_max = NUM_CLIENTS * 2 * PROMPT_TOKENS, NUM_CLIENTS
        options.n_threads = options.n_threads_batch = num_threads
        self._context = llama_cpp.llama_init_from_model(self._llama.model, options)
        self._batch = llama_cpp.llama_batch_init(options.n_batch, 0, 1)
        self.generate([[5, 6]], 1)

    def num_bytes(self) -> int:
        return self._path.stat().st_size

    def generate(self, prompts: Prompts, num_tokens: int) -> tuple[float, float]:
        self._clear()
        start_s = time.perf_counter()
        logits = self._decode(prompts, 0)
        read_s = time.perf_counter()
        for step in range(num_tokens):
            logits = self._decode(logits.argmax(1)[:, None].tolist(), len(prompts[0]) + step)
        return rates(prompts, num_tokens * len(prompts), start_s, read_s)

    def logprobs(self, prompt: list[int]) -> list[float]:
        from scipy.special import log_softmax

        self._clear()
        logits = self._decode([prompt], 0, keeps_all=True)
        return log_softmax(logits, 1)[np.arange(len(prompt) - 1), prompt[1:]].tolist()

    def _clear(self) -> None:
        self._api.llama_memory_clear(self._api.llama_get_memory(self._context), False)

    def _decode(self, chunks: Prompts, start: int, keeps_all: bool = False) -> np.ndarray:
        batch, length = self._batch, len(chunks[0])
        batch.n_tokens = len(chunks) * length
        for row, (number, index) in enumerate(np.ndindex(len(chunks), length)):
            batch.token[row], batch.pos[row] = chunks[number][index], start + index
            batch.n_seq_id[row], batch.seq_id[row][0] = 1, number
            batch.logits[row] = keeps_all or index == length - 1
        if status := self._api.llama_decode(self._context, batch):
            raise RuntimeError(f"llama_decode has returned {status}.")
        shape = batch.n_tokens if keeps_all else len(chunks), self._llama.n_vocab()
        return np.ctypeslib.as_array(self._api.llama_get_logits(self._context), shape)


class Server:
    def __init__(self, stack: ExitStack, *command: str) -> None:
        port = free_port()
        self._url = f"http://127.0.0.1:{port}"
        quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
        self.process = stack.enter_context(
            subprocess.Popen([*command, "--port", str(port)], **quiet)
        )
        stack.callback(self.process.kill)

    def wait(self) -> None:
        while self.process.poll() is None:
            with suppress(OSError):
                self._stream([5, 6], 2)
                return
            time.sleep(0.3)
        raise RuntimeError(f"The server has ended. Run it by hand: {self.process.args}")

    def rate(self, prompts: Prompts, num_tokens: int) -> float:
        """Return the tokens per second, which for one client start at its first token."""
        start_s = time.perf_counter()
        with ThreadPoolExecutor(len(prompts)) as clients:
            first_s = min(clients.map(self._stream, prompts, [num_tokens] * len(prompts)))
        if len(prompts) == 1:
            return (num_tokens - 1) / (time.perf_counter() - first_s)
        return len(prompts) * num_tokens / (time.perf_counter() - start_s)

    def _stream(self, prompt: list[int], num_tokens: int) -> float:
        """Read a whole response, and return the time of its first token."""
        body = {"prompt": prompt, "max_tokens": num_tokens, "temperature": 0, "ignore_eos": True}
        body |= {"stream": True, "stream_options": {"include_usage": True}}
        headers = {"Content-Type": "application/json"}
        url = f"{self._url}/v1/completions"
        request = urllib.request.Request(url, json.dumps(body).encode(), headers)
        with urllib.request.urlopen(request) as response:
            lines = [(time.perf_counter(), x[5:]) for x in response if x.startswith(b"data: {")]
        assert json.loads(lines[-1][1])["usage"]["completion_tokens"] == num_tokens
        # A server may open the stream with an empty chunk before it has read the prompt.
        texts = ((at_s, json.loads(line)["choices"]) for at_s, line in lines)
        return next((at_s for at_s, each in texts if each and each[0]["text"]), lines[0][0])


def rates(prompts: Prompts, num_new: int, start_s: float, read_s: float) -> tuple[float, float]:
    return sum(map(len, prompts)) / (read_s - start_s), num_new / (time.perf_counter() - read_s)


def resident_bytes() -> int:
    from coterie.machine.compute.memory_limit import release_freed_memory

    release_freed_memory()
    return psutil.Process().memory_info().rss


def _start(kind: type, *arguments: Any) -> None:
    global _side
    _side = kind(*arguments)


def _call(method: str, *arguments: Any) -> Any:
    return getattr(_side, method)(*arguments)


def measure(bits: int, windows: Prompts, args: argparse.Namespace) -> Iterator[Row]:
    import torch

    gguf, spawn = args.gguf.format(FORMATS[bits]), multiprocessing.get_context("spawn")
    own = (gguf, None) if args.same_file else (args.model, bits)
    starts = (Coterie, *own), (LlamaCpp, gguf, torch.get_num_threads())
    sides = [ProcessPoolExecutor(1, spawn, _start, each) for each in starts]

    def both(turn: int, *call: Any) -> list[Any]:
        order = -1 if turn % 2 else 1
        return [side.submit(_call, *call).result() for side in sides[::order]][::order]

    def row(figure: str, ours: float, theirs: float, **more: float) -> Row:
        names = {"model": Path(own[0]).name, "bits": bits, "figure": figure}
        return {**names, "Coterie": ours, "llama.cpp": theirs, "ratio": ours / theirs, **more}

    with sides[0], sides[1]:
        sizes, ones = both(0, "num_bytes"), torch.ones(100_000_000)
        yield row("memory, MB", *(each / 1e6 for each in sizes))
        limit = ones.nbytes / min(timeit.repeat(ones.sum, repeat=9, number=1)) / sizes[1]
        for turn in range(args.repeats):
            progress(f"{bits} bits, turn {turn + 1}")
            reading, decoding = zip(*both(turn, "generate", windows[:1], args.tokens), strict=True)
            yield row("one client, tokens/s", *decoding, limit=limit)
            yield row("prompt, tokens/s", *reading)
            prompts = [each[:CLIENT_TOKENS] for each in windows[:NUM_CLIENTS]]
            found = both(turn, "generate", prompts, args.tokens // 4)
            yield row("eight clients, tokens/s", *(each[1] for each in found))
        if scores := [both(0, "logprobs", each) for each in windows[: args.windows]]:
            ours, theirs = -np.mean(scores, 2).T
            error = {"standard error": np.std(ours - theirs, ddof=1) / math.sqrt(len(ours))}
            yield row("perplexity", math.exp(ours.mean()), math.exp(theirs.mean()), **error)


def measure_servers(bits: int, windows: Prompts, args: argparse.Namespace) -> Iterator[Row]:
    import torch

    gguf = args.gguf.format(FORMATS[bits])
    own = [gguf] if args.same_file else [args.model, "--bits", str(bits)]
    options = ["--threads", str(torch.get_num_threads()), "--parallel", str(NUM_CLIENTS)]

    def row(figure: str, ours: float, theirs: float) -> Row:
        names = {"model": Path(own[0]).name, "bits": bits, "figure": figure}
        return {**names, "Coterie": ours, "llama.cpp": theirs, "ratio": ours / theirs}

    with ExitStack() as stack:
        sides = [
            Server(stack, sys.executable, "-m", "coterie.cli", "serve", *own, "--no-speculation"),
            Server(stack, args.server, "--model", gguf, *options),
        ]
        for each in sides:
            each.wait()
        for turn in range(args.repeats):
            progress(f"{bits} bits, turn {turn + 1}")
            order = -1 if turn % 2 else 1
            found = [each.rate(windows[:1], args.tokens) for each in sides[::order]]
            yield row("one HTTP client, tokens/s", *found[::order])
            start = turn * CLIENT_TOKENS % PROMPT_TOKENS
            prompts = [each[start : start + CLIENT_TOKENS] for each in windows[1 : 1 + NUM_CLIENTS]]
            found = [each.rate(prompts, args.tokens // 2) for each in sides[::order]]
            yield row("eight HTTP clients, tokens/s", *found[::order])
        processes = [psutil.Process(each.process.pid) for each in sides]
        ours, theirs = (each.memory_info().rss / 1e6 for each in processes)
        shared_bytes = sum(x.rss for x in processes[1].memory_maps() if ".so" in x.path)
    yield row("server, MB", ours, theirs)
    imported_bytes = int(subprocess.check_output([sys.executable, "-c", IMPORTS]))
    yield row(
        "server without libraries, MB", ours - imported_bytes / 1e6, theirs - shared_bytes / 1e6
    )


def compare_predictions(logits_TV: Any, exact_TV: Any, targets: list[int]) -> list[float]:
    """Return the KL divergence from the exact logits, the top-token agreement and both losses."""
    own_TV, exact_TV = logits_TV.double().log_softmax(1), exact_TV.double().log_softmax(1)
    divergence_T = (exact_TV.exp() * (exact_TV - own_TV)).sum(1)
    agrees_T = own_TV.argmax(1) == exact_TV.argmax(1)
    losses = [-each[range(len(targets)), targets] for each in (own_TV, exact_TV)]
    return [float(each.double().mean()) for each in (divergence_T, agrees_T, *losses)]


def measure_accuracy(args: argparse.Namespace) -> Iterator[Row]:
    import torch
    from transformers import AutoModelForCausalLM

    windows = read_windows(args.model, args.texts)[: args.windows]
    reference = AutoModelForCausalLM.from_pretrained(args.model, dtype=torch.float32)
    with torch.inference_mode():
        exact = [reference(torch.tensor([each])).logits[0, :-1] for each in windows]
    del reference
    for bits in args.bits:
        progress(f"{args.model} in {bits} bits")
        side = Coterie(args.model, bits)
        scores = [
            compare_predictions(side.logits(window), exact_TV, window[1:])
            for window, exact_TV in zip(windows, exact, strict=True)
        ]
        divergence, agreement, loss, exact_loss = np.mean(scores, 0)
        yield {
            "model": Path(args.model).name,
            "bits": bits,
            "figure": f"accuracy, {os.environ.get('COTERIE_KERNEL') or 'default'} kernel",
            "tokens": sum(map(len, exact)),
            "KL divergence": divergence,
            "same top token, %": 100 * agreement,
            "perplexity": math.exp(loss),
            "perplexity in float32": math.exp(exact_loss),
        }


def read_windows(model: str, paths: list[Path]) -> Prompts:
    """Cut texts into prompts, and take one from each text in turn."""
    from transformers import AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(model)
    texts = [tokenizer(each.read_text()[:20_000]).input_ids for each in paths]
    starts = range(0, min(map(len, texts)) - PROMPT_TOKENS, PROMPT_TOKENS)
    return [each[start : start + PROMPT_TOKENS] for start in starts for each in texts]


def main() -> None:
    parser = make_parser(__doc__, has_results=True)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-1.7B-Instruct")
    parser.add_argument("--gguf", help="the peer's files, as in model-{}.gguf")
    parser.add_argument("--server", help="the path of llama-server, to compare the servers")
    parser.add_argument("--accuracy", action="store_true", help="compare with float32 instead")
    parser.add_argument("--same-file", action="store_true", help="let Coterie open them as well")
    parser.add_argument("--texts", nargs="+", type=Path, help="for prompts and perplexity")
    parser.add_argument("--bits", nargs="+", type=int, choices=FORMATS, default=[*FORMATS])
    parser.add_argument("--tokens", type=int, default=32, help="the length of a response")
    parser.add_argument("--windows", type=int, default=12, help="of 256 tokens, for perplexity")
    parser.add_argument("--repeats", type=int, default=3)
    args = parser.parse_args()
    if not args.show and not (args.texts and (args.gguf or args.accuracy)):
        parser.error("Name the texts with --texts, and pass either --gguf or --accuracy.")
    results = Results(args, [])
    if args.accuracy and not args.show:
        results.add(measure_accuracy(args))
    elif not args.show:
        compare = measure_servers if args.server else measure
        for bits in args.bits:
            results.add(compare(bits, read_windows(args.model, args.texts), args))
    print_table("Quantised models", results.measured, by="model bits figure")


if __name__ == "__main__":
    main()
