"""Runs one arm of the fine-tuning benchmark on three unequal hosts.

Hosts get their CPU quota only after their imports, which would otherwise take most of a run.
"""

from __future__ import annotations

import json
import math
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import yaml

from benchmarks import ROOT
from benchmarks.common.ranks import Meter, Place, free_port
from benchmarks.testbed import Bed, Host, testbed
from coterie.config.job import load_job
from coterie.runs.log.event_log import follow

EXAMPLE = ROOT / "examples" / "20_fine_tuning"
JOB_FILES = {"gpt2": "gpt2.yaml", "lora": "gpt2_lora.yaml", "images": "images.yaml"}
CORES = {"h0": 0.92, "h1": 0.46, "h2": 0.23}
ENV = {
    "HF_HUB_OFFLINE": "1",  # hosts have no internet access, and share the cache
    "PYTHONPATH": os.pathsep.join(filter(None, [str(EXAMPLE), os.environ.get("PYTHONPATH")])),
}
MAX_EPOCHS = 5
POLL_S = 0.02

Log = list[dict[str, Any]]


@dataclass(frozen=True)
class Cell:
    """A workload, a seed and a bandwidth, which is None for unlimited hosts."""

    workload: str
    seed: int
    mbit: float | None
    timeout_s: float


@contextmanager
def _hosts(cell: Cell, num_hosts: int) -> Iterator[tuple[Bed, Path]]:
    hosts = [Host(name, None, cell.mbit) for name in list(CORES)[:num_hosts]]
    with TemporaryDirectory() as folder, testbed(hosts) as bed:
        if bed.reservations:
            raise SystemExit(
                f"The testbed cannot enforce its limits: {'; '.join(bed.reservations)}"
            )
        yield bed, Path(folder)


def _grant_cores(bed: Bed, host: str) -> None:
    bed.change(host, cores=CORES[host])
    bed.favour(host)


def _failure(what: str, folder: Path) -> RuntimeError:
    said = "\n".join(log.read_text()[-1500:] for log in sorted(folder.glob("*.log")))
    return RuntimeError(f"{what} The logs end with:\n{said}")


def run_peer(cell: Cell, options: Sequence[str], is_enough: Callable[[Log], bool]) -> Log:
    """Run a baseline until it ends or `is_enough` holds, and return the log of rank 0."""
    is_alone = options[0] == "alone"
    with _hosts(cell, 1 if is_alone else len(CORES)) as (bed, folder):
        place, path = Place(bed), folder / "rank0.jsonl"
        argv = [sys.executable, "-m", "benchmarks.training.fine_tuning_peer", *options]
        argv += ["--workload", cell.workload, "--seed", str(cell.seed), "--log", str(path)]
        env = {**ENV, "WORLD_SIZE": str(len(bed.hosts)), "MASTER_ADDR": place.master}
        env["MASTER_PORT"] = str(free_port())
        ranks = [
            place.start(rank, argv, {**env, "RANK": str(rank)}, folder / f"{rank}.log")
            for rank in range(len(bed.hosts))
        ]
        awaits_quota = is_alone or cell.mbit is not None
        limit_s = time.monotonic() + cell.timeout_s
        while time.monotonic() < limit_s and not any(rank.poll() for rank in ranks):
            has_ended = ranks[0].poll() == 0
            lines = path.read_text().split("\n")[:-1] if path.exists() else []
            log = [json.loads(line) for line in lines]
            if log and awaits_quota:
                awaits_quota = False
                for name in bed.hosts:
                    _grant_cores(bed, name)
            if has_ended or (log and is_enough(log)):
                return log
            time.sleep(POLL_S)
        raise _failure(f"{options[0]} failed or took over {cell.timeout_s:g} s.", folder)


def our_job(cell: Cell, target: float) -> dict[str, Any]:
    """Build the example's job with the benchmark's data."""
    example = load_job(EXAMPLE / JOB_FILES[cell.workload])
    parts = {"model": "model", "train": "train_set", "test": "test_set"}
    task: dict[str, Any] = {
        key: {
            "call": f"benchmarks.training.fine_tuning_task:{name}",
            "with": {"workload": cell.workload},
        }
        for key, name in parts.items()
    }
    task["loss"] = "coterie.tasks.outputs:own_loss"
    task["metrics"] = {"likelihood": "benchmarks.training.fine_tuning_task:likelihood"}
    return {
        **example.model_dump(by_alias=True, mode="json", include={"optimizer", "batch"}),
        "task": task,
        "seed": cell.seed,
        "until": {"likelihood": math.exp(-target), "epochs": MAX_EPOCHS},
        "root": str(ROOT),
    }


def run_ours(cell: Cell, target: float) -> tuple[Log, Meter]:
    """Run Coterie with `auto` until the target or the timeout, and return its events and meter."""
    return run_job(cell, our_job(cell, target), len(CORES))


def run_job(cell: Cell, job: Mapping[str, Any], num_hosts: int) -> tuple[Log, Meter]:
    """Run a job on the fastest hosts, with one agent beside the coordinator."""
    with _hosts(cell, num_hosts) as (bed, folder), Meter(bed).running() as meter:
        placement = {
            "name": "run",
            "agents": {"local": 1, "remote": num_hosts - 1, "join_timeout_s": 180.0},
            "listen": f"{bed.address_of('h0')}:0",
        }
        (folder / "job.yaml").write_text(yaml.safe_dump({**job, **placement}))
        _grant_cores(bed, "h0")
        training = ["train", str(folder / "job.yaml"), "--runs", str(folder), "--plain"]
        host, events = _start(bed, "h0", training, folder), []
        limit_s = time.monotonic() + cell.timeout_s
        for event in follow(
            folder / "run" / "events.jsonl",
            until=lambda: host.poll() is not None or time.monotonic() > limit_s,
        ):
            events.append(event)
            _react(bed, folder, job["root"], event)
        if host.poll() or not any(event["kind"] == "decision" for event in events):
            raise _failure("Coterie failed to train.", folder)
        return events, meter


def _react(bed: Bed, folder: Path, root: str, event: Mapping[str, Any]) -> None:
    """Start the other agents once the run listens, and apply each quota once its agent is ready."""
    if event["kind"] == "run" and len(bed.hosts) > 1:
        joining = ["join", event["endpoint"], "--key", str(folder / "run" / "join.key")]
        for name in list(bed.hosts)[1:]:
            options = ["--root", root, "--name", name, "--threads", "1"]
            _start(bed, name, [*joining, *options], folder)
    elif event["kind"] == "agent" and event["state"] == "ready" and event["member"] in CORES:
        _grant_cores(bed, event["member"])


def _start(bed: Bed, host: str, words: Sequence[str], folder: Path) -> subprocess.Popen[str]:
    with (folder / f"{host}.log").open("w") as log:
        argv = [sys.executable, "-m", "coterie.cli", *words]
        return bed.run(host, argv, env=ENV, stdout=log, stderr=log)
