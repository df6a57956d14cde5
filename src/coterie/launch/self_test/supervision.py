"""Runs checks in a child process, and turns a crash or a hang into the result of a check."""

from __future__ import annotations

import json
import os
import tempfile
import time
from collections.abc import Generator, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from coterie.machine.processes.child_process import (
    describe_exit,
    kill_with_descendants,
    start_process,
)
from coterie.machine.processes.python_command import module_command

COMMAND = module_command("coterie.launch.self_test.checks")
MAX_CHECK_S = 1800.0  # Waiting for a GPU that hangs uses the CPU, so silence cannot be measured.
POLL_S = 0.1


def run_in_child(
    names: Sequence[str], variables: Mapping[str, str], pretrained: Path | None
) -> Generator[dict[str, Any]]:
    """Yield the results of the first checks, as far as one process gets. There is at least one."""
    with ExitStack() as stack:
        folder = tempfile.TemporaryDirectory(prefix="coterie-", ignore_cleanup_errors=True)
        results = Path(stack.enter_context(folder), "results.jsonl")
        results.touch()
        log = results.with_name("output.log")
        with log.open("ab") as output:
            command = [*COMMAND, str(results), str(pretrained or ""), *names]
            options = {"env": {**os.environ, **variables}, "stdout": output, "stderr": output}
            child = start_process(command, True, (), True, **options)
        stack.callback(kill_with_descendants, child)
        for number, name in enumerate(names):
            deadline_s = time.monotonic() + MAX_CHECK_S
            while True:
                exit_code = child.poll()
                lines = results.read_text("ascii").split("\n")[number:-1]
                if lines or exit_code is not None or time.monotonic() > deadline_s:
                    break
                time.sleep(POLL_S)
            if not lines:
                if exit_code != 0 or number == 0:  # Otherwise, it has asked for a new process.
                    yield {"name": name, "passed": False, **_describe_end(exit_code, log)}
                return
            yield json.loads(lines[0])


def _describe_end(exit_code: int | None, log: Path) -> dict[str, str]:
    output = log.read_text("utf-8", "replace").partition("\nExtension modules:")[0]
    if exit_code is None:
        return {"detail": f"no result after {MAX_CHECK_S:.0f} s", "traceback": output}
    return {"detail": f"the process has crashed ({describe_exit(exit_code)})", "traceback": output}
