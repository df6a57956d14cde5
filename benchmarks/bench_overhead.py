"""Compare the cost of an all-reduce step in Coterie, in PyTorch DDP and in an older Coterie.

Two processes with one thread each train the same model over loopback. It is a character
transformer, or one of the models of `training.small_models` on random images.

The "step" part drives Coterie's worker without a coordinator. Each process alternates between a few
DDP steps and a few Coterie steps, so that changes in the machine's speed affect both alike. Three
controls take turns with them: DDP with one bucket, which cannot overlap its all-reduce with the
backward pass, processes that only wait for each other in each step, and independent processes. The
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
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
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
from benchmarks.training import small_networks

NUM_RANKS = 2
WARM_UP_STEPS = 10  # DDP rebuilds its buckets after the first step
SIZES = {"narrow": 144, "wide": 384}  # widths that give 1.03 and 7.2 million parameters
IMAGE_BATCH = 128
MARKS = (60, 180)  # a whole run is timed between these steps
NUM_WINDOWS = 8000  # enough that no epoch ends, and no evaluation runs, between the marks
ENVIRONMENT = {**os.environ, "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}

Cost = dict[str, float]  # cpu_s and wall_s per step
Turn = dict[str, Cost]  # by arm


def network(size: str) -> nn.Module:
    if size not in SIZES:
        return small_networks.model(size)
    shakespeare.WIDTH = SIZES[size]
    return shakespeare.network()


def samples(size: str, num: int = NUM_WINDOWS) -> TensorDataset:
    if size in SIZES:
        text = shakespeare.encoded()
        return shakespeare.windows(text[: len(text) * 9 // 10], num)
    images = torch.rand(num, 1, small_networks.SIDE, small_networks.SIDE)
    return TensorDataset(images, torch.arange(num) % small_networks.NUM_CLASSES)


def loss(logits: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    return nn.functional.cross_entropy(logits.flatten(0, -2), targets.flatten())


def batch_of(size: str) -> int:
    return shakespeare.BATCH if size in SIZES else IMAGE_BATCH


# -- one rank ------------------------------------------------------------------------------------


class PlainLoop:
    """A plain training loop. `wrap` is applied to the model, and `wait` precedes each update."""

    def __init__(
        self,
        size: str,
        wrap: Callable[[nn.Module], nn.Module] = lambda model: model,
        wait: Callable[[], object] = lambda: None,
    ) -> None:
        torch.manual_seed(0)
        self.model = wrap(network(size))
        self.data = samples(size)
        self.wait = wait
        self.optimizer = torch.optim.Adam(self.model.parameters(), lr=shakespeare.LEARNING_RATE)
        self.batches = shakespeare.batches(0, NUM_WINDOWS, batch_of(size) // NUM_RANKS)

    def run(self, num_steps: int) -> None:
        for _ in range(num_steps):
            inputs, targets = self.data[next(self.batches)]
            self.optimizer.zero_grad()
            loss(self.model(inputs), targets).backward()
            self.wait()
            self.optimizer.step()


def plain_loops(size: str) -> dict[str, PlainLoop]:
    return {
        "independent": PlainLoop(size),
        "barrier": PlainLoop(size, wait=dist.barrier),
        "one bucket": PlainLoop(size, partial(DistributedDataParallel, bucket_cap_mb=1024)),
        "ddp": PlainLoop(size, DistributedDataParallel),
    }


class NullChannel:
    """A control channel that pays for encoding each message and then drops it."""

    def __init__(self) -> None:
        from coterie.cluster.transport.control.channel import Inbox
        from coterie.cluster.transport.control.encoding import encode

        self.inbox, self.send = Inbox(), encode


@contextmanager
def timed(turn: Turn, arm: str, num_steps: int) -> Iterator[None]:
    dist.barrier()
    cpu_s, wall_s = time.process_time(), time.perf_counter()
    yield
    cpu_s = time.process_time() - cpu_s
    dist.barrier()
    turn[arm] = {"cpu_s": cpu_s / num_steps, "wall_s": (time.perf_counter() - wall_s) / num_steps}


def coordinator_messages(contact: str, size: str, num_steps: int, role: str) -> Iterator[Any]:
    """Play the coordinator: run and print one turn of all arms for each line on stdin."""
    from coterie.cluster.transport.control.messages import Block, Membership, Stop

    members, contacts = tuple(f"agent-{rank}" for rank in range(NUM_RANKS)), [None] * NUM_RANKS
    dist.all_gather_object(contacts, contact)
    yield Membership(version=1, members=members, contacts=tuple(contacts))
    loops = plain_loops(size) if role == "current" else {}
    batch = batch_of(size)
    num_done = 0
    while sys.stdin.readline():
        turn: Turn = {}
        num = num_steps if num_done else WARM_UP_STEPS
        start = num_done * batch % (NUM_WINDOWS // 2)
        for arm, loop in loops.items():
            with timed(turn, arm, num):
                loop.run(num)
        with timed(turn, "coterie", num):
            yield Block(
                term=1,
                first_round=num_done + 1,
                data_epoch=0,
                spans=((start, start + num * batch),),
                shares=dict.fromkeys(members, batch // NUM_RANKS),
                every=1,
                strategy="chain(Reduce())",
            )
        num_done += num
        print(json.dumps(turn), flush=True)
    yield Stop(reason="done")


def run_worker(size: str, num_steps: int, role: str) -> None:
    """Run Coterie's worker on the messages of `coordinator_messages`."""
    from coterie.cluster.transport.control.keys import CoordinatorKeys
    from coterie.rounds.agents.group.worker import Worker
    from coterie.rounds.agents.runtime import effects
    from coterie.rounds.agents.runtime.executor import (
        AgentEffectExecutor,
        AgentTransports,
        run_effects,
    )
    from coterie.tasks.supervised import Supervised
    from coterie.training.learner import LearnerSetup, ModelLearner

    task = Supervised("overhead", lambda: network(size), samples(size), samples(size, 2), loss)
    lr = shakespeare.LEARNING_RATE
    learner = ModelLearner(LearnerSetup(task, lambda params: torch.optim.Adam(params, lr=lr)))
    name, channel = f"agent-{dist.get_rank()}", NullChannel()
    transports = AgentTransports("127.0.0.1", CoordinatorKeys.make().join_key, name, channel.inbox)
    perform = AgentEffectExecutor(name, channel, transports, lambda seconds: 0.0)
    messages = coordinator_messages(transports.p2p_transport.contact, size, num_steps, role)

    def execute(effect: Any) -> Any:
        return next(messages) if isinstance(effect, effects.ReceiveMessage) else perform(effect)

    if (reason := run_effects(Worker(name, learner).run_loop(), execute)) != "done":
        raise SystemExit(reason)


def run_rank(args: argparse.Namespace) -> None:
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)  # as agents do
    dist.init_process_group("gloo", args.store, rank=args.rank, world_size=NUM_RANKS)
    if args.role != "ddp":
        run_worker(args.size, args.steps, args.role)
    else:
        ddp, turn = PlainLoop(args.size, DistributedDataParallel), Turn()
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
    options = "--size", size, "--steps", str(args.steps), "--role"
    with ExitStack() as stack:
        ranks = {
            arm: stack.enter_context(start_ranks(p, *options, arm)) for arm, p in pythons.items()
        }
        for each in ranks.values():
            take_turn(each)  # warm-up
        for number in range(args.turns):
            turns = {arm: take_turn(ranks[arm]) for arm in in_turn(pythons, number)}
            ours = {arm: turn.pop("coterie") for arm, turn in turns.items()}
            yield turns["current"] | ours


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
            "train": {"call": f"{module}:samples", "with": {"size": size}},
            "test": {"call": f"{module}:samples", "with": {"size": size, "num": 2}},
            "loss": f"{module}:loss",
        },
        "optimizer": {"call": "torch.optim:Adam", "with": {"lr": shakespeare.LEARNING_RATE}},
        "batch": batch_of(size),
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
        for arm, value in ms.items():
            yield {"clock": clock, "arm": arm, "ms": value, "speed ÷ DDP": ms["ddp"] / value}


def installed_coterie(python: str) -> str:
    code = "import coterie; print(coterie.__path__[0])"
    return subprocess.check_output([python, "-c", code], text=True).strip()


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--baseline", metavar="PYTHON", help="a Python with another Coterie")
    parser.add_argument("--turns", type=int, default=12, help='turns of the "step" part')
    parser.add_argument("--steps", type=int, default=25, help="steps per arm and turn")
    parser.add_argument("--runs", type=int, default=5, help='turns of the "run" part')
    sizes = [*SIZES, *small_networks.MODELS]
    parser.add_argument("--size", choices=sizes, help="time only this model")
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
            print_table(
                f"Time per step, {size} model, {part} part", rows if num else (), "clock arm"
            )


if __name__ == "__main__":
    main()
