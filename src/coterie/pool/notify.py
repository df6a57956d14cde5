"""Runs the user's command once for each end of a job.

A process of its own takes each end from the queue and runs the command. It outlives the pool, so
killing the pool at any moment neither loses nor repeats a notification.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from coterie.config.hidden_secrets import hide_secrets
from coterie.errors import CoterieError
from coterie.machine.processes.child_process import kill_group, last_log_line, start_process
from coterie.machine.processes.python_command import module_command
from coterie.pool.queue import Queue, Submission
from coterie.runs.log.event_text import printable

POLL_S = 1.0
TIMEOUT_S = 60.0
MAX_PROCESSES = 8
MAX_REASON_CHARS = 2000
# The replacements are ASCII, because Windows may convert similar characters back to the originals.
CMD_REPLACEMENTS = str.maketrans('"&|<>()^!', "'+/[][] .") | {ord("%"): " percent"}


@contextmanager
def notifying(queue: Queue, command: str) -> Iterator[None]:
    """Notify of ends until the block ends. Without a command, they are discarded."""
    is_over = threading.Event()

    def watch() -> None:
        running: dict[int, subprocess.Popen[bytes]] = {}
        while not is_over.wait(POLL_S):
            running = {end: each for end, each in running.items() if each.poll() is None}
            with suppress(CoterieError, OSError), queue.connect() as connection:
                for (end,) in connection.execute("SELECT id FROM ends ORDER BY id").fetchall():
                    if not command:
                        connection.execute("DELETE FROM ends WHERE id = ?", [end])
                    elif end not in running and len(running) < MAX_PROCESSES:
                        words = module_command(__name__, str(queue.folder), str(end))
                        running[end] = start_process(
                            [*words, command], True, stdin=subprocess.DEVNULL
                        )

    threading.Thread(target=watch, name="notify", daemon=True).start()
    try:
        yield
    finally:
        is_over.set()


def notify(queue: Queue, end_id: int, command: str) -> str:
    """Send the notification for a job's end unless it was sent already, and return any warning."""
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        with queue.connect() as connection:
            end = connection.execute("SELECT * FROM ends WHERE id = ?", [end_id]).fetchone()
            if not connection.execute("DELETE FROM ends WHERE id = ?", [end_id]).rowcount:
                return ""
        submission = Submission.model_validate_json(end["submission"])
        name = submission.run_path.name
        values = {
            "COTERIE_JOB_ID": str(end["job"]),
            "COTERIE_JOB_NAME": name,
            "COTERIE_JOB_STATE": end["state"],
            "COTERIE_JOB_REASON": printable(hide_secrets(end["reason"]))[:MAX_REASON_CHARS],
            "COTERIE_JOB_FOLDER": str(submission.run_path),
            "COTERIE_JOB_SWEEP": submission.sweep,
        }
        if sys.platform == "win32":
            command, values = escape_for_cmd(command, values)
        variables = os.environ | values
        with (path := Path(folder, "output")).open("wb") as log:
            shell = start_process(command, True, shell=True, env=variables, stdout=log, stderr=log)
        try:
            if not (exit_code := shell.wait(TIMEOUT_S)):
                return ""
            problem = f"has ended with code {exit_code}"
        except subprocess.TimeoutExpired:
            kill_group(shell)
            shell.wait()
            problem = f"was killed after {TIMEOUT_S:g} seconds"
        return printable(f"warning: The notification for {name} {problem}. {last_log_line(path)}")


def escape_for_cmd(command: str, values: dict[str, str]) -> tuple[str, dict[str, str]]:
    """Return a command and its variables, changed so that no value starts a command in cmd.exe.

    cmd.exe inserts `%NAME%` before it parses a line, and parses it again in a pipe or a batch
    file. No escape survives all of that, so the reason loses its special characters. Names and
    paths must stay exact. They cannot contain quotes, so they are quoted where they need it.

    >>> values = {"COTERIE_JOB_NAME": "R&D", "COTERIE_JOB_REASON": '"a" & b'}
    >>> escape_for_cmd("echo %COTERIE_JOB_NAME%", values)
    ('echo "%COTERIE_JOB_NAME%"', {'COTERIE_JOB_NAME': 'R&D', 'COTERIE_JOB_REASON': "'a' + b"})
    """
    reason = values["COTERIE_JOB_REASON"].translate(CMD_REPLACEMENTS)[:MAX_REASON_CHARS]
    values = values | {"COTERIE_JOB_REASON": reason}

    def quote(reference: re.Match[str]) -> str:
        is_quoted = command.count('"', 0, reference.start()) % 2 == 1
        if is_quoted or "&" not in values.get(reference[1].upper(), ""):
            return reference[0]
        return f'"{reference[0]}"'

    return re.sub(r"%(\w+)(:[^%]*)?%", quote, command, flags=re.IGNORECASE), values


if __name__ == "__main__":
    with suppress(CoterieError):  # The end stays in the queue, and the pool tries again.
        sys.exit(notify(Queue(Path(sys.argv[1])), int(sys.argv[2]), sys.argv[3]) or 0)
