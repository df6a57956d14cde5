"""Runs a queued command unchanged, and hides the job's secrets in its output."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import psutil

from coterie.config.hidden_secrets import HIDDEN, secret_values
from coterie.errors import EXIT_TERMINATED
from coterie.machine.compute.gpu_health import exit_if_gpu_is_broken
from coterie.machine.console.output_relay import write_all
from coterie.machine.host.lent_agents import follow_lender
from coterie.machine.processes.child_process import shell_exit_code, start_process
from coterie.machine.processes.signals import receive_signals, send_signal
from coterie.workspaces.inside import observe_job

EXIT_NOT_FOUND = 127


def main(exit_file: str, words: Sequence[str]) -> int:
    """Write the exit code to `exit_file` unless the command was interrupted. An agent has none."""
    is_interrupted = threading.Event()

    def interrupt(*_: object) -> None:
        if not is_interrupted.is_set():
            is_interrupted.set()
            for child in psutil.Process().children(recursive=bool(exit_file)):
                send_signal(child.pid, signal.SIGTERM)  # A shell would not pass it on.

    receive_signals()
    follow_lender()
    if exit_file:
        observe_job(is_agent=False)
    program = shutil.which(words[0]) or words[0]
    try:
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        process = start_process([program, *words[1:]], False, (), False, **pipes)
    except OSError as error:
        print(f"Cannot start {words[0]}: {error.strerror}.")
        exit_code = EXIT_NOT_FOUND
    else:
        signal.signal(signal.SIGTERM, interrupt)
        assert process.stdout is not None
        # This also waits for the processes that a shell script has left in the background.
        reader = threading.Thread(target=_copy, args=(process.stdout.fileno(),), daemon=True)
        reader.start()
        exit_code = shell_exit_code(process.wait())
        reader.join(None if exit_file else 1.0)
    if is_interrupted.is_set():
        return EXIT_TERMINATED
    if not exit_file:
        return exit_code
    if exit_code:
        exit_if_gpu_is_broken("The command has failed")
    Path(exit_file).write_text(str(exit_code), "ascii")
    return 0


def _copy(descriptor: int) -> None:
    values = [*map(os.fsencode, secret_values())]
    rest = b""
    while True:
        data = os.read(descriptor, 1 << 16)
        text = rest + data
        for value in values:
            text = text.replace(value, HIDDEN.encode())
        starts = (value[:size] for value in values for size in range(len(value)))
        rest = max(filter(text.endswith, starts), key=len, default=b"") if data else b""
        with suppress(OSError):  # A full disk must not end the command.
            write_all(1, text.removesuffix(rest))
        if not data:
            return


if __name__ == "__main__":
    sys.exit(main(sys.argv[1], sys.argv[2:]))
