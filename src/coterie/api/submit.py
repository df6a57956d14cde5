"""`coterie.submit`, which adds a job to the queue of a standing pool."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

from coterie.config.job import Job, dump_job
from coterie.errors import JobError
from coterie.machine.child_process import start_process
from coterie.pool import job_process
from coterie.pool.queue import Entry, Queue, priority_of
from coterie.pool.waiting import wait_for

COMMAND = (sys.executable, "-P", "-m", "coterie.cli", "submit", "--json")
Priority = Literal["low", "normal", "high"]


@dataclass(frozen=True)
class QueuedJob:
    """A job in the pool's queue, as `coterie.submit` returns it.

    Attributes:
        id: The number by which `coterie queue` lists the job.
        folder: The folder of its run, which `coterie.load` accepts.
    """

    id: int
    folder: Path
    _queue: Queue = field(default_factory=Queue, repr=False, compare=False)

    @property
    def state(self) -> str:
        """The job's state: "queued", "running", "done", "failed" or "cancelled"."""
        return self._entry().state

    @property
    def reason(self) -> str:
        """The reason why the job has its devices, why it waits, or why it has failed."""
        return self._entry().reason

    def wait(self, timeout_s: float | None = None) -> str:
        """Wait until the job has ended or the time is over, and return its state."""
        return wait_for(self._queue, lambda: [self._entry()], timeout_s)[0].state

    def cancel(self) -> None:
        """Remove the job from the queue. If it is running, wait until it has saved."""
        job_process.cancel(self._queue, self._entry())
        self.wait()

    def set_priority(self, priority: Priority) -> None:
        """Give the job another priority."""
        self._queue.update(self.id, {"ended_s": None}, priority=priority_of(priority))

    def _entry(self) -> Entry:
        return self._queue.get(self.id)


def submit(
    command: str | Job,
    *arguments: str | float | os.PathLike[str],
    priority: Priority = "normal",
    min_devices: int | None = None,
    max_devices: int | None = None,
) -> QueuedJob:
    """Check a job and add it to the pool's queue, as `coterie submit` does.

    Args:
        command: "train", "finetune", "run" or "serve", or a `Job` to train. Its code must be in
            files, because the job runs in other processes.
        *arguments: The arguments and options of that command, such as `"job.yaml", "--epochs", 3`.
        priority: Jobs of a higher priority take devices from others.
        min_devices: The fewest devices on which the job runs, or a server's fewest replicas.
        max_devices: The most devices that the job gets.

    Returns:
        The queued job.

    Raises:
        JobError: If the job is invalid or cannot be queued.
    """
    options = {"priority": priority, "min-devices": min_devices, "max-devices": max_devices}
    flags = [f"--{name}={value}" for name, value in options.items() if value is not None]
    for each in arguments:
        if not isinstance(each, str | int | float | os.PathLike):
            raise JobError(
                f"A queued job takes the words of a command line, not {each!r:.60}. Put a function "
                "into a file, and name it as module:function."
            )
    with tempfile.TemporaryDirectory() as folder:
        words = [str(command)]
        if isinstance(command, Job):
            job = command.model_copy(update={"root": os.path.abspath(command.root)})
            words = ["train", str(Path(folder, "job.yaml"))]
            Path(words[1]).write_text(dump_job(job), "utf-8")
        return _submit([*flags, *words, *map(str, arguments)])[0]


def _submit(words: Sequence[str]) -> list[QueuedJob]:
    streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    process = start_process([*COMMAND, *words], encoding="utf-8", errors="replace", **streams)
    output, messages = process.communicate()
    last_line = output.strip().rpartition("\n")[2]
    result = json.loads(last_line) if last_line.startswith("{") else {"error": messages.strip()}
    if "error" in result:
        raise JobError(result["error"])
    print(messages, end="", file=sys.stderr)
    return [QueuedJob(each["id"], Path(each["folder"])) for each in result["jobs"]]
