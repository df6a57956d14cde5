"""Let an agent use a tool on a split language model, and kill a stage while the model calls it.

`coterie serve` splits the model over three `coterie join` processes on this machine. The agent uses
the `openai` package with a strict tool and `tool_choice: auto`, and needs a number that only the
tool knows. It does its task twice with greedy responses. The second time, one stage gets SIGKILL
when the first piece of the call's arguments arrives.

SmolLM2's own chat template has no tools, so the server gets the one in examples/20_fine_tuning.
"""

from __future__ import annotations

import argparse
import json
import re
import shlex
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path
from typing import Any

from pydantic import BaseModel, Field

from benchmarks.common.report import ROOT, Results, Row, make_parser, print_table, progress
from coterie.data.pretrained.loading import load_tokenizer
from coterie.data.pretrained.model_files import download
from coterie.serving.http.access import Access

COTERIE = [sys.executable, "-m", "coterie.cli"]
TEMPLATE = ROOT / "examples" / "20_fine_tuning" / "tool_template.jinja"
STAGES = ("a", "b", "c")
QUESTION = "How many bicycles are in stock in our Lisbon warehouse?"
STOCK = {"lisbon": 417, "porto": 86}
PATIENCE_S, MAX_TURNS = 900, 4


class Lookup(BaseModel):
    product: str = Field(description="The product to count.")
    city: str = Field(description="The city of the warehouse.")


def strict_tool() -> Any:
    import openai

    return openai.pydantic_function_tool(
        Lookup, name="get_stock", description="Get the number of items in stock in a warehouse."
    )


def run_agent(client: Any, on_arguments: Callable[[], object]) -> Row:
    messages: list[Any] = [{"role": "user", "content": QUESTION}]
    calls, times_s, start_s = [], [], time.perf_counter()
    for _ in range(MAX_TURNS):
        with client.chat.completions.stream(
            model="model", messages=messages, tools=[strict_tool()], temperature=0, max_tokens=80
        ) as stream:
            for event in stream:
                times_s.append(time.perf_counter())
                if event.type == "tool_calls.function.arguments.delta" and event.arguments:
                    on_arguments()
            message = stream.get_final_completion().choices[0].message
        if not message.tool_calls:
            break
        fields = {"id": True, "type": True, "function": {"name", "arguments"}}
        made = [call.model_dump(include=fields) for call in message.tool_calls]
        messages.append({"role": "assistant", "content": message.content, "tool_calls": made})
        for call in message.tool_calls:
            calls.append(call.function.arguments)
            count = STOCK.get(call.function.parsed_arguments.city.lower(), 0)
            result = json.dumps({"in_stock": count})
            messages.append({"role": "tool", "tool_call_id": call.id, "content": result})
    return {
        "completed": str(STOCK["lisbon"]) in (message.content or ""),
        "calls": " ".join(calls),
        "answer": message.content,
        "longest pause s": max(after - before for before, after in pairwise(times_s)),
        "total s": time.perf_counter() - start_s,
    }


def start(stack: ExitStack, arguments: list[Any], log: Path) -> subprocess.Popen[bytes]:
    with log.open("w") as file:
        process = subprocess.Popen([*COTERIE, *map(str, arguments)], stdout=file, stderr=file)
    stack.callback(process.wait)
    stack.callback(process.terminate)
    return process


def wait_for(pattern: str, server: subprocess.Popen[bytes], log: Path) -> str:
    deadline_s = time.monotonic() + PATIENCE_S
    while not (found := re.findall(pattern, text := log.read_text())):
        if server.poll() is not None or time.monotonic() > deadline_s:
            raise SystemExit(f"The server did not print {pattern!r}. Its output was:\n{text}")
        time.sleep(0.2)
    return found[0]


def last_stages(runs: Path) -> list[str]:
    (log,) = runs.glob("*/events.jsonl")
    events = map(json.loads, log.read_text().splitlines())
    plans = [each["chosen"]["split"] for each in events if each["kind"] == "decision"]
    return [stage["agent"] for stage in plans[-1]["pipelines"][0]]


def measure(args: argparse.Namespace, folder: Path, stack: ExitStack) -> Iterator[Row]:
    model, log, runs = download(args.model), folder / "server.log", folder / "runs"
    tokenizer = load_tokenizer(model)
    tokenizer.chat_template = TEMPLATE.read_text()
    tokenizer.save_pretrained(folder / "tokenizer")
    token = Access.choose("", folder / "token").token
    command = ["serve", model, "--name", "model", "--runs", runs, "--port", 0]
    command += ["--token-file", folder / "token", "--use", f"tokenizer={folder / 'tokenizer'}"]
    command += ["--agents", 0, "--stages", len(STAGES), "--listen", "127.0.0.1:0"]
    server = start(stack, command, log)
    join = [*shlex.split(wait_for(r"coterie (join .*)", server, log)), "--memory", args.memory]
    stages = {n: start(stack, [*join, "--name", n], folder / f"{n}.log") for n in STAGES}
    progress(wait_for("The plan is .*", server, log))
    url = wait_for(r"Serving .* at (http://[\d.]+:\d+)", server, log)
    import openai

    client = openai.OpenAI(base_url=f"{url}/v1", api_key=token, timeout=PATIENCE_S, max_retries=0)
    victim = stages[last_stages(runs)[args.victim]]
    for label, on_arguments in ("undisturbed", lambda: None), ("one stage killed", victim.kill):
        progress(label)
        row = run_agent(client, on_arguments)
        yield {"run": label, **row, "stages at the end": len(last_stages(runs))}


def main() -> None:
    parser = make_parser(__doc__, has_results=True)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-1.7B-Instruct")
    parser.add_argument("--memory", default="3GB", help="of each stage; two must hold the model")
    parser.add_argument("--victim", type=int, default=-1, help="the index of the stage to kill")
    args = parser.parse_args()
    results = Results(args, [])
    if not args.show:
        with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
            results.add(measure(args, Path(folder), stack))
    print_table("An agent on a split model", results.measured, "run")


if __name__ == "__main__":
    main()
