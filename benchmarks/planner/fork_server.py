"""Starts agents by forking a process that has already imported torch.

The import takes longer than many runs of the benchmark. Each JSON line on stdin, such as
{"argv": [...], "log": PATH}, starts one `coterie` command, and its pid is printed.
"""

from __future__ import annotations

import json
import os
import signal
import sys
from collections.abc import Sequence
from typing import NoReturn

import torch

import coterie.launch.processes.agent_process
import coterie.machine.limits.throttle  # noqa: F401
from coterie import cli


def live(argv: Sequence[str], log: str) -> NoReturn:
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    os.setsid()
    with open(log, "w") as words, open(os.devnull) as nothing:
        os.dup2(nothing.fileno(), 0)
        os.dup2(words.fileno(), 1)
        os.dup2(words.fileno(), 2)
    sys.argv = ["coterie", *argv]
    code = 1
    try:
        cli.main()
        code = 0
    except SystemExit as end:
        code = int(end.code or 0)
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(code)


def main() -> None:
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # reap children automatically
    torch.optim.Adam([torch.zeros(1)])  # trigger the optimizer's lazy imports
    print("ready", flush=True)
    for line in sys.stdin:
        asked = json.loads(line)
        pid = os.fork()
        if pid == 0:
            live(asked["argv"], asked["log"])
        print(pid, flush=True)


if __name__ == "__main__":
    main()
