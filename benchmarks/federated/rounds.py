"""Measure the cost of federated rounds on digits, and what they survive.

Ten guests with classes split by Dirichlet(0.3) train a 64-64-10 network with SGD.
"""

from __future__ import annotations

import functools
import itertools
import multiprocessing
import os
import random
import tempfile
import time
from contextlib import redirect_stdout
from pathlib import Path
from typing import get_args

import numpy as np
import psutil
import torch
import torch.nn.functional as F
import yaml
from torch import nn
from torch.utils.data import TensorDataset

import coterie
from benchmarks import ROOT
from benchmarks.common.report import make_parser, print_table, summarize
from benchmarks.federated.bad_replies import BAD_REPLIES, spoil
from coterie.cli import app
from coterie.config.federation import Rule
from coterie.config.job import parse_job
from coterie.federation.owner import OwnerAgent
from coterie.federation.simulated import SimulatedLink, simulated_data
from coterie.federation.splits import split_among
from coterie.launch.federate import run_federation
from coterie.runs.checkpoints import checkpoint
from coterie.runs.log import event_log
from coterie.tasks import Supervised, digits

LR, BATCH, NUM_TRUSTED, SEEDS = 0.1, 32, 60, range(5)
MODULE = "benchmarks.federated.rounds"
FORK = multiprocessing.get_context("fork")  # so that no process imports torch again


def network() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))


@functools.cache
def parts() -> list[TensorDataset]:
    return split_among(digits.train_set(), 10, 0.3, seed=0)


def part(number: int) -> TensorDataset:
    return parts()[number]


def slow_part(number: int) -> TensorDataset:
    """Return a guest's data with 10 ms of loading per batch, or 100 ms for the first guest."""

    class Slow(TensorDataset):
        def __getitems__(self, indices):
            time.sleep(0.01 if number else 0.1)
            return [self[index] for index in indices]

    return Slow(*part(number).tensors)


TASK = Supervised(
    "digits", network, digits.train_set(), digits.test_set(), metrics={"accuracy": digits.accuracy}
)
SGD = functools.partial(torch.optim.SGD, lr=LR)
TRUSTED = TensorDataset(*TASK.train[:NUM_TRUSTED])


def simulate(runs: Path, until: dict, guests=10, seed=0, **settings) -> dict:
    settings |= {"trusted": TRUSTED} if settings.get("rule") == "fltrust" else {}
    return coterie.federate(
        TASK, SGD, BATCH, until, guests, federation=settings, seed=seed, runs=runs, show=len
    ).summary


def bare_loop(num_rounds: int) -> float:
    """Run FedAvg in plain PyTorch with an evaluation per round, but without checks or files."""
    torch.manual_seed(0)
    model = network()
    optimizer, shared = (
        SGD(model.parameters()),
        {k: v.clone() for k, v in model.state_dict().items()},
    )
    for _ in range(num_rounds):
        mean = {name: torch.zeros_like(values) for name, values in shared.items()}
        for inputs, labels in (data.tensors for data in parts()):
            model.load_state_dict(shared)
            for batch in torch.randperm(len(labels)).split(BATCH):
                optimizer.zero_grad()
                F.cross_entropy(model(inputs[batch]), labels[batch]).backward()
                optimizer.step()
            for name, values in model.state_dict().items():
                mean[name].add_(values, alpha=len(labels) / TASK.num_train)
        model.load_state_dict(shared := mean)
        with torch.no_grad():
            accuracy = digits.accuracy(model(TASK.test.tensors[0]), TASK.test.tensors[1])
    return accuracy


def loop(runs: Path) -> None:
    """Compare 50 rounds of 10 simulated guests with a plain PyTorch loop."""
    guests = {f"guest-{number}": data for number, data in enumerate(parts())}
    arms = {
        "bare": lambda: bare_loop(50),
        "coterie": lambda: simulate(runs, {"rounds": 50}, guests)["metrics"]["accuracy"],
    }
    print("accuracy", {name: round(arm(), 4) for name, arm in arms.items()})
    rows = []
    for _ in range(9):
        times = {}
        for name, arm in arms.items():
            began_s = np.array([time.perf_counter(), time.process_time()])
            arm()
            times[name] = np.array([time.perf_counter(), time.process_time()]) - began_s
        for clock, bare_s, own_s in zip(("wall", "CPU"), *times.values(), strict=True):
            rows.append({"clock": clock, "bare": bare_s, "coterie": own_s, "ratio": own_s / bare_s})
    print_table("Seconds for 50 rounds", rows, "clock")


def thousand(runs: Path) -> None:
    """Simulate 1,000 guests that all take part in every round."""
    began_s = time.process_time()
    summary = simulate(runs, {"rounds": 20}, 1000, algorithm="fedadam")
    print(
        f"{(time.process_time() - began_s) / 20:.2f} CPU s a round, "
        f"{psutil.Process().memory_info().rss / 1e6:.0f} MB, {summary['refusals']} refusals, "
        f"accuracy {summary['metrics']['accuracy']:.3f} after 20 rounds of fedadam"
    )


def job_of(num_rounds: int, **settings) -> dict:
    task = {"model": f"{MODULE}:network", "metrics": {"accuracy": "coterie.tasks.digits:accuracy"}}
    return {
        "name": "digits",
        "task": task | {role: f"coterie.tasks.digits:{role}_set" for role in ("train", "test")},
        "optimizer": {"call": "torch.optim:SGD", "with": {"lr": LR}},
        "batch": BATCH,
        "until": {"rounds": num_rounds},
        "federation": settings,
        "root": str(ROOT),
    }


def with_bad_reply(runs: Path, rule: str, kind: str | None) -> tuple[bytes, set[str]]:
    """Run two rounds with one corrupt or silent guest, and return the model and the offenders."""
    trust = {"trusted": f"{MODULE}:TRUSTED"} if rule == "fltrust" else {}
    job = parse_job(job_of(2, guests=10, rule=rule, simulation={"dirichlet": 0.3}, **trust))
    owner, events = OwnerAgent(job, TASK, trusted=TRUSTED), []

    class Link(SimulatedLink):
        def answer_of(self, name, request):
            honest = super().answer_of(name, request)
            return kind and spoil(kind, honest, owner.layout.whole) if name == "guest-3" else honest

    result = run_federation(
        owner, Link(owner, simulated_data(owner, None)), runs, None, events.append
    )
    assert result.exit_code == 0
    return model_in(result.folder), {e["member"] for e in events if e["kind"] == "offence"}


def model_in(folder: Path) -> bytes:
    return checkpoint.load(folder).files["model.safetensors"]


def replies(runs: Path) -> None:
    """Count the bad updates that are attributed to their sender and leave the model unaffected."""
    for rule in get_args(Rule):
        expected = with_bad_reply(runs, rule, None)[0], {"guest-3"}
        failed = [kind for kind in BAD_REPLIES if with_bad_reply(runs, rule, kind) != expected]
        print(f"{rule}: {len(BAD_REPLIES) - len(failed)} of {len(BAD_REPLIES)}", *failed)


def attacks(runs: Path) -> None:
    """Measure the accuracy after 25 rounds, without an attack and with two sign-flipping guests."""
    for rule in ("mean", "median", "multi-krum", "fltrust"):
        cells = []
        for attackers in ((), ("guest-0", "guest-1")):
            simulation = {"dirichlet": 0.3, "attacks": dict.fromkeys(attackers, "sign-flip")}
            run = functools.partial(
                simulate, runs, {"rounds": 25}, rule=rule, faulty=2, local_steps=5
            )
            cells.append(
                summarize(
                    run(seed=s, simulation=simulation)["metrics"]["accuracy"] for s in range(3)
                )
            )
        print(f"{rule}: {cells[0]} without an attack, {cells[1]} with it")
    alone = (simulate(runs, {"rounds": 25}, {"owner": TRUSTED}, s, local_steps=5) for s in range(3))
    print("the trusted samples alone:", summarize(end["metrics"]["accuracy"] for end in alone))


def slow(runs: Path) -> None:
    """Measure the simulated time to an accuracy of 0.9 when one guest is ten times slower."""
    simulation, until = (
        {"dirichlet": 0.3, "speeds": {"guest-0": 0.1}},
        {"accuracy": 0.9, "rounds": 999},
    )
    seconds = {}
    for buffer in (None, 3):
        ends = [
            simulate(runs, until, 10, s, buffer=buffer, local_steps=5, simulation=simulation)
            for s in SEEDS
        ]
        assert all(end["metrics"]["accuracy"] >= 0.9 for end in ends)
        seconds[buffer] = [end["simulated_s"] for end in ends]
        print(f"buffer {buffer}: {summarize(seconds[buffer])} s")
    print("speed-up:", summarize(a / b for a, b in zip(*seconds.values(), strict=True)))


class RealRun:
    """A federation in which `coterie federate` and each `coterie join` are real processes."""

    def __init__(self, runs: Path, job: dict, source: str = "part") -> None:
        self.runs, self.processes = Path(tempfile.mkdtemp(dir=runs)), []
        self.folder, self.job_file = self.runs / "digits", self.runs / "job.yaml"
        self.job_file.write_text(yaml.safe_dump(job))
        self.owner = self.start("federate", self.job_file)
        self.events = event_log.follow(
            self.folder / "events.jsonl",
            lambda: not self.owner.is_alive(),
            lambda _: time.sleep(0.005),
        )
        endpoint = self.next_event("run")["endpoint"]
        for number in range(job["federation"]["guests"]):
            data, key = self.runs / f"{number}.yaml", self.folder / f"guest-{number}.guest.key"
            data.write_text(f"train: {{call: '{MODULE}:{source}', with: {{number: {number}}}}}")
            self.start("join", endpoint, "--key", key, "--data", data, "--root", ROOT, "--yes")

    def start(self, *words: object):
        def run() -> None:
            with open(os.devnull, "w") as nowhere, redirect_stdout(nowhere):
                app([*map(str, words), "--runs", str(self.runs)])

        self.processes.append(FORK.Process(target=run, daemon=True))
        self.processes[-1].start()
        return self.processes[-1]

    def next_event(self, kind: str) -> dict:
        return next(event for event in self.events if event["kind"] == kind)

    def finish(self) -> list[dict]:
        self.owner.join()
        assert self.owner.exitcode == 0
        for process in self.processes:
            process.join()
        return event_log.read(self.folder / "events.jsonl")


def real(runs: Path) -> None:
    """Time a round with real processes, including its checkpoint."""
    masks, noise = {"secure_aggregation": True}, {"epsilon": 8}
    records = masks | noise | {"unit": "record"}
    for num, privacy in ((3, None), (10, None), (10, noise), (10, masks), (3, records)):
        events = RealRun(runs, job_of(30, guests=num) | {"privacy": privacy}).finish()
        ends_s = [event["time_s"] for event in events if event["kind"] == "round"]
        print(
            f"{num} guests, {privacy}: {summarize(b - a for a, b in itertools.pairwise(ends_s))} s"
        )


def slow_real(runs: Path) -> None:
    """Measure the real time to an accuracy of 0.9 when one guest is ten times slower."""
    seconds = {None: [], 3: []}
    for seed, buffer in itertools.product(range(3), seconds):
        job = job_of(999, guests=10, buffer=buffer, local_steps=5) | {"seed": seed}
        job["until"]["accuracy"] = 0.9
        summary = RealRun(runs, job, "slow_part").finish()[-2]
        assert summary["metrics"]["accuracy"] >= 0.9
        seconds[buffer].append(summary["seconds"])
    print(*(f"buffer {buffer}: {summarize(each)} s" for buffer, each in seconds.items()), sep="\n")
    print("speed-up:", summarize(a / b for a, b in zip(*seconds.values(), strict=True)))


def kills(runs: Path) -> None:
    """Kill the coordinator at 20 random times, while the guests keep state of their own."""
    job = job_of(200, guests=3, cohort=2, algorithm="scaffold", personal=["3.*"])
    calm = RealRun(runs, job | {"keep_checkpoints": 999})
    round_s = calm.finish()[-2]["seconds"] / 200
    run, generator, num_equal = RealRun(runs, job), random.Random(0), 0
    run.next_event("round")
    for _ in range(20):
        time.sleep(generator.uniform(0, 2 * round_s))
        run.owner.kill()
        run.owner.join()
        assert run.owner.exitcode == -9
        saved = checkpoint.load(run.folder).step
        num_equal += model_in(run.folder) == model_in(calm.folder / "checkpoints" / f"step-{saved}")
        run.owner = run.start("federate", run.job_file, "--resume")
        run.next_event("run")
        run.next_event("round")
    run.finish()
    models = [[model_in(folder) for folder in sorted(r.runs.glob("digits*"))] for r in (calm, run)]
    print(f"{num_equal} of 20 resumed from equal weights")
    print(
        f"final models of the owner and {len(models[0]) - 1} guests equal: {models[0] == models[1]}"
    )


def main() -> None:
    torch.set_num_threads(1)
    known = {
        each.__name__: each
        for each in (loop, thousand, replies, attacks, slow, slow_real, real, kills)
    }
    parser = make_parser(__doc__)
    parser.add_argument("--parts", nargs="+", choices=known, default=list(known))
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as runs:
        simulate(Path(runs), {"rounds": 1})  # trigger lazy imports
        for name in args.parts:
            print(f"\n{known[name].__doc__}", flush=True)
            known[name](Path(runs))


if __name__ == "__main__":
    main()
