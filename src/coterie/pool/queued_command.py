"""Records the run of a queued command, which a lent machine executes unchanged."""

from __future__ import annotations

import time

from coterie.cluster.workspaces.host import POLL_S, WorkspaceHost
from coterie.cluster.workspaces.messages import Status
from coterie.config.yaml_io import read_yaml
from coterie.errors import EXIT_FAILED
from coterie.machine.processes.child_process import EXIT_INTERRUPTED, last_log_line
from coterie.machine.processes.signals import call_on_interrupt
from coterie.pool.queue import Entry
from coterie.runs.folder.run_lock import exclusive_use
from coterie.runs.limits import INTERRUPTED
from coterie.runs.log import events
from coterie.runs.log.process_logs import LOG_SUFFIX, LogReader, append_line, trim_logs
from coterie.runs.recorder import RunRecorder
from coterie.tracebacks import split_traceback

LOG = "agent-0"
MAX_TRACEBACK_LINES = 200  # at the end of the output, in which a traceback is looked for
EXIT_MEANINGS = {
    134: ", which means that compiled code has aborted.",
    137: ", which means that it was killed. The system does that when memory runs out, so lower "
    "its memory use, or choose another machine with --on.",
    139: ", which means a segmentation fault in compiled code.",
    143: ", which means that another program has sent it SIGTERM.",
}


class QueuedCommand:
    """Collects a command's output and exit code. For other jobs, `words` is empty."""

    def __init__(self, entry: Entry) -> None:
        submission = entry.submission
        self._folder = submission.run_path
        self._end: tuple[str, int] | None = None  # the machine and the exit code
        self.words: list[str] = []
        if submission.is_command:
            self.words = read_yaml(submission.job, entry.name)["script"]["args"]

    def record(self, machine: str, status: Status) -> None:
        """Take the output and the exit code from a machine's report."""
        if status.output:
            append_line(self._folder, LOG, status.output.encode())
            trim_logs(self._folder)
        if status.phase == "left" and status.exit_code is not None:
            self._end = (machine, status.exit_code)

    def wait(self, host: WorkspaceHost) -> tuple[int, str]:
        """Wait until the command has ended or was interrupted, and return the job's result."""
        with (
            call_on_interrupt(host.dismiss),
            exclusive_use(self._folder),
            RunRecorder(self._folder) as run,
        ):
            run.start(events.Run(agents=1))
            while self._end is None and (host.present() or not host.is_closed):
                time.sleep(POLL_S)
            if self._end is None:
                run.finish(INTERRUPTED)
                return EXIT_INTERRUPTED, ""
            machine, exit_code = self._end
            append_line(self._folder, LOG, b"\n")  # The last line may be unfinished.
            if not exit_code:
                return run.finish(f"the command has ended on {machine}").exit_code, ""
            output = last_log_line(self._folder / f"{LOG}{LOG_SUFFIX}")
            text = f"{describe_failure(exit_code, machine)} {output}".strip()
            lines = LogReader(self._folder, LOG).read_new_lines()[-MAX_TRACEBACK_LINES:]
            run.fail(text, split_traceback("".join(f"\n{line.text}" for line in lines))[1].strip())
            return EXIT_FAILED, text


def describe_failure(exit_code: int, machine: str) -> str:
    """Explain the exit code of a command.

    >>> describe_failure(3, "pi")
    'It has ended with code 3 on pi.'
    >>> describe_failure(139, "pi")
    'It has ended with code 139 on pi, which means a segmentation fault in compiled code.'
    """
    meaning = EXIT_MEANINGS.get(exit_code)
    return f"It has ended with code {exit_code} on {machine}{meaning or '.'}"
