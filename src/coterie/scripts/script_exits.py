"""Follows the threads and exit handlers of scripts that have ended."""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path

from coterie.cluster.transport.control.messages import ScriptOutput
from coterie.planner.listing import format_names
from coterie.rounds.coordinator.state.base_run import BaseRun
from coterie.rounds.coordinator.user_scripts import output_events
from coterie.runs.log.events import Log, RunWarning
from coterie.runs.log.process_logs import LOG_SUFFIX
from coterie.scripts.user_loop.output.script_output import (
    ENDED_LINE,
    RETURNED_LINE,
    OutputForwarder,
)

NOTICE_AFTER_S = 10.0
TERMINATED_TIMEOUT_S = 30.0
JOINED_LINE = b"joined the run at "  # Earlier lines of an agent's log belong to another process.
LATE_ERROR = re.compile(rb"^Exception (in thread|ignored in atexit)", re.MULTILINE)


@dataclass
class ScriptExitWait:
    """Waits as long as Python would, which is until they end or SIGTERM ends them."""

    log: Log
    began_s: float
    has_notified: bool = False

    def is_over(self, running: Sequence[str], is_terminated: bool, now_s: float) -> bool:
        """Return whether to stop waiting for these agents, and warn about a long wait."""
        if not running:
            return True
        what = f"the threads and exit handlers of the script on {format_names(running)}"
        if is_terminated and now_s - self.began_s >= TERMINATED_TIMEOUT_S:
            text = f"SIGTERM has ended {what}. Resume the run to finish the script."
            self.log(RunWarning(text=text))
            return True
        if not self.has_notified and now_s - self.began_s >= NOTICE_AFTER_S:
            self.has_notified = True
            self.log(RunWarning(text=f"Waiting for {what}. Press Ctrl-C twice to end them."))
        return False


def report_late_output(run: BaseRun, run_folder: Path, log: Log) -> None:
    """Report what the scripts of local agents have printed and raised after the run had ended."""
    for name in filter(run.has_final_weights, run.own_agents or ()):
        agent_log = run_folder / f"{name}{LOG_SUFFIX}"
        if name == run.main_agent and not run.failure:
            show_late_output(agent_log, log)
        warn_of_late_errors(agent_log, log)


def show_late_output(agent_log: Path, log: Log) -> None:
    """Show what threads and exit handlers have printed after their agent left the run."""

    def show(message: ScriptOutput) -> None:
        for event in output_events(agent_log.stem, message):
            log(event)

    with suppress(OSError), closing(OutputForwarder(show, "stderr")) as forwarder:
        own = agent_log.read_bytes().rpartition(JOINED_LINE)[2].replace(b"\r\n", b"\n")
        late = own.partition(f"{RETURNED_LINE}\n".encode())[2]
        forwarder.write(late.replace(f"{ENDED_LINE}\n".encode(), b"", 1))


def warn_of_late_errors(agent_log: Path, log: Log) -> None:
    """Warn if an agent's log shows an exception in a thread or an `atexit` handler."""
    with suppress(OSError):
        if LATE_ERROR.search(agent_log.read_bytes().rpartition(JOINED_LINE)[2]):
            text = f"A thread or an exit handler raised an exception. See {agent_log}."
            log(RunWarning(text=text))
