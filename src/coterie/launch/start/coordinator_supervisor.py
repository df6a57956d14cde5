"""Runs the coordinator in a process of its own, and restarts it if it is killed."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
import time
from contextlib import closing, suppress
from pathlib import Path
from typing import IO, Any

from coterie.cluster.host.run_keys import remove_keys
from coterie.cluster.transport.connection.listen_addresses import remember_interfaces
from coterie.debug_log import DEBUG_PREFIX
from coterie.errors import EXIT_FAILED, EXIT_REFUSED, CoterieError, TrainingError
from coterie.launch.result import RunResult
from coterie.launch.start.caller_requests import CallerRequests
from coterie.launch.start.early_imports import SPLIT_COMMAND, take_split_standby
from coterie.launch.start.forked_coordinator import COMMAND, take_forked_coordinator
from coterie.machine.processes.child_process import (
    EXIT_DONE,
    EXIT_INTERRUPTED,
    EXIT_MODEL_LOST,
    EXIT_PARKED,
    OWN_EXIT_LINE,
    RestartCounter,
    exit_code_if_silent,
    start_process,
)
from coterie.machine.processes.fork_client import ForkServer
from coterie.machine.processes.signals import call_on_interrupt
from coterie.runs.checkpoints import checkpoint
from coterie.runs.folder.find_run import EVENTS_FILE
from coterie.runs.folder.requests import send_request
from coterie.runs.folder.run_folder import RunRefused
from coterie.runs.folder.run_lock import descriptors_to_inherit
from coterie.runs.limits import INTERRUPTED
from coterie.runs.log.event_log import WARNING_PREFIX, count_events, follow
from coterie.runs.log.event_text import EventCallback
from coterie.runs.log.process_logs import COORDINATOR, append_line
from coterie.runs.recorder import unsaved_steps_warning

# Each Ctrl-C sends the next of these signals to the coordinator; after the last one it is killed.
STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)
RESTART_CODES = (EXIT_MODEL_LOST, EXIT_PARKED)
ERROR_HEADING = "The run has failed:"  # Output before this line is not part of the error.


def supervise_run(
    run_folder: Path,
    resume: Path | None,
    show: EventCallback,
    fork_server: ForkServer | None = None,
    is_split: bool = False,
    requests: CallerRequests | None = None,
) -> RunResult:
    """Start the coordinator of a run, and show its events and serve its requests until it ends."""
    events_file = run_folder / EVENTS_FILE
    num_seen = count_events(events_file)
    ending = dict[str, dict[str, Any]]()
    latest: dict[str, dict[str, Any]] = {}  # by kind
    has_decided = False  # before a first decision, agents hold nothing that could be lost
    coordinator = _CoordinatorSupervisor(run_folder, resume, fork_server, is_split, requests)
    wait = requests.serve if requests else time.sleep
    with call_on_interrupt(coordinator.interrupt, coordinator.terminate), closing(coordinator):
        while True:
            for event in follow(
                events_file, lambda: coordinator.popen.poll() is not None, wait, num_seen
            ):
                num_seen = event["seq"] + 1
                show(event)
                latest[event["kind"]] = event
                has_decided |= event["kind"] in ("decision", "homes", "progress")
                has_decided &= not event.get("is_relaunch")
                if event["kind"] == "summary" or (is_split and event["kind"] == "stopped"):
                    ending[event["kind"]] = event
            error_output = coordinator.wait_for_error_output()
            is_model_lost = coordinator.popen.returncode in RESTART_CODES
            if "stopped" in ending or not coordinator.restart_if_needed(has_decided):
                break
            # Only the checkpoint has the model now, so a takeover would train it from step 0.
            if is_model_lost and not is_split:
                has_decided = False
    exit_code = coordinator.popen.returncode
    if coordinator.is_stop_requested and (exit_code < 0 or exit_code in RESTART_CODES):
        exit_code = EXIT_INTERRUPTED  # it ended before it could handle the signal
    if exit_code == EXIT_INTERRUPTED and "stopped" not in latest:
        _warn_of_unsaved_steps(run_folder, latest.get("progress", {}))
    if exit_code in (*RESTART_CODES, EXIT_INTERRUPTED) or is_split:
        remove_keys(run_folder)  # No restart will need them.
    if exit_code == EXIT_REFUSED and (is_split or not has_decided):
        raise RunRefused(error_output)
    return _result(run_folder, exit_code, ending, error_output)


def _warn_of_unsaved_steps(run_folder: Path, progress: dict[str, Any]) -> None:
    saved = next(iter(checkpoint.run_checkpoints(run_folder)), None)
    if text := unsaved_steps_warning(saved, progress.get("steps") or 0):
        print(f"{WARNING_PREFIX}{text}", file=sys.stderr)


def _result(
    run_folder: Path, exit_code: int, ending: dict[str, dict[str, Any]], error_output: str
) -> RunResult:
    """Return the result that a run's last events describe, or raise TrainingError without them."""
    if exit_code < 0 and (stopped := ending.get("stopped")):  # It was killed while it was exiting.
        error_output = stopped["reason"]
        exit_code = EXIT_INTERRUPTED if error_output == INTERRUPTED else EXIT_FAILED
        exit_code = EXIT_DONE if stopped["ok"] else exit_code
    if exit_code == EXIT_INTERRUPTED or ending:
        summary = ending.get("summary", {})
        result_summary = {**summary, "error": error_output} if exit_code == EXIT_FAILED else summary
        return RunResult(run_folder, exit_code, result_summary)
    found = error_output.rpartition("\n")[2] or f"it ended with code {exit_code}"
    raise TrainingError(
        f"The coordinator of {run_folder} ended before the run was finished: "
        f"{found.removesuffix('.')}. Resume from the last checkpoint with --resume-from "
        f"{run_folder}"
    )


class _CoordinatorSupervisor:
    """Starts, restarts and stops the coordinator's process."""

    def __init__(
        self,
        run_folder: Path,
        resume: Path | None,
        fork_server: ForkServer | None = None,
        is_split: bool = False,
        requests: CallerRequests | None = None,
    ) -> None:
        self._requests = requests
        self._fork_server = fork_server
        self._is_split = is_split
        self._earlier_checkpoints = checkpoint.run_checkpoints(run_folder)
        self._run_folder = run_folder
        self._resume = resume
        self._saved_at_exit = self._earlier_checkpoints
        self._remaining_signals = iter(STOP_SIGNALS)
        self.is_stop_requested = False
        self._starts = RestartCounter(time.monotonic())
        self.popen = self._start(resume)

    def _start(self, resume: Path | None, restart_mode: str = "") -> subprocess.Popen[bytes]:
        command = list(SPLIT_COMMAND if self._is_split else COMMAND)
        command += [str(self._run_folder), str(os.getpid())]
        command += ["" if resume is None else str(resume), restart_mode]
        descriptors = descriptors_to_inherit(self._run_folder)
        if self._fork_server is not None:
            command.append(self._fork_server.argument)
            descriptors += (self._fork_server.requests.fileno(),)
        if self._requests:
            command.append("has caller")
        remember_interfaces()
        standby = take_split_standby() if self._is_split and not self._requests else None
        arguments = command[len(SPLIT_COMMAND) :]
        if not (self._is_split or self._requests or self._fork_server):
            standby = take_forked_coordinator()
            arguments = [os.getcwd(), *command[len(COMMAND) :]]
        popen: subprocess.Popen[bytes]
        if standby and standby.begin(arguments, descriptors):
            popen = standby.process
        else:
            popen = start_process(
                command,
                is_detached=True,
                inherited=descriptors,
                stdin=subprocess.PIPE if self._requests else subprocess.DEVNULL,
                stdout=subprocess.PIPE if self._requests else None,
                stderr=subprocess.PIPE,
            )
        if self._requests:
            self._requests.connect(popen)
        self._has_announced_exit = False
        assert popen.stderr is not None
        self._output_lines: list[str] = []
        self._reader_thread = threading.Thread(
            target=self._read_stderr, args=(popen.stderr,), daemon=True
        )
        self._reader_thread.start()
        return popen

    def _read_stderr(self, stderr: IO[bytes]) -> None:
        """Log the coordinator's output. Print warnings at once, and keep the rest for the end."""
        for received in stderr:
            self._has_announced_exit |= received.endswith(OWN_EXIT_LINE)
            if not (line := received.removesuffix(OWN_EXIT_LINE)):
                continue
            append_line(self._run_folder, COORDINATOR, line)
            text = line.decode(errors="replace")
            if text.startswith((WARNING_PREFIX, DEBUG_PREFIX)):
                print(text, end="", file=sys.stderr, flush=True)
            elif text.strip() == ERROR_HEADING:
                self._output_lines.clear()
            else:
                self._output_lines.append(text)

    def wait_for_error_output(self) -> str:
        """Wait for the coordinator to end, and return what it wrote to stderr."""
        self.popen.wait()
        self._reader_thread.join()
        if not self._has_announced_exit:
            self.popen.returncode = exit_code_if_silent(self.popen.returncode)
        return "".join(self._output_lines).strip()

    def restart_if_needed(self, has_decided: bool) -> bool:
        """Restart a coordinator that ended before its run, and return whether it did."""
        saved = checkpoint.run_checkpoints(self._run_folder)
        if saved != self._saved_at_exit or self.popen.returncode == EXIT_PARKED:
            self._saved_at_exit = saved
            self._starts.record_progress()
        may_restart = self._starts.record_exit(time.monotonic()) and not self.is_stop_requested
        if not may_restart:
            return False
        is_killed = self.popen.returncode < 0 and has_decided
        # The stages of a split model may have been in different steps, so their state is useless.
        if self.popen.returncode in RESTART_CODES or (is_killed and self._is_split):
            resume = self._run_folder if self._has_saved() else self._resume
            mode = "restart"
        elif is_killed:
            resume = None
            mode = "take over"
        else:
            return False
        self._starts.record_start(time.monotonic())
        self.popen = self._start(resume, mode)
        # The signal arrived during the start, and went to the old process.
        if self.is_stop_requested:
            self.popen.send_signal(STOP_SIGNALS[0])
        return True

    def _has_saved(self) -> bool:
        """Return whether there is a checkpoint besides those that a resume may have passed over."""
        is_new = checkpoint.run_checkpoints(self._run_folder) != self._earlier_checkpoints
        return is_new and checkpoint.newest_checkpoint(self._run_folder) is not None

    def interrupt(self) -> None:
        """Stop the run after Ctrl-C, which a request lets the coordinator tell from SIGTERM."""
        if not self.is_stop_requested:
            with suppress(CoterieError):  # The signal alone stops the run too.
                send_request(self._run_folder, "stop")
        self.terminate()

    def terminate(self) -> None:
        """Ask the coordinator to save and stop. A second call stops it, a third kills it."""
        self.is_stop_requested = True
        if (number := next(self._remaining_signals, None)) is None:
            self.popen.kill()
        else:
            self.popen.send_signal(number)

    def close(self) -> None:
        """Kill the coordinator if it is still running."""
        if self.popen.poll() is None:
            self.popen.kill()
            self.popen.wait()
        if self._requests:
            self._requests.close()
