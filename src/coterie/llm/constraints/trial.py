"""Compiles a grammar in another process, to learn whether the server can do so safely.

A short schema can make llguidance use unbounded time and memory, or overflow its stack. Neither
can be interrupted in a thread. This file is also the script that the other process runs.
"""

from __future__ import annotations

import runpy
import subprocess
import sys
import threading
from pathlib import Path

MAX_CPU_S = 1
MAX_WAIT_S = 30  # on a machine that is very busy
MAX_MEMORY_BYTES = 1 << 30
STACK_BYTES = 1 << 20  # less than the server's threads have
TOO_COMPLEX = (
    f"the grammar needs more than {MAX_CPU_S} s of CPU time, or too much memory, to compile"
)


def compile_error(grammar: str) -> str:
    """Return why a grammar cannot be compiled, or else ""."""
    import llguidance

    from coterie.machine.limits import file_limit
    from coterie.machine.processes.python_command import isolated_command

    packages = str(Path(llguidance.__file__).parents[1])
    try:
        done = subprocess.run(
            isolated_command(__file__, packages, file_limit.__file__),
            input=grammar.encode(),
            capture_output=True,
            timeout=MAX_WAIT_S,
            check=False,
        )
    except subprocess.TimeoutExpired:
        return TOO_COMPLEX
    if done.returncode == 1:  # Python itself has failed, which is not the grammar's fault.
        raise RuntimeError(f"llguidance cannot start: {done.stderr.decode()[-300:]}")
    return TOO_COMPLEX if done.returncode else done.stdout.decode()


def _main() -> None:
    sys.path.append(sys.argv[1])
    from llguidance import LLMatcher

    # Importing the whole package would take longer than compiling a grammar.
    runpy.run_path(sys.argv[2])["limit_process"](MAX_CPU_S, MAX_MEMORY_BYTES)
    grammar = sys.stdin.buffer.read().decode()
    errors = []
    threading.stack_size(STACK_BYTES)
    thread = threading.Thread(target=lambda: errors.append(LLMatcher.validate_grammar(grammar)))
    thread.start()
    thread.join()
    sys.stdout.buffer.write((errors[0] if errors else TOO_COMPLEX).encode())


if __name__ == "__main__":
    _main()
