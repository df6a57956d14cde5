"""Writes the jobs of the pool's benchmarks, and reads their logs."""

from __future__ import annotations

import json
import os
import shutil
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import yaml

from benchmarks.pool.simulation import CORES
from benchmarks.testbed import Host, IsolatedBed, Program, isolated_bed

FIRST = next(iter(CORES))
GAINING_BATCH = 64
# On the fastest host, by batch size. Agents cannot divide a batch of one, so it gains nothing.
STEP_S = {GAINING_BATCH: 0.8, 1: 0.1}
NUM_EPOCHS = 2
POLL_S = 0.1
Event = dict[str, Any]


def on_one_core(host: str, line: str) -> str:
    """Pin a command to its host's core, which the two slower hosts share.

    The kernel can lend a whole period's quota to one core, so a host whose processes wake on
    several cores might be unable to use all of it.
    """
    cores = sorted(os.sched_getaffinity(0))
    return f"taskset -c {cores[0] if host == FIRST else cores[-1]} {line}"


class Failure(Exception):
    """A command has failed, or something has not happened in time."""


class Cluster:
    """The three hosts, which share one folder for jobs, runs and the output of commands."""

    def __init__(self, bed: IsolatedBed, folder: Path) -> None:
        self.bed = bed
        self.folder = folder
        shutil.copy(Path(__file__).with_name("pool_task.py"), folder)

    def write_job(self, name: str, work_s: float, gains: bool = False) -> None:
        batch = GAINING_BATCH if gains else 1
        num_steps = work_s / STEP_S[batch]

        def call(function: str, **arguments: float) -> dict[str, Any]:
            return {"call": f"pool_task:{function}", "with": arguments}

        task = {
            "model": call("PaddedModel", sample_cpu_s=STEP_S[batch] * CORES[FIRST] / batch),
            "train": call("samples", num_samples=batch * max(1, round(num_steps / NUM_EPOCHS))),
            "test": call("samples", num_samples=1),
        }
        optimizer = {"call": "torch.optim:SGD", "with": {"lr": 0.05}}
        # With `exact`, a job takes the same steps on any number of hosts.
        job = {"name": name, "task": task, "optimizer": optimizer, "batch": batch, "exact": True}
        job |= {"until": {"epochs": NUM_EPOCHS}, "share_data": False}  # Every host has the data.
        (self.folder / f"{name}.yaml").write_text(yaml.safe_dump(job))

    def start(self, host: str, line: str, env: Mapping[str, str] | None = None) -> Program:
        """Start a command in the shared folder, within the limits of a host."""
        variables = {"COLUMNS": "300", **(env or {})}
        return self.bed.start(host, on_one_core(host, f"env -C {self.folder} {line}"), variables)

    def run(self, host: str, line: str, env: Mapping[str, str] | None = None) -> str:
        program = self.start(host, line, env)
        program.expect("(?!)", timeout_s=90)
        if program.process.poll() is None:
            wait_for(lambda: program.process.poll() is not None, 5, f"the end of `{line}`")
        if program.process.returncode:
            raise Failure(f"`{line}` has failed: {program.text()[-500:]}")
        return program.text()

    def events(self, name: str) -> list[Event]:
        path = self.folder / "runs" / name / "events.jsonl"
        lines = path.read_bytes().splitlines(keepends=True) if path.exists() else []
        return [json.loads(line) for line in lines if line.endswith(b"\n")]


@contextmanager
def cluster(keep: Path | None = None) -> Iterator[Cluster]:
    """Create the hosts. Their shared folder is copied to `keep` at the end."""
    with TemporaryDirectory(prefix="coterie-pool-") as name:
        try:
            with isolated_bed([Host(host, cores) for host, cores in CORES.items()]) as bed:
                for host in CORES:
                    bed.favour(host)
                yield Cluster(bed, Path(name))
        finally:
            if keep is not None:
                ignored = shutil.ignore_patterns("*.key", "*.socket", "state", "spool-*")
                shutil.rmtree(keep, ignore_errors=True)
                shutil.copytree(name, keep, symlinks=True, ignore=ignored)


def wait_for[Found](find: Callable[[], Found | None], limit_s: float, what: str) -> Found:
    deadline_s = time.monotonic() + limit_s
    while not (found := find()):
        if time.monotonic() > deadline_s:
            raise Failure(f"The benchmark has waited {limit_s:.0f} s in vain for {what}.")
        time.sleep(POLL_S)
    return found
