"""Compare the cost of an all-reduce step in Coterie, in PyTorch DDP and in an older Coterie.

Two processes with one thread each train the same character transformer over loopback.

The "step" part drives Coterie's worker without a coordinator. Each process alternates between a few
DDP steps and a few Coterie steps, so that changes in the machine's speed affect both alike. The
"run" part times `coterie train` with two local agents, in turns with two DDP processes.

With `--baseline`, a second pair of processes runs the Coterie that is installed in another Python,
and the two versions take turns:

    python benchmarks/bench_overhead.py --baseline OLD_VENV/bin/python --size narrow --runs 2
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import psutil
import torch
import torch.distributed as dist
import yaml
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import TensorDataset

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarks import ROOT
from benchmarks.common import shakespeare
from benchmarks.common.report import Row, environment, make_parser, print_table, progress

NUM_RANKS = 2
WARM_UP_STEPS = 10  # DDP rebuilds its buckets after the first step
SIZES = {"narrow": 144, "wide": 384}  # widths that give 1.03 and 7.2 million parameters
MARKS = (60, 180)  # a whole run is timed between these steps
NUM_WINDOWS = 8000  # enough that no epoch ends, and no evaluation runs, between the marks
ENVIRONMENT = {**os.environ, "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}

Cost = dict[str, float]  # cpu_s and wall_s per step
Turn = dict[str, Cost]  # by arm


def network(size: str) -> nn.Module:
    shakespeare.WIDTH = SIZES[size]
    return shakespeare.network()


def train_set() -> TensorDataset:
    text = shakespeare.encoded()
    return shakespeare.windows(text[: len(text) * 9 // 10], NUM_WINDOWS)


def test_set() -> TensorDataset:
    return shakespeare.windows(shakespeare.encoded(), 2)


# -- one rank ------------------------------------------------------------------------------------


class DdpLoop:
    """A plain DDP training loop with default settings."""

    def __init__(self, size: str) -> None:
        torch.manual_seed(0)
        self.model, self.data = DistributedDataParallel(network(size)), train_set()
        self.optimizer = torch.optim.Adam(self.model.parameters(), lr=shakespeare.LEARNING_RATE)
        self.batches = shakespeare.batches(0, NUM_WINDOWS, shakespeare.BATCH // NUM_RANKS)

    def run(self, num_steps: int) -> None:
        for _ in range(num_steps):
            x_BT, y_BT = self.data[next(self.batches)]
            self.optimizer.zero_grad()
            shakespeare.loss(self.model(x_BT), y_BT).backward()
            self.optimizer.step()


class NullChannel:
    """A control channel that pays for encoding each message and then drops it."""

    def __init__(self) -> None:
        from coterie.transport.control.channel import Inbox
        from coterie.transport.control.encoding import encode

        self.inbox, self.send = Inbox(), encode


@contextmanager
def timed(turn: Turn, arm: str, num_steps: int) -> Iterator[None]:
    dist.barrier()
    cpu_s, wall_s = time.process_time(), time.perf_counter()
    yield
    cpu_s = time.process_time() - cpu_s
    dist.barrier()
    turn[arm] = {"cpu_s": cpu_s / num_steps, "wall_s": (time.perf_counter() - wall_s) / num_steps}


def coordinator_messages(contact: str, size: str, num_steps: int) -> Iterator[Any]:
    """Play the coordinator: run and print one turn of both arms for each line on stdin."""
    from coterie.transport.control.messages import Block, Membership, Stop

    members, contacts = tuple(f"agent-{rank}" for rank in range(NUM_RANKS)), [None] * NUM_RANKS
    dist.all_gather_object(contacts, contact)
    yield Membership(version=1, members=members, contacts=tuple(contacts))
    ddp, num_done = DdpLoop(size), 0
    while sys.stdin.readline():
        turn: Turn = {}
        num = num_steps if num_done else WARM_UP_STEPS
        start = num_done * shakespeare.BATCH % (NUM_WINDOWS // 2)
        with timed(turn, "ddp", num):
            ddp.run(num)
        with timed(turn, "coterie", num):
            yield Block(
                term=1,
                first_round=num_done + 1,
                data_epoch=0,
                spans=((start, start + num * shakespeare.BATCH),),
                shares=dict.fromkeys(members, shakespeare.BATCH // NUM_RANKS),
                every=1,
                strategy="chain(Reduce())",
            )
        num_done += num
        print(json.dumps(turn), flush=True)
    yield Stop(reason="done")


def run_worker(size: str, num_steps: int) -> None:
    """Run Coterie's worker on the messages of `coordinator_messages`."""
    from coterie.agents.group.worker import Worker
    from coterie.agents.runtime import effects
    from coterie.agents.runtime.executor import AgentEffectExecutor, AgentTransports, run_effects
    from coterie.tasks.supervised import Supervised
    from coterie.training.learner import LearnerSetup, ModelLearner
    from coterie.transport.control.keys import CoordinatorKeys

    task = Supervised("overhead", lambda: network(size), train_set, test_set, shakespeare.loss)
    lr = shakespeare.LEARNING_RATE
    learner = ModelLearner(LearnerSetup(task, lambda params: torch.optim.Adam(params, lr=lr)))
    name, channel = f"agent-{dist.get_rank()}", NullChannel()
    transports = AgentTransports("127.0.0.1", CoordinatorKeys.make().join_key, name, channel.inbox)
    perform = AgentEffectExecutor(name, channel, transports, lambda seconds: 0.0)
    messages = coordinator_messages(transports.p2p_transport.contact, size, num_steps)

    def execute(effect: Any) -> Any:
        return next(messages) if isinstance(effect, effects.ReceiveMessage) else perform(effect)

    if (reason := run_effects(Worker(name, learner).run_loop(), execute)) != "done":
        raise SystemExit(reason)


def run_rank(args: argparse.Namespace) -> None:
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)  # as agents do
    dist.init_process_group("gloo", args.store, rank=args.rank, world_size=NUM_RANKS)
    if args.role == "both":
        run_worker(args.size, args.steps)
    else:
        ddp, turn = DdpLoop(args.size), Turn()
        ddp.run(MARKS[0])
        sys.stdin.readline()
        with timed(turn, "ddp", MARKS[1] - MARKS[0]):
            ddp.run(MARKS[1] - MARKS[0])
        print(json.dumps(turn), flush=True)
    os._exit(0)  # a normal exit would wait for Gloo's threads


# -- the comparison ------------------------------------------------------------------------------


@contextmanager
def start_ranks(python: str, *options: str) -> Iterator[list[subprocess.Popen[str]]]:
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        command = [python, __file__, *options, "--store", Path(folder, "store").as_uri(), "--rank"]
        pipes: Any = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        ranks = []
        for rank in range(NUM_RANKS):
            process = subprocess.Popen([*command, str(rank)], env=ENVIRONMENT, **pipes)
            ranks.append(stack.enter_context(process))
            stack.callback(process.kill)
        yield ranks


def take_turn(ranks: list[subprocess.Popen[str]]) -> Turn:
    """Run one turn on all ranks. CPU time is summed, and wall time is that of the slowest."""
    for rank in ranks:
        print(file=rank.stdin, flush=True)
    lines = [rank.stdout.readline() for rank in ranks]
    if not all(lines):
        raise SystemExit("A training process has failed. Its error is printed above.")
    turns = list(map(json.loads, lines))
    return {
        arm: {
            "cpu_s": sum(turn[arm]["cpu_s"] for turn in turns),
            "wall_s": max(turn[arm]["wall_s"] for turn in turns),
        }
        for arm in turns[0]
    }


def in_turn(pythons: Mapping[str, str], number: int) -> list[str]:
    return list(pythons)[:: -1 if number % 2 else 1]


def time_steps(pythons: Mapping[str, str], size: str, args: argparse.Namespace) -> Iterator[Turn]:
    options = "--role", "both", "--size", size, "--steps", str(args.steps)
    with ExitStack() as stack:
        ranks = {arm: stack.enter_context(start_ranks(p, *options)) for arm, p in pythons.items()}
        for each in ranks.values():
            take_turn(each)  # warm-up
        for number in range(args.turns):
            turns = {arm: take_turn(ranks[arm]) for arm in in_turn(pythons, number)}
            yield {"ddp": turns["current"]["ddp"]} | {a: t["coterie"] for a, t in turns.items()}


def time_runs(pythons: Mapping[str, str], size: str, args: argparse.Namespace) -> Iterator[Turn]:
    for number in range(args.runs):
        with start_ranks(sys.executable, "--role", "ddp", "--size", size) as ranks:
            ddp = take_turn(ranks)
        yield ddp | {arm: time_command(pythons[arm], size) for arm in in_turn(pythons, number)}


def time_command(python: str, size: str) -> Cost:
    """Time the steps of `coterie train` between the two marks."""
    module = "benchmarks.bench_overhead"
    job = {
        "name": "overhead",
        "task": {
            "model": {"call": f"{module}:network", "with": {"size": size}},
            **{role: f"{module}:{role}_set" for role in ("train", "test")},
            "loss": "benchmarks.common.shakespeare:loss",
        },
        "optimizer": {"call": "torch.optim:Adam", "with": {"lr": shakespeare.LEARNING_RATE}},
        "batch": shakespeare.BATCH,
        "strategy": "all-reduce",
        "until": {"steps": MARKS[1] + 50},
        "agents": {"local": NUM_RANKS, "use_all": True},
        "checkpoint_every_s": 1e6,
        "root": str(ROOT),
    }
    with tempfile.TemporaryDirectory() as folder:
        (path := Path(folder, "job.yaml")).write_text(yaml.safe_dump(job))
        command = [python, "-m", "coterie.cli", "train", str(path), "--runs", folder, "--plain"]
        with subprocess.Popen(command, stdout=subprocess.DEVNULL, env=ENVIRONMENT) as process:
            try:
                return cost_between_marks(Path(folder, "overhead", "events.jsonl"), process)
            finally:
                process.terminate()


def cost_between_marks(log: Path, process: subprocess.Popen[bytes]) -> Cost:
    from coterie.runs.log.event_log import follow

    agents, marks = [], []
    for event in follow(log, lambda: process.poll() is not None, lambda _: time.sleep(0.02)):
        if event["kind"] == "agent" and "pid" in event:
            agents.append(psutil.Process(event["pid"]))
        if event["kind"] == "work" and event["last_round"] >= MARKS[len(marks)]:
            cpu_s = sum(sum(agent.cpu_times()[:2]) for agent in agents)
            marks.append((event["last_round"], cpu_s, time.perf_counter()))
            if len(marks) == len(MARKS):
                num_steps, cpu_s, wall_s = (b - a for a, b in zip(*marks, strict=True))
                return {"cpu_s": cpu_s / num_steps, "wall_s": wall_s / num_steps}
    raise SystemExit("`coterie train` ended before it could be timed. Its error is printed above.")


def as_rows(turn: Turn) -> Iterator[Row]:
    for clock, key in (("CPU", "cpu_s"), ("wall", "wall_s")):
        ms = {arm: 1e3 * cost[key] for arm, cost in sorted(turn.items())}
        ratios = {f"current ÷ {arm}": ms["current"] / ms[arm] for arm in ms if arm != "current"}
        yield {"clock": clock, **{f"{arm}, ms": value for arm, value in ms.items()}, **ratios}


def installed_coterie(python: str) -> str:
    code = "import coterie; print(coterie.__path__[0])"
    return subprocess.check_output([python, "-c", code], text=True).strip()


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--baseline", metavar="PYTHON", help="a Python with another Coterie")
    parser.add_argument("--turns", type=int, default=12, help='turns of the "step" part')
    parser.add_argument("--steps", type=int, default=25, help="steps per arm and turn")
    parser.add_argument("--runs", type=int, default=5, help='turns of the "run" part')
    parser.add_argument("--size", choices=SIZES, help="time only this model")
    for name, kind in (("--role", str), ("--store", str), ("--rank", int)):
        parser.add_argument(name, type=kind, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.role:
        run_rank(args)
    pythons = {"current": sys.executable} | ({"baseline": args.baseline} if args.baseline else {})
    versions = {arm: installed_coterie(python) for arm, python in pythons.items()}
    if len(set(versions.values())) < len(versions):
        parser.error(f"Both interpreters import {versions['current']}. Choose another baseline.")
    print(json.dumps({**environment(), **versions, "load": os.getloadavg()[0]}))
    for size in [args.size] if args.size else SIZES:
        for part, measure, num in (("step", time_steps, args.turns), ("run", time_runs, args.runs)):
            progress(f"{size} model: {num} turns of the {part} part")
            rows = (row for turn in measure(pythons, size, args) for row in as_rows(turn))
            print_table(f"Time per step, {size} model, {part} part", rows if num else (), "clock")


if __name__ == "__main__":
    main()
