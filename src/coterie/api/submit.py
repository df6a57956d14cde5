"""`coterie.submit`, which adds a job to the queue of a standing pool."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal, TypedDict, Unpack, overload

from coterie.config.job import Job, dump_job
from coterie.config.yaml_io import write_inline
from coterie.errors import JobError
from coterie.launch.options import checked_options
from coterie.machine.processes.child_process import start_process
from coterie.machine.processes.python_command import module_command
from coterie.pool import control
from coterie.pool.overview import job_row
from coterie.pool.queue import Entry, Queue, priority_of
from coterie.pool.sweeps.results import ranking
from coterie.pool.waiting import mark_reported, wait_for
from coterie.runs.folder.run_argument import Result, name_of_argument

COMMAND = module_command("coterie.cli", "submit", "--json")
Priority = Literal["low", "normal", "high"]


class JobOptions(TypedDict, total=False):
    """The further keyword arguments of `submit`."""

    trials: int | None
    inputs: Sequence[str | Path]
    env: Mapping[str, str]
    secrets: Sequence[str]
    name: str
    after: str | int | QueuedJob | QueuedSweep | Sequence[str | int | QueuedJob | QueuedSweep]
    resumable: bool
    time_limit: str
    best: str
    score_file: str | Path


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
        """One of "queued", "running", "stopped", "done", "failed", "cancelled", "stopped early"."""
        return self._entry().shown_state

    @property
    def reason(self) -> str:
        """The sentence that `coterie queue` shows below the job, such as why it waits."""
        return str(job_row(self._entry())["reason"])

    @property
    def url(self) -> str | None:
        """The address of a server while it is running, or else None."""
        return job_row(self._entry())["url"] or None

    def wait(self, timeout_s: float | None = None) -> str:
        """Wait until the job has ended, is stopped or the time is over, and return its state."""
        entries = wait_for(self._queue, lambda: [self._entry()], timeout_s)
        mark_reported(self._queue, entries)
        return entries[0].shown_state

    def stop(self) -> None:
        """Stop the job until `resume` is called. If it is running, wait until it has saved."""
        control.stop(self._queue, [self._entry()])
        wait_for(self._queue, lambda: [self._entry()])

    def resume(self) -> None:
        """Queue a stopped, cancelled or failed job again, or raise JobError with the obstacle."""
        control.resume(self._queue, [self._entry()])

    def cancel(self) -> None:
        """End the job. If it is running, wait until it has saved."""
        control.cancel(self._queue, [self._entry()])
        wait_for(self._queue, lambda: [self._entry()])

    def set_priority(self, priority: Priority) -> None:
        """Give the job another priority."""
        self._queue.update(self.id, {"ended_s": None}, priority=priority_of(priority))

    def _entry(self) -> Entry:
        return self._queue.get(self.id)


@dataclass(frozen=True)
class QueuedSweep:
    """A sweep in the pool's queue, as `coterie.submit` returns it.

    Attributes:
        name: The name that `coterie trials`, `wait`, `cancel` and `priority` accept.
        trials: Its jobs, including those whose settings a search has yet to choose.
    """

    name: str
    trials: Sequence[QueuedJob]
    _queue: Queue = field(default_factory=Queue, repr=False, compare=False)

    @property
    def best(self) -> Path | None:
        """The run folder of the best trial that has finished, or None if there is none."""
        folder = ranking(self._entries())["best"]
        return Path(folder) if folder else None

    def ranking(self) -> list[dict[str, Any]]:
        """Return each trial's `rank`, `state`, `score`, `settings` and `folder`, the best first."""
        return [*ranking(self._entries())["trials"]]

    def wait(self, timeout_s: float | None = None) -> bool:
        """Wait until all trials have ended or the time is over, and return whether they have."""
        return all(each.ended_s for each in wait_for(self._queue, self._entries, timeout_s))

    def stop(self) -> None:
        """Stop all trials until `resume` is called, and wait until the running ones have saved."""
        control.stop(self._queue, self._entries())
        self.wait()

    def resume(self) -> None:
        """Queue the stopped, cancelled and failed trials again."""
        control.resume(self._queue, self._entries())

    def cancel(self) -> None:
        """End all trials, and wait until the running ones have saved."""
        control.cancel(self._queue, self._entries())
        self.wait()

    def set_priority(self, priority: Priority) -> None:
        """Give all trials another priority."""
        for trial in self.trials:
            trial.set_priority(priority)

    def _entries(self) -> list[Entry]:
        return [trial._entry() for trial in self.trials]


@overload
def submit(
    command: str | Job,
    *arguments: str | float | os.PathLike[str] | Result,
    priority: Priority = ...,
    min_devices: int | None = ...,
    max_devices: int | None = ...,
    **more: Unpack[JobOptions],
) -> QueuedJob: ...
@overload
def submit(
    command: str | Job,
    *arguments: str | float | os.PathLike[str] | Result,
    priority: Priority = ...,
    min_devices: int | None = ...,
    max_devices: int | None = ...,
    sweep: Mapping[str, str | Iterable[Any]],
    **more: Unpack[JobOptions],
) -> QueuedSweep: ...
def submit(
    command: str | Job,
    *arguments: str | float | os.PathLike[str] | Result,
    priority: Priority = "normal",
    min_devices: int | None = None,
    max_devices: int | None = None,
    sweep: Mapping[str, str | Iterable[Any]] | None = None,
    **more: Unpack[JobOptions],
) -> QueuedJob | QueuedSweep:
    """Check a job and add it to the pool's queue, as `coterie submit` does.

    Args:
        command: A command of Coterie such as "train" or "predict", another program, or a `Job`.
            Its code must be in files, because the job runs in other processes.
        *arguments: The arguments and options of that command, such as `"job.yaml", "--epochs", 3`.
        priority: Jobs of a higher priority take devices from others.
        min_devices: The fewest devices on which the job runs, or a server's fewest replicas.
        max_devices: The most devices that the job gets.
        sweep: The values of each setting to vary, such as `{"batch": [16, 32]}`. A string is read
            as by `--sweep`, so `{"lr": "1e-5..1e-2"}` is a range.
        **more: `inputs`, `env`, `secrets`, `name`, `after`, `resumable`, `time_limit`, `best` and
            `score_file`, which are the options of `coterie submit`. `env` maps names to values.
            `after` takes one or several jobs, sweeps, names or IDs.

    Keyword Args:
        trials: The number of trials of a search. Without it, a sweep tries all combinations.

    Returns:
        The queued job, or the queued sweep.

    Raises:
        JobError: If the job is invalid or cannot be queued.
    """
    options = {"priority": priority, "min-devices": min_devices, "max-devices": max_devices}
    flags = [f"--{name}={value}" for name, value in options.items() if value is not None]
    after = more.pop("after", None) or ()
    if isinstance(after, str) or not isinstance(after, Sequence):
        after = [after]
    flags += [f"--after={getattr(job, 'id', getattr(job, 'name', job))}" for job in after]
    flags += [*_sweep_flags(sweep, more.pop("trials", None)), *_job_flags(more)]
    arguments = tuple(name_of_argument(a) if isinstance(a, Result) else a for a in arguments)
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
        jobs = _submit([*flags, *words, *map(str, arguments)])
    return QueuedSweep(jobs[0]._entry().submission.sweep, jobs) if sweep else jobs[0]


def _job_flags(options: Mapping[str, Any]) -> list[str]:
    given = checked_options("coterie.submit", options, JobOptions)
    flags = ["--resumable"] if given.pop("resumable", False) else []
    flags += [f"--input={path}" for path in given.pop("inputs", ())]
    flags += [f"--secret={name}" for name in given.pop("secrets", ())]
    flags += [f"--env={name}={value}" for name, value in given.pop("env", {}).items()]
    return flags + [f"--{name.replace('_', '-')}={value}" for name, value in given.items()]


def _sweep_flags(sweep: Mapping[str, Any] | None, trials: int | None) -> list[str]:
    is_mapping = isinstance(sweep, Mapping) and sweep
    if sweep is not None and not (
        is_mapping and all(isinstance(v, Iterable) for v in sweep.values())
    ):
        raise JobError('`sweep` needs a list for each setting, such as {"batch": [16, 32]}.')
    flags = [] if trials is None else [f"--trials={trials}"]
    for name, values in (sweep or {}).items():
        listed = [values] if isinstance(values, str) else values
        plain = (each.item() if hasattr(each, "item") else each for each in listed)  # NumPy's
        texts = (each if isinstance(each, str) else write_inline(each) for each in plain)
        flags.append(f"--sweep={name}={','.join(texts)}")
    return flags


def _submit(words: Sequence[str]) -> list[QueuedJob]:
    process = start_process(
        [*COMMAND, *words],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        encoding="utf-8",
        errors="replace",
    )
    output, messages = process.communicate()
    last_line = output.strip().rpartition("\n")[2]
    result = json.loads(last_line) if last_line.startswith("{") else {"error": messages.strip()}
    if "error" in result:
        raise JobError(result["error"])
    print(messages, end="", file=sys.stderr)
    return [QueuedJob(each["id"], Path(each["folder"])) for each in result["jobs"]]
