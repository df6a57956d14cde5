"""Starts, stops and runs the process of a job, which outlives the pool.

The process holds the job's lock for as long as it lives, and records its own end in the queue. It
runs the job only if the queue still names its start, so a job never runs twice at once.
"""

from __future__ import annotations

import os
import secrets
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path

import psutil
from filelock import BaseFileLock, FileLock, Timeout

from coterie.cluster.transport.control.admission import RUN_KEY_FILE
from coterie.cluster.transport.control.key_files import TOKEN_FILE, write_key_files
from coterie.cluster.transport.pairing.assignments import WorkspaceAccess
from coterie.config.engine import Engine
from coterie.config.hidden_secrets import hide_values
from coterie.errors import CoterieError, TrainingError
from coterie.launch.start.early_imports import can_fork
from coterie.machine.network.addresses import format_host_port, split_host_port
from coterie.machine.processes.child_process import EXIT_INTERRUPTED, last_log_line
from coterie.machine.processes.fork_client import (
    ForkedProcess,
    ForkServer,
    ModuleCommand,
)
from coterie.machine.processes.signals import send_signal
from coterie.pool.queue import STOPPED_EARLY, Entry, Queue, State, StopCause
from coterie.pool.run_claim import is_claimed, release_claim, renew_claim
from coterie.pool.time_limit import limiting_time
from coterie.pool.versions import await_own_pool
from coterie.runs.folder.run_lock import find_user
from coterie.runs.log.event_text import format_duration

ARGUMENTS = ("coterie.cli", "queued-job")
OUTPUT_FILE = "output.log"
KEYS_FOLDER = "keys"
ENGINE_FILE = "engine.json"  # It lies with the keys, because it also belongs to one start.
WORKSPACE_KEYS = "keys/workspace"  # Machines recognise a port by its keys, so this one has its own.
PORT_FILE = "port"
MAX_CRASHES = 5  # in a row, without progress in between


@contextmanager
def fork_server() -> Iterator[ForkServer | None]:
    """Run a server from which jobs are forked, if that is possible. They outlive it."""
    with ExitStack() as stack:
        server = None
        if can_fork():
            with suppress(OSError):  # A sandbox may forbid the server's kind of socket.
                starting = ForkServer.start("coterie.pool.preload", environment=os.environ)
                server = stack.enter_context(starting)
        yield server


def start(
    queue: Queue,
    entry: Entry,
    host: str,
    ports: tuple[int, int],
    num_awaited: int,
    engine: Engine | None = None,
    server: ForkServer | None = None,
) -> subprocess.Popen[bytes] | ForkedProcess | None:
    """Start or resume a queued job with new keys, unless it has just been cancelled.

    `ports` are those of its run and of its workspace.
    """
    port, workspace_port = ports
    folder = queue.job_folder(entry.id)
    shutil.rmtree(folder / KEYS_FOLDER, ignore_errors=True)
    write_key_files(folder / KEYS_FOLDER)
    write_key_files(folder / WORKSPACE_KEYS)
    (folder / WORKSPACE_KEYS / PORT_FILE).write_text(str(workspace_port), "ascii")
    if engine is not None:
        (folder / KEYS_FOLDER / ENGINE_FILE).write_text(engine.model_dump_json(), "utf-8")
    run_id = secrets.token_hex(8)
    changes = {"run_id": run_id, "port": port, "num_awaited": num_awaited, "pid": 0}
    expected = {"state": "queued", "is_cancelled": False}
    if not queue.update(entry.id, expected, state="running", started_s=time.time(), **changes):
        return None
    words = [*ARGUMENTS, str(queue.folder), str(entry.id), run_id, format_host_port(host, port)]
    project = entry.submission.folder
    try:
        plan = entry.submission.plan
        log = folder / OUTPUT_FILE
        command = ModuleCommand(
            words, plan.variables(), log, plan.python, project, is_detached=True
        )
        return command.start(server)
    except (OSError, CoterieError) as error:
        _fail(queue, queue.get(entry.id), f"Cannot start the job: {error}")
        return None


def workspace_access(queue: Queue, entry: Entry) -> WorkspaceAccess | None:
    """Return how the pool's own machine reaches the workspace of a job, until it ends."""
    keys = queue.job_folder(entry.id) / WORKSPACE_KEYS
    files = {"port": PORT_FILE, "key": RUN_KEY_FILE, "own_token": TOKEN_FILE}
    with suppress(FileNotFoundError, ValueError):  # The port is 0 if none could be opened.
        values = {name: (keys / file).read_text("ascii") for name, file in files.items()}
        return WorkspaceAccess.model_validate(values)
    return None


def engine_of(queue: Queue, entry: Entry) -> Engine | None:
    """Return the Ray cluster and the devices of a job that runs on Ray."""
    is_running = entry.state == "running"
    return read_engine(queue.job_folder(entry.id) / KEYS_FOLDER) if is_running else None


def read_engine(keys: Path) -> Engine | None:
    """Return the engine that is stored with the keys of a start, if it has one."""
    with suppress(FileNotFoundError):
        return Engine.model_validate_json((keys / ENGINE_FILE).read_bytes())
    return None


def stop(queue: Queue, entry: Entry) -> None:
    """Ask a running job to save and exit. Unless it is cancelled, it returns to the queue."""
    expected = {"state": "running", "run_id": entry.run_id, "is_stopping": entry.is_stopping}
    if queue.update(entry.id, expected, is_stopping=True):
        with _lock_if_free(queue, entry) as is_free:
            if not is_free and (pid := queue.get(entry.id).pid):
                send_signal(pid, signal.SIGTERM)


def cancel(
    queue: Queue, entry: Entry, cause: StopCause = StopCause.CANCELLED, reason: str = ""
) -> None:
    """End a job. A running one first saves."""
    expected = {"ended_s": None, "is_cancelled": False}
    queue.update(entry.id, expected, is_cancelled=True, stop_cause=cause, reason=reason)
    enforce(queue, entry)


def give_up(queue: Queue, entry: Entry, reason: str) -> None:
    """End a job as failed. A running one first saves."""
    cancel(queue, entry, StopCause.FAILED, reason)


def enforce(queue: Queue, entry: Entry) -> None:
    """Carry out the request to cancel or stop a job, if it still has one."""
    if queue.get(entry.id).is_cancelled and _end_cancelled(queue, entry, was="queued"):
        return
    entry = queue.get(entry.id)
    # A second SIGTERM would end the job without saving.
    if (entry.is_cancelled or entry.is_held) and not entry.is_stopping:
        stop(queue, entry)


def ending_lock(queue: Queue, entry: Entry) -> BaseFileLock:
    """Return the lock under which a job is ended, retried or removed."""
    # Trials share it, because two of them must not both be the best.
    folder = queue.folder if entry.submission.sweep else queue.job_folder(entry.id)
    return FileLock(folder / "ending.lock")


def settle(queue: Queue, entry: Entry) -> None:
    """Return a job to the queue if its processes have ended without recording that."""
    with _lock_if_free(queue, entry) as is_free:
        # A coordinator still saves for a moment after its command has been killed.
        if is_free and find_user(entry.submission.run_path) is None:
            output = last_log_line(queue.job_folder(entry.id) / OUTPUT_FILE)
            _requeue(queue, entry, output or "Its process was killed.")


def run(queue: Queue, job_id: int, run_id: str, listen: str) -> None:
    """Be the process of a job."""
    from coterie.pool.hosting import run_hosted

    folder = queue.job_folder(job_id)
    with FileLock(folder / "lock"):
        await_own_pool(queue, job_id)
        expected = {"state": "running", "run_id": run_id, "is_stopping": False}
        if not queue.update(job_id, expected, pid=os.getpid()):
            return
        entry = queue.get(job_id)
        try:
            renew_claim(entry.submission)
            work = partial(_work, entry, listen, folder / KEYS_FOLDER)
            keys = folder / WORKSPACE_KEYS
            port = int((keys / PORT_FILE).read_text("ascii"))
            at = format_host_port(split_host_port(listen)[0], port)
            work = partial(run_hosted, queue, entry, at, keys, work)
            end = partial(_end_overdue, queue, entry)
            with limiting_time(folder, entry.submission.time_limit_s, end):
                exit_code, text = work()
        except TrainingError as crash:  # The coordinator has died, which is not the job's fault.
            _requeue(queue, entry, str(crash))
        except CoterieError as refusal:
            _fail(queue, entry, str(refusal))
        else:
            if exit_code == EXIT_INTERRUPTED:
                _requeue(queue, entry)
            elif exit_code:
                _fail(queue, entry, text)
            else:
                _end(queue, entry, "done", text)


def _end_overdue(queue: Queue, entry: Entry) -> None:
    reason = f"It has reached its time limit of {format_duration(entry.submission.time_limit_s)}"
    if awaited := [d["awaited"] for d in queue.devices() if d["job"] == entry.id and d["awaited"]]:
        reason += f" while it waited for {awaited[0]}"
    remedy = "`coterie resume` gives it that time again."
    give_up(queue, entry, f"{reason}. {remedy}")


def _work(entry: Entry, listen: str, keys: Path) -> tuple[int, str]:
    """Run the job, and return its exit code with a line about its result."""
    if entry.submission.is_server or entry.submission.is_batch:
        from coterie.pool.queued_inference import infer

        return infer(entry, listen, keys, read_engine(keys))
    from coterie.pool.queued_run import train

    return train(entry, listen, keys, read_engine(keys))


def _requeue(queue: Queue, entry: Entry, crash: str = "") -> None:
    """Let a job wait again, unless it was cancelled or keeps crashing."""
    expected = {"state": "running", "run_id": entry.run_id, "is_cancelled": False}
    current = queue.get(entry.id)
    has_rebooted = psutil.boot_time() > (entry.started_s or 0)
    num_crashes = current.num_crashes + bool(crash and not (current.is_stopping or has_rebooted))
    changes = {"is_stopping": False, "num_crashes": num_crashes, "waiting_since_s": time.time()}
    if num_crashes >= MAX_CRASHES:
        _end(queue, entry, "failed", f"It has crashed {num_crashes} times in a row: {crash}")
    elif not queue.update(entry.id, expected, state="queued", **changes):
        _end_cancelled(queue, entry, was="running")


def _fail(queue: Queue, entry: Entry, reason: str) -> None:
    if Path(entry.submission.folder).is_dir():
        current = queue.get(entry.id)
        if current.stop_cause is StopCause.FAILED:  # Its own error may be a consequence.
            reason = f"{current.reason} {reason}"
        _end(queue, entry, "failed", reason)
    else:
        _requeue(queue, entry, reason)


def _end_cancelled(queue: Queue, entry: Entry, was: State) -> bool:
    current = queue.get(entry.id)
    if current.stop_cause is StopCause.PRUNED:
        return _end(queue, entry, STOPPED_EARLY, current.reason, was)
    has_failed = current.stop_cause is StopCause.FAILED
    return _end(queue, entry, "failed" if has_failed else "cancelled", current.reason, was)


def _end(
    queue: Queue, entry: Entry, state: State, reason: str = "", was: State = "running"
) -> bool:
    if queue.get(entry.id).state != was:
        return False
    with ending_lock(queue, entry):
        return _end_once(queue, entry, state, reason, was)


def _end_once(queue: Queue, entry: Entry, state: State, reason: str, was: State) -> bool:
    expected = {"state": was} | ({"run_id": entry.run_id} if was == "running" else {})
    if not queue.update(entry.id, expected, state=was):
        return False
    from coterie.pool import hosting

    try:
        if state == "done":
            verdict = hosting.deliver_files(queue, entry)
            if verdict.outcome == "repeat":
                changes = {"is_stopping": False, "waiting_since_s": time.time()}
                queue.update(entry.id, expected, state="queued", reason=verdict.text, **changes)
                return False
            if verdict.outcome == "rejected":
                state = "failed"
            note = verdict.text
        else:
            note = hosting.set_files_aside(entry)
    except OSError as error:
        state = "failed"
        note = f"Its files stay in {hosting.home_of(entry).path}: {error}"
    if state == "failed" and entry.started_s:
        _log_failure(entry, hide_values(reason))
    first, newline, rest = reason.partition("\n")  # Screens show only the first line.
    reason = hide_values(f"{first} {note}".strip() + newline + rest)
    if has_ended := queue.update(
        entry.id, expected, state=state, reason=reason, ended_s=time.time()
    ):
        shutil.rmtree(queue.job_folder(entry.id) / KEYS_FOLDER, ignore_errors=True)
        release_claim(entry.submission)
        hosting.clean_up(queue, queue.get(entry.id))
    return has_ended


def _log_failure(entry: Entry, reason: str) -> None:
    """Record a failure that only the pool knows of. The run has seen just an interruption."""
    from coterie.runs.folder.overview import overview_of
    from coterie.runs.limits import INTERRUPTED
    from coterie.runs.log import events
    from coterie.runs.recorder import RunRecorder

    folder = entry.submission.run_path
    with suppress(CoterieError, OSError):
        if is_claimed(entry.submission) and overview_of(folder).state in (INTERRUPTED, "cut short"):
            with RunRecorder(folder) as run:
                run.log(events.Error(text=reason))
                run.finish(INTERRUPTED, failure=reason)


@contextmanager
def _lock_if_free(queue: Queue, entry: Entry) -> Iterator[bool]:
    lock = FileLock(queue.job_folder(entry.id) / "lock", timeout=0)
    with suppress(Timeout):
        lock.acquire()
    try:
        yield lock.is_locked
    finally:
        lock.release()
