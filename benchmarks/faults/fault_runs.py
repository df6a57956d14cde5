"""Starts runs through the command line, and follows their events while faults are injected."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import psutil
import yaml

from benchmarks import ROOT
from benchmarks.faults import fault_task
from benchmarks.testbed import Bed
from coterie.runs.log.event_log import follow

COMMAND = (sys.executable, "-m", "coterie.cli")
NUM_AGENTS = 3
START_S = 120.0  # limit for imports and the initial measurements
BACK_S = 90.0  # a recovery that takes longer counts as failed
POLL_S = 0.02
NANOSLEEP, FUTEX, EPOLL = "230", "202", ("232", "281", "7", "271")  # system call numbers on x86-64

Event = Mapping[str, Any]


def job(name: str, seed: int, **changes: Any) -> dict[str, Any]:
    task = {
        "model": "benchmarks.faults.fault_task:network",
        "train": "benchmarks.faults.fault_task:train_set",
        "test": "benchmarks.common.shakespeare:test_set",
        "loss": "benchmarks.common.shakespeare:loss",
        "metrics": {"likelihood": "benchmarks.common.shakespeare:likelihood"},
    }
    return {
        "name": name,
        "task": task,
        "optimizer": {"call": "torch.optim:Adam", "with": {"lr": fault_task.LEARNING_RATE}},
        "batch": fault_task.BATCH,
        "seed": seed,
        "strategy": "all-reduce",
        "checkpoint_every_s": 20.0,
        "root": str(ROOT),
        **changes,
    }


@dataclass
class Running:
    """A run in progress, with its process, its folder and its events so far."""

    command: subprocess.Popen[str]
    folder: Path
    events: list[Event] = field(default_factory=list)
    followed: threading.Thread | None = None

    def follow(self) -> None:
        path = self.folder / "events.jsonl"
        for event in follow(path, until=lambda: self.command.poll() is not None):
            self.events.append(event)

    def of(self, *kinds: str) -> list[Event]:
        return [event for event in list(self.events) if event["kind"] in kinds]

    def find(
        self, wanted: Callable[[Event], bool], timeout_s: float, since_s: float = 0.0
    ) -> Event | None:
        """Wait for the first matching event after `since_s`, and return None on a timeout."""
        until_s, at = time.monotonic() + timeout_s, 0
        while True:
            is_last = time.monotonic() > until_s or not self.alive
            while at < len(self.events):
                event = self.events[at]
                at += 1
                if event["time_s"] > since_s and wanted(event):
                    return event
            if is_last:
                return None
            time.sleep(POLL_S)

    def await_round(self, number: int, timeout_s: float = START_S) -> bool:
        return self.find(lambda e: e.get("last_round", 0) >= number, timeout_s) is not None

    def state(self, member: str, state: str, since_s: float, timeout_s: float) -> Event | None:
        return self.find(
            lambda e: e["kind"] == "agent" and (e["member"], e["state"]) == (member, state),
            timeout_s,
            since_s,
        )

    def commit_of(self, member: str, since_s: float, timeout_s: float) -> Event | None:
        """Wait for an agent's first work report after `since_s`."""
        return self.find(
            lambda e: e["kind"] == "work" and e["member"] == member, timeout_s, since_s
        )

    @property
    def alive(self) -> bool:
        """Whether more events can still arrive."""
        return self.followed is None or self.followed.is_alive()

    def pid(self, member: str) -> int:
        return [e["pid"] for e in self.of("agent") if e["member"] == member and "pid" in e][-1]

    def coordinator(self) -> int:
        told = [e["pid"] for e in self.of("coordinator")]
        if told:
            return told[-1]
        command = psutil.Process(self.pid("agent-0")).parent().parent()
        module = "coterie.launch.processes.coordinator_process"
        return next(child.pid for child in command.children() if module in child.cmdline())

    def work_times(self, member: str) -> list[float]:
        return [e["time_s"] for e in self.of("work") if e["member"] == member]

    def finish(self, timeout_s: float) -> int | None:
        """Wait for the command to exit, and return its exit code or None."""
        with suppress(subprocess.TimeoutExpired):
            self.command.wait(timeout_s)
        if self.followed is not None:
            self.followed.join(10.0)
        return self.command.poll()

    def words(self) -> str:
        """Return the end of each process's log."""
        logs = [*self.folder.glob("*.log"), *self.folder.parent.glob("*.log")]
        return "\n".join(f"{p.name}: {p.read_text(errors='replace')[-600:]}" for p in sorted(logs))


@contextmanager
def running(job: Mapping[str, Any], folder: Path) -> Iterator[Running]:
    """Run a job during the block, and leave none of its processes behind."""
    folder.mkdir(parents=True, exist_ok=True)
    path = folder / "job.yaml"
    path.write_text(yaml.safe_dump(dict(job)))
    argv = [*COMMAND, "train", str(path), "--runs", str(folder), "--plain"]
    with (folder / "command.log").open("w") as words:
        command = subprocess.Popen(argv, stdout=words, stderr=words, text=True)
    run = Running(command, folder / job["name"])
    run.followed = threading.Thread(target=run.follow, daemon=True)
    run.followed.start()
    try:
        yield run
    finally:
        if command.poll() is None:
            command.send_signal(signal.SIGINT)
            with suppress(subprocess.TimeoutExpired):
                command.wait(20.0)
        if command.poll() is None:
            command.kill()
        command.wait()
        end_all(str(folder))


def end_all(mark: str) -> None:
    """Kill every process whose command line contains `mark`, which is a temporary folder."""
    left = []
    for process in psutil.process_iter():
        with suppress(psutil.NoSuchProcess, psutil.AccessDenied):
            if process.pid != os.getpid() and any(mark in word for word in process.cmdline()):
                left.append(process)
                process.kill()
    psutil.wait_procs(left, timeout=10.0)


def doing(pid: int) -> str:
    """Classify a process as computing, reading or waiting, by its current system call."""
    try:
        call = Path(f"/proc/{pid}/syscall").read_text().split()[0]
    except OSError, IndexError:
        return "unknown"
    if call == "running":
        return "computing"
    return {NANOSLEEP: "reading", FUTEX: "waiting"}.get(
        call, "waiting" if call in EPOLL else "other"
    )


# -- emulated hosts ------------------------------------------------------------------------------


@dataclass
class Keeper:
    """Starts an agent on every host and restarts it when it dies, like a service manager."""

    bed: Bed
    folder: Path
    endpoint: str
    programs: dict[str, subprocess.Popen[str]] = field(default_factory=dict)
    closed: bool = False

    def start(self, host: str) -> None:
        argv = [*COMMAND, "join", self.endpoint, "--key", str(self.folder / "join.key")]
        argv += ["--root", str(ROOT), "--name", host, "--threads", "1"]
        with (self.folder.parent / f"{host}.log").open("a") as words:
            self.programs[host] = self.bed.run(host, argv, stdout=words, stderr=words)

    def keep(self) -> None:
        while not self.closed:
            for host, program in list(self.programs.items()):
                if program.poll() not in (None, 0):
                    self.start(host)
            time.sleep(0.1)


@contextmanager
def running_on(bed: Bed, job: Mapping[str, Any], folder: Path) -> Iterator[Running]:
    """Run a job during the block, with one agent on every emulated host."""
    remote = {"local": 0, "remote": len(bed.hosts), "join_timeout_s": START_S}
    job = {**job, "agents": remote, "listen": f"{bed.address}:0"}
    with running(job, folder) as run:
        told = run.find(lambda e: e["kind"] == "run", START_S)
        if told is None:
            raise RuntimeError(f"The run did not start:\n{run.words()}")
        keeper = Keeper(bed, run.folder, str(told["endpoint"]))
        for host in bed.hosts:
            keeper.start(host)
        keeping = threading.Thread(target=keeper.keep, daemon=True)
        keeping.start()
        try:
            yield run
        finally:
            keeper.closed = True
            keeping.join()
            for program in keeper.programs.values():
                if program.poll() is None:
                    program.terminate()
                    with suppress(subprocess.TimeoutExpired):
                        program.wait(5.0)
                if program.poll() is None:
                    program.kill()
                program.wait()
