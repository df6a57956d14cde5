"""Starts training or serving with real commands on a testbed, and observes whether it works."""

from __future__ import annotations

import json
import shutil
import signal
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

import yaml
from safetensors.numpy import load

from benchmarks.network.client import Client
from benchmarks.network.faults import FIRST
from benchmarks.testbed import IsolatedBed, Program

WORKLOADS = ("replicated", "split", "replicas", "stages")
NUM_STAGES = 3
POLL_S = 0.5
START_LIMIT_S, STOP_LIMIT_S = 300.0, 60.0
# A spare does no work, so it counts as present if the run has not missed it for this long.
SPARE_WAIT_S = 15.0
PRESENT = ("joined", "returned", "ready")
ENVIRONMENT = {"PYTHONFAULTHANDLER": "1", "COTERIE_MEASUREMENTS": "off", "COLUMNS": "300"}
JOB = {
    "name": "toy",
    "task": {"model": "toy:model", "train": "toy:train", "test": "toy:test"},
    "optimizer": {"call": "torch.optim:SGD", "with": {"lr": 0.01}},
    "batch": 8,
    "until": {"minutes": 600},
    "checkpoint_every_s": 5,
}


class Failure(Exception):
    """A run has hung, has lost something, or has not got a machine back."""


class Workload(ABC):
    """A command on the first machine, which all other hosts have joined. Times are Unix times."""

    run_folder = "runs/toy"

    def __init__(self, bed: IsolatedBed, is_split: bool) -> None:
        self.bed, self.is_split = bed, is_split
        self.workers = [name for name in bed.hosts if name != FIRST]
        self.can_lose_a_worker = not is_split or len(bed.hosts) > NUM_STAGES
        self.programs: dict[str, Program] = {}
        self.events: list[dict[str, Any]] = []
        self.first_sleeps: list[tuple[float, float]] = []  # the start and the duration of each
        self._read_bytes = 0

    def start(self) -> None:
        """Start the command, and let each worker join with a code."""
        folder = self.bed.folder(FIRST)
        shutil.copy(Path(__file__).with_name("toy.py"), folder)
        (folder / "job.yaml").write_text(yaml.safe_dump(JOB))
        run = self.programs[FIRST] = self.bed.start(FIRST, self._prepare(), ENVIRONMENT)
        for name in self.workers:
            line = f"coterie join {run.unused_code(START_LIMIT_S)} --accept-code"
            self.programs[name] = self.bed.start(name, line, ENVIRONMENT)

    def await_workers(self, limit_s: float) -> None:
        """Wait until the run makes progress and every worker takes part in it."""
        since_s, active = time.time(), self._watch_activity()

        def missing() -> str | None:
            absent = sorted(set(self.workers) - active() - self._spares(since_s))
            if not any(at_s > since_s + POLL_S for at_s in self.progress_s()):
                return "The run made no progress"
            return f"The run did not use {' and '.join(absent)}" if absent else None

        self.wait(missing, limit_s)

    def wait(self, missing: Callable[[], str | None], limit_s: float) -> None:
        """Wait until `missing` returns None, and raise Failure with its text after the limit."""
        deadline_s = time.monotonic() + limit_s
        while True:
            self.observe()
            if not (text := missing()):
                return
            if time.monotonic() > deadline_s:
                raise Failure(f"{text} within {limit_s:g} s.")
            time.sleep(POLL_S)

    def observe(self) -> None:
        """Read new events, and raise Failure if a command has ended."""
        if (path := self.bed.folder(FIRST) / self.run_folder / "events.jsonl").exists():
            with path.open("rb") as file:
                file.seek(self._read_bytes)
                lines = [line for line in file if line.endswith(b"\n")]
            self._read_bytes += sum(map(len, lines))
            self.events += map(json.loads, lines)
        for name, program in self.programs.items():
            if (exit_code := program.process.poll()) is not None:
                raise Failure(f"{name} exited with code {exit_code}: {program.text()[-300:]}")

    def stop(self) -> None:
        """Press Ctrl-C on the first machine, and check that every command ends without an error."""
        self.programs[FIRST].process.send_signal(signal.SIGINT)
        deadline_s = time.monotonic() + STOP_LIMIT_S
        for name, program in self.programs.items():
            while program.process.poll() is None and time.monotonic() < deadline_s:
                time.sleep(0.1)
            if (exit_code := program.process.returncode) is None:
                raise Failure(f"{name} did not end within {STOP_LIMIT_S:g} s after Ctrl-C.")
            if exit_code not in ((0, 130) if name == FIRST else (0,)):
                raise Failure(f"{name} exited with code {exit_code}: {program.text()[-300:]}")

    def close(self) -> None:  # noqa: B027
        """Stop the threads of the workload."""

    def select(self, kind: str, since_s: float = 0.0) -> list[dict[str, Any]]:
        return [each for each in self.events if each["kind"] == kind and each["time_s"] > since_s]

    @abstractmethod
    def progress_s(self) -> list[float]:
        """Return the times at which steps were committed, or requests got predictions."""

    @abstractmethod
    def check_nothing_lost(self, limit_s: float) -> dict[str, int]:
        """Raise Failure if a sample or a request was lost so far, and return what was checked."""

    @abstractmethod
    def _prepare(self) -> str:
        """Prepare the first machine, and return its command."""

    @abstractmethod
    def _watch_activity(self) -> Callable[[], set[str]]:
        """Return a function that names the agents which have worked since this call."""

    def _spares(self, since_s: float) -> set[str]:
        has_spares = self.is_split and self.can_lose_a_worker
        if not has_spares or time.time() < since_s + SPARE_WAIT_S:
            return set()
        states = {event["member"]: event["state"] for event in self.select("agent")}
        return {name for name, state in states.items() if state in PRESENT}


class Training(Workload):
    def progress_s(self) -> list[float]:
        return [event["time_s"] for event in self.select("committed")]

    def check_nothing_lost(self, limit_s: float) -> dict[str, int]:
        # The audit covers only complete epochs.
        since_s = time.time()
        self.wait(lambda: None if self.select("epoch", since_s) else "No epoch ended", limit_s)
        output = self.bed.shell(FIRST, "coterie audit toy --json 2>/dev/null")
        audit = json.loads(output)
        if not (audit.get("exact") and audit["epochs"]):
            raise Failure(f"The audit failed: {output[:300]}")
        return {"epochs": len(audit["epochs"])}

    def _prepare(self) -> str:
        split = f"--set task.blocks=. --set task.stages={NUM_STAGES}"
        options = split if self.is_split else "--set agents.use_all=true"
        remote = f"--set agents.remote={len(self.workers)}"
        return f"coterie train job.yaml --invite --exact {remote} {options}"

    def _watch_activity(self) -> Callable[[], set[str]]:
        since_s = time.time()

        def active() -> set[str]:
            # The first report after a fault may be about earlier steps.
            names = [each["member"] for each in self.select("work", since_s) if each["num_samples"]]
            return {name for name in names if names.count(name) > 1}

        return active


class Serving(Workload):
    run_folder = "runs/serve-toy"
    _client: Client | None = None

    @property
    def client(self) -> Client:
        assert self._client is not None
        return self._client

    def start(self) -> None:
        super().start()
        if not self.programs[FIRST].expect("Serving toy", START_LIMIT_S):
            raise Failure("The server did not start.")
        weights = load(next(self.bed.folder(FIRST).glob("runs/toy/best*")).read_bytes())
        self._client = Client(self.bed, weights, self._awake_s)

    def observe(self) -> None:
        super().observe()
        if self._client and (problem := self._client.problem()):
            raise Failure(problem)

    def stop(self) -> None:
        self.close()
        self.check_nothing_lost(STOP_LIMIT_S)
        super().stop()

    def close(self) -> None:
        if self._client:
            self._client.stop()

    def progress_s(self) -> list[float]:
        return list(self.client.successes_s)

    def check_nothing_lost(self, limit_s: float) -> dict[str, int]:
        since_s, oldest_s = self._awake_s(), self.client.oldest_open_s
        self.wait(lambda: None if oldest_s() > since_s else "A request got no response", limit_s)
        self.observe()
        return {f"status {status}": count for status, count in self.client.statuses.copy().items()}

    def _awake_s(self) -> float:
        now_s = time.time()
        return now_s - sum(min(now_s - start_s, sleep_s) for start_s, sleep_s in self.first_sleeps)

    def _prepare(self) -> str:
        self.bed.shell(FIRST, "coterie train job.yaml --set until.epochs=1 --set batch=32")
        # With batches, one replica could take all requests.
        options = f"--stages {NUM_STAGES}" if self.is_split else "--max-batch 1"
        return f"coterie serve toy --invite {options}"

    def _watch_activity(self) -> Callable[[], set[str]]:
        time.sleep(POLL_S)  # Responses that were under way at a fault prove nothing.
        before = self.client.responses_by_replica()
        return lambda: agents_of(changed_counts(before, self.client.responses_by_replica()))


def changed_counts(before: Mapping[str, float], now: Mapping[str, float]) -> list[str]:
    """Return the replicas with new responses. A count starts at 0 again when a replica returns."""
    return [name for name, count in now.items() if count not in (0, before.get(name))]


def agents_of(replicas: Iterable[str]) -> set[str]:
    return {agent for replica in replicas for agent in replica.split("+")}


def create(name: str, bed: IsolatedBed) -> Workload:
    kind = Training if name in ("replicated", "split") else Serving
    return kind(bed, is_split=name in ("split", "stages"))
