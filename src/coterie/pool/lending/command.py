"""Runs a queued command unchanged, waits for all its processes, and hides its secrets."""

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

from coterie.cluster.workspaces.inside import observe_job
from coterie.config.hidden_secrets import HIDDEN, secret_values
from coterie.errors import EXIT_TERMINATED
from coterie.machine.compute.gpu_health import exit_if_gpu_is_broken
from coterie.machine.console.output_relay import write_all
from coterie.machine.host.lent_agents import Family, current_loan, follow_lender
from coterie.machine.processes.child_process import shell_exit_code, start_process
from coterie.machine.processes.signals import receive_signals
from coterie.pool.lending.background import AWAITED_VARIABLE, Background

EXIT_NOT_FOUND = 127


def main(exit_file: str, words: Sequence[str]) -> int:
    """Write the exit code to `exit_file` unless the command was interrupted. An agent has none."""
    receive_signals()
    follow_lender()
    awaited_file = os.environ.pop(AWAITED_VARIABLE, "")
    family = Family(os.getpid(), current_loan())
    background = Background(family, family.members(), awaited_file)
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
        # An agent stops its own children, once it has saved.
        select = None if exit_file else psutil.Process().children
        signal.signal(signal.SIGTERM, lambda *_: background.interrupt(select))
        assert process.stdout is not None
        reader = threading.Thread(target=_copy, args=(process.stdout.fileno(),), daemon=True)
        reader.start()
        exit_code = shell_exit_code(process.wait())
        if exit_file or (awaited_file and not (exit_code or background.is_interrupted.is_set())):
            select = None
            background.wait()
        reader.join(None if exit_file else 1.0)
    if background.is_interrupted.is_set():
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
