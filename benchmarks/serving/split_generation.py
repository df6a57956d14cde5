"""Measure generation on a model that is split over hosts with limited memory and links. Needs root.

whole: One client streams greedy responses from three stages and from one `coterie serve` process
that has the whole model and no memory limit.

offload: The three stages are compared with Accelerate's disk offload on one host. That host has the
memory limit of one stage, which includes its page cache. Accelerate computes in the precision of
the files, and the stages in float32. The result depends on the disk, so its traffic is reported.

In both parts, the arms are warmed up and then take turns, and each may use all cores. Tokens per
second are counted from the first token to the last. Links have a limited rate but no added latency.

kills: Four agents hold four stages. At a random moment of each sampled response, a random agent
gets SIGKILL. The response must continue on the other three, and is compared with an undisturbed
one. A new fourth agent joins only after the response has ended.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import re
import shlex
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from http.client import HTTPConnection
from itertools import pairwise
from operator import eq
from pathlib import Path
from typing import Any

from benchmarks.common.report import Results, Row, make_parser, print_table, progress, ratio, select
from benchmarks.testbed import Bed, Host, testbed
from benchmarks.testbed.links import why_unshaped
from benchmarks.testbed.memory import evict_from_page_cache
from coterie.data.pretrained.model_files import download
from coterie.machine.compute.memory_limit import parse_size
from coterie.machine.limits.resources import granted_cores
from coterie.serving.http.access import Access

COTERIE = [sys.executable, "-m", "coterie.cli"]
# The spin count is OpenMP's default. Coterie would otherwise choose it by the load at each start.
ALL_CORES = {"OMP_NUM_THREADS": str(max(1, int(granted_cores()))), "GOMP_SPINCOUNT": "300000"}
PIPES = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
PROMPT = "Once upon a time, a lighthouse keeper"  # too short for its prefix to be reused
SPLIT, WHOLE, OFFLOAD = "three stages", "one process", "Accelerate's disk offload"
PATIENCE_S, WARM_UP_TOKENS = 600, 2


@dataclass
class Response:
    times_s: list[float]  # of the request, and of each token
    tokens: list[str] = field(default_factory=list)
    logprobs: list[float] = field(default_factory=list)
    disk_bytes: int | None = None

    @property
    def tokens_per_s(self) -> float:
        return (len(self.times_s) - 2) / (self.times_s[-1] - self.times_s[1])


class Server:
    """A `coterie serve` process on a host, and its client."""

    def __init__(
        self,
        bed: Bed,
        host: str,
        model: Path,
        folder: Path,
        num_stages: int = 0,
        serve: Sequence[str] = (*COTERIE, "serve", "--no-speculation"),
    ) -> None:
        import transformers

        tokenizer = transformers.AutoTokenizer.from_pretrained(model)
        self.prompt = tokenizer(PROMPT)["input_ids"]
        self._never_ending = dict.fromkeys(map(str, tokenizer.all_special_ids), -100)
        self._address, self._runs = bed.address_of(host), folder / host
        self._token = Access.choose("", folder / "token").token
        self._output = folder / f"{host}.log"
        command = [*serve, model, "--name", "model", "--runs", self._runs]
        command += ["--host", self._address, "--port", 0, "--token-file", folder / "token"]
        if num_stages:
            command += ["--agents", 0, "--stages", num_stages, "--listen", f"{self._address}:0"]
        with self._output.open("w") as file:
            self.process = bed.run(host, [*map(str, command)], ALL_CORES, file, stderr=file)
        self._port = int(self.wait_for(r"Serving .* at http://[\d.]+:(\d+)"))

    def wait_for(self, pattern: str, index: int = 0) -> str:
        """Wait until the server's output has a match with this index, and return it."""
        deadline_s = time.monotonic() + PATIENCE_S
        while len(found := re.findall(pattern, text := self._output.read_text())) <= index:
            if self.process.poll() is not None or time.monotonic() > deadline_s:
                raise SystemExit(f"The server did not print {pattern!r}. Its output was:\n{text}")
            time.sleep(0.1)
        return found[index]

    def join_arguments(self, name: str, memory_bytes: int) -> list[str]:
        words = shlex.split(self.wait_for(r"coterie (join .*)"))
        return [*words, "--name", name, "--memory", str(memory_bytes)]

    def plans(self) -> list[Any]:
        (log,) = self._runs.glob("*/events.jsonl")
        events = map(json.loads, log.read_text().splitlines())
        return [each["chosen"]["split"] for each in events if each["kind"] == "decision"]

    def metric(self, name: str) -> float:
        with closing(HTTPConnection(self._address, self._port, PATIENCE_S)) as connection:
            connection.request("GET", "/metrics", None, {"Authorization": f"Bearer {self._token}"})
            page = connection.getresponse().read().decode()
        return float(re.findall(rf"^{name}\S* (\S+)", page, re.MULTILINE)[0])

    def stream(
        self,
        num_tokens: int,
        temperature: float = 0,
        on_token: Callable[[int], None] = lambda num: None,
    ) -> Response:
        body = {"model": "model", "prompt": self.prompt, "stream": True, "logprobs": 0, "seed": 0}
        body |= {"max_tokens": num_tokens, "temperature": temperature}
        body["logit_bias"] = self._never_ending
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": "application/json"}
        response = Response([time.perf_counter()])
        with closing(HTTPConnection(self._address, self._port, PATIENCE_S)) as connection:
            connection.request("POST", "/v1/completions", json.dumps(body), headers)
            for line in connection.getresponse():
                if time.perf_counter() > response.times_s[-1] + PATIENCE_S:
                    break
                event = json.loads(line[6:]) if line.startswith(b"data: {") else {}
                if found := event.get("choices", [{}])[0].get("logprobs"):
                    response.times_s += [time.perf_counter()] * len(found["tokens"])
                    response.tokens += found["tokens"]
                    response.logprobs += found["token_logprobs"]
                    on_token(len(response.tokens))
        return response


def ask(program: subprocess.Popen[str], request: Any = None) -> Any:
    """Send a line of JSON to a program, and return the one with which it responds."""
    print(json.dumps(request), file=program.stdin, flush=True)
    return read_response(program)


def read_response(program: subprocess.Popen[str]) -> Any:
    if not (line := program.stdout.readline()):
        raise SystemExit(f"{shlex.join(program.args)} ended with exit code {program.wait()}.")
    return json.loads(line)


def peak_bytes(pid: int) -> int:
    return 1024 * int(re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[0])


def model_folder(name: str) -> Path:
    return Path(name).resolve() if Path(name).is_dir() else download(name)


def limited_hosts(names: list[str], args: argparse.Namespace) -> list[Host]:
    if reason := why_unshaped():
        raise SystemExit(f"Link rates cannot be limited: {reason}")
    return [Host(name, mbit=args.mbit, memory_bytes=args.memory) for name in names]


def start_offload(
    bed: Bed, model: Path, memory_bytes: int, folder: Path, prompt: list[int]
) -> Callable[[int], Response]:
    evict_from_page_cache(model.glob("*.safetensors"))
    command = [sys.executable, "-m", "benchmarks.serving.peers.disk_offload", str(model)]
    program = bed.run("offload", [*command, str(memory_bytes), str(folder)], ALL_CORES, **PIPES)
    if not read_response(program):
        progress("The model fits within --memory, so Accelerate does not use the disk.")
    return lambda num_tokens: Response(**ask(program, [prompt, num_tokens]))


def take_turns(
    arms: dict[str, Callable[[int], Response]], args: argparse.Namespace
) -> Iterator[dict[str, Response]]:
    for generate in arms.values():
        generate(WARM_UP_TOKENS)
    for turn in range(args.repeats):
        progress(f"turn {turn + 1}")
        responses = {}
        for label in list(arms)[:: -1 if turn % 2 else 1]:
            num_tokens = args.offload_tokens if label == OFFLOAD else args.tokens
            responses[label] = arms[label](num_tokens)
            if (num_found := len(responses[label].tokens)) != num_tokens:
                raise SystemExit(f"The arm {label!r} returned {num_found} of {num_tokens} tokens.")
        yield responses


def measure_speed(args: argparse.Namespace, folder: Path) -> Iterator[Row]:
    model, names = model_folder(args.model), ["a", "b", "c"]
    with testbed([*limited_hosts([*names, "coordinator", "offload"], args), Host("whole")]) as bed:
        split = Server(bed, "coordinator", model, folder, len(names))
        arms, processes = {SPLIT: split.stream}, {"coordinator": split.process}
        for name in names:
            command = [*COTERIE, *split.join_arguments(name, args.memory)]
            processes[name] = bed.run(name, command, ALL_CORES, subprocess.DEVNULL)
        progress(split.wait_for("The plan is .*"))
        if "whole" in args.parts:
            whole = Server(bed, "whole", model, folder)
            arms[WHOLE], processes[WHOLE] = whole.stream, whole.process
        if "offload" in args.parts:
            arms[OFFLOAD] = start_offload(bed, model, args.memory, folder, split.prompt)
        for responses in take_turns(arms, args):
            yield from speed_rows(responses, split.plans()[-1])
        predicted = {s["agent"]: s["peak_bytes"] / 1e9 for s in split.plans()[-1]["pipelines"][0]}
        for name, process in processes.items():
            peaks = {"peak GB": peak_bytes(process.pid) / 1e9}
            peaks["predicted GB with a full KV cache"] = predicted.get(name)
            yield {"table": "memory", "process": name, **peaks}


def speed_rows(responses: dict[str, Response], plan: Any) -> Iterator[Row]:
    split = responses[SPLIT]
    of_plan = {
        "predicted tokens/s": plan["tokens_per_s"],
        "predicted break-even Mbit/s": plan["break_even_bytes_per_s"] * 8e-6,
    }
    for label, response in responses.items():
        yield {
            **{"table": "speed", "arm": label, "tokens/s": response.tokens_per_s},
            "first token s": response.times_s[1] - response.times_s[0],
            "speed-up of three stages": split.tokens_per_s / response.tokens_per_s,
            "same tokens": None if label == SPLIT else all(map(eq, response.tokens, split.tokens)),
            "disk GB per token": ratio(response.disk_bytes, 1e9 * len(response.tokens)),
            **(of_plan if label == SPLIT else {}),
        }


def first_blocks(model: Path, num_blocks: int, folder: Path) -> Path:
    """Save a shorter copy of a model, because loading weights takes most of each kill's time."""
    import transformers

    load = transformers.AutoModelForCausalLM.from_pretrained
    load(model, num_hidden_layers=num_blocks).save_pretrained(folder)
    transformers.AutoTokenizer.from_pretrained(model).save_pretrained(folder)
    return folder


def measure_kills(args: argparse.Namespace, folder: Path) -> Iterator[Row]:
    names, chance = ["a", "b", "c", "d"], random.Random(0)
    model = model_folder(args.kill_model)
    if args.kill_blocks:
        model = first_blocks(model, args.kill_blocks, folder / "model")
    with testbed(limited_hosts([*names, "coordinator"], args)) as bed:
        server = Server(bed, "coordinator", model, folder, len(names))
        command = [sys.executable, "-m", "benchmarks.serving.forked_agent"]
        parents = {
            n: bed.run(n, [*command, *server.join_arguments(n, args.memory)], **PIPES)
            for n in names
        }
        pids = {name: ask(parent) for name, parent in parents.items()}
        server.wait_for("The plan is a split into 4")
        expected = server.stream(args.tokens, 1.0)
        for turn in range(args.kills):
            victim, position = chance.choice(names), chance.randrange(1, args.tokens - 4)
            progress(f"kill {turn + 1}: {victim} after token {position}")
            delay_s = chance.random() / expected.tokens_per_s
            found = server.stream(args.tokens, 1.0, killer(pids[victim], position, delay_s))
            errors = (abs(a - b) for a, b in zip(found.logprobs, expected.logprobs, strict=False))
            yield {
                "table": "kills",
                "ended on three agents": len(server.plans()[-1]["pipelines"][0]) == 3,
                "same tokens": found.tokens == expected.tokens,
                "largest log-probability error": max(errors),
                "pause s": max(after - before for before, after in pairwise(found.times_s)),
            }
            server.wait_for("The plan is a split into 3", turn)
            pids[victim] = ask(parents[victim])
            server.wait_for("The plan is a split into 4", turn + 1)


def killer(pid: int, position: int, delay_s: float) -> Callable[[int], None]:
    def on_token(num_tokens: int) -> None:
        if num_tokens == position:
            time.sleep(delay_s)
            os.kill(pid, signal.SIGKILL)

    return on_token


def main() -> None:
    parts = {"whole": measure_speed, "offload": measure_speed, "kills": measure_kills}
    parser = make_parser(__doc__, has_results=True)
    parser.add_argument("--parts", nargs="+", choices=parts, default=list(parts))
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-1.7B-Instruct")
    parser.add_argument("--kill-model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--kill-blocks", type=int, help="keep only its first blocks")
    parser.add_argument("--memory", type=parse_size, default="2GB", help="of each host")
    parser.add_argument("--mbit", type=float, default=100)
    parser.add_argument("--tokens", type=int, default=32, help="the length of each response")
    parser.add_argument("--offload-tokens", type=int, default=4, help="the same for disk offload")
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--kills", type=int, default=20)
    args = parser.parse_args()
    results = Results(args, [])
    for measure in [] if args.show else dict.fromkeys(parts[name] for name in args.parts):
        with tempfile.TemporaryDirectory() as folder:
            results.add(measure(args, Path(folder)))
    for table, title, by in [
        ("speed", "Generation for one client", "arm"),
        ("memory", "Resident memory", "process"),
        ("kills", "Responses during which an agent was killed", ""),
    ]:
        rows = select(results.measured, table=table)
        print_table(title, [{k: v for k, v in row.items() if k != "table"} for row in rows], by)


if __name__ == "__main__":
    main()
