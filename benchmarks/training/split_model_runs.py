"""Runs the commands of the split-training benchmark, on emulated hosts or on loopback."""

from __future__ import annotations

import gc
import multiprocessing
import os
import subprocess
import sys
import time
from collections.abc import Generator, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import psutil
import yaml

from benchmarks.common.report import Row
from benchmarks.testbed import Bed, Host, testbed
from coterie.launch.processes.stage_agent import SERVICES
from coterie.runs.log.event_log import follow

COORDINATOR = "coordinator"
ENV = {"HF_HUB_OFFLINE": "1"}  # Hosts have no internet access, and share the cache.
PRELOADED = [
    *("coterie.tasks.fine_tuning", "coterie.split.shards.check", "torch._dynamo"),
    *("transformers.conversion_mapping", "transformers.models.auto.tokenization_auto"),
    *("peft", "transformers.models.llama.modeling_llama", "coterie.cli"),
    *(
        "coterie.split.run.loop",
        "coterie.launch.processes.stage_agent",
        SERVICES["train"].partition(":")[0],
    ),
]
TIMEOUT_S, POLL_S = 1800.0, 0.05


class RunFailed(RuntimeError):
    """A command of the benchmark did not succeed."""


class Commands:
    """Starts named commands of Coterie.

    With a testbed, a command runs on the host of its name, or else on the first one. Without one,
    it is forked from a process that has already imported the libraries.
    """

    def __init__(self, folder: Path, bed: Bed | None = None) -> None:
        self.folder, self.bed = folder, bed
        self._programs: dict[str, Any] = {}

    def start(self, name: str, *arguments: object) -> None:
        words, log = [*map(str, arguments)], self.folder / f"{name}.log"
        if self.bed is None:
            context = multiprocessing.get_context("forkserver")
            context.set_forkserver_preload(PRELOADED)
            self._programs[name] = context.Process(target=_run_command, args=(words, log))
            self._programs[name].start()
            return
        host = name if name in self.bed.hosts else next(iter(self.bed.hosts))
        with log.open("w") as file:
            argv = [sys.executable, "-m", "coterie.cli", *words]
            self._programs[name] = self.bed.run(host, argv, ENV, stdout=file, stderr=file)

    def train(
        self, job: Mapping[str, Any], agents: Sequence[str], *options: object
    ) -> Generator[Row]:
        """Train on agents that join, or else on one device, and yield the events as they occur."""
        run = self.folder / job["name"]
        placement: dict[str, Any] = {"agents": 1}
        if agents:
            address = self.bed.address_of(next(iter(self.bed.hosts))) if self.bed else "127.0.0.1"
            remote = {"remote": len(agents), "join_timeout_s": TIMEOUT_S}
            placement = {"agents": {**remote, "local": 0}, "listen": f"{address}:0"}
        (path := self.folder / "job.yaml").write_text(yaml.safe_dump({**job, **placement}))
        self.start(COORDINATOR, "train", path, "--runs", self.folder, "--plain", *options)
        joining = ["--key", run / "join.key", "--root", job["root"], "--threads", 1]
        limit_s = time.monotonic() + TIMEOUT_S
        try:
            for event in follow(
                run / "events.jsonl", until=lambda: self._has_ended(COORDINATOR, limit_s)
            ):
                for name in agents if event["kind"] == "run" else ():
                    self.start(name, "join", event["endpoint"], "--name", name, *joining)
                yield event
        finally:
            for name in [*self._programs]:
                self.kill(name)

    def run(self, name: str, *arguments: object) -> None:
        """Run a command to its end."""
        self.start(name, *arguments)
        limit_s = time.monotonic() + TIMEOUT_S
        while not self._has_ended(name, limit_s):
            time.sleep(POLL_S)

    def kill(self, name: str) -> None:
        """Send SIGKILL to a command and its children, so that nothing restarts them."""
        for process in _processes(self._programs.pop(name, None)):
            with suppress(psutil.NoSuchProcess):
                process.kill()

    def _has_ended(self, awaited: str, limit_s: float) -> bool:
        programs = dict(self._programs)
        for name, program in programs.items():
            if _exit_code(program) and name in self._programs:
                raise self.failure(f"{name} ended with the code {_exit_code(program)}.")
        if time.monotonic() > limit_s:
            raise self.failure(f"{awaited} took over {TIMEOUT_S:g} s.")
        return _exit_code(programs[awaited]) == 0

    def failure(self, text: str) -> RunFailed:
        """Return an error that quotes the ends of all logs."""
        logs = (f"{log.name}: {log.read_text()[-1500:]}" for log in self.folder.glob("*.log"))
        return RunFailed("\n".join([text, *logs]))


@contextmanager
def enforced_testbed(hosts: Sequence[Host]) -> Iterator[Bed]:
    with testbed(hosts) as bed:
        if bed.reservations:
            raise SystemExit(f"The testbed cannot enforce its limits: {bed.reservations[0]}")
        yield bed


def _run_command(words: list[str], log: Path) -> None:
    from coterie.cli import app

    gc.freeze()  # A collection would copy all pages that are shared with the parent.
    with log.open("w") as file:
        os.dup2(file.fileno(), 1)
        os.dup2(file.fileno(), 2)
    app(words)


def _exit_code(program: Any) -> Any:
    return program.poll() if isinstance(program, subprocess.Popen) else program.exitcode


def _processes(program: Any) -> list[psutil.Process]:
    with suppress(psutil.NoSuchProcess):
        if program is not None and _exit_code(program) is None:
            return [parent := psutil.Process(program.pid), *parent.children(recursive=True)]
    return []
