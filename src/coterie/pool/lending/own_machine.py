"""The process that lends a pool's own machine. It outlives the pool while it has work."""

from __future__ import annotations

import signal
import sys
import time
from pathlib import Path

from filelock import FileLock, Timeout

from coterie.cluster.transport.pairing.store import PairingStore
from coterie.machine.console.standard_streams import set_up_text_streams
from coterie.machine.processes.signals import receive_signals
from coterie.pool.lending.stay import StayingMachine

LOCK_FILE = "lock"
LOCK_TIMEOUT_S = 1.0  # The pool takes the lock briefly to see whether it is free.


def main(folder: Path) -> None:
    set_up_text_streams()
    receive_signals()
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(0))
    try:
        with FileLock(folder / LOCK_FILE, timeout=LOCK_TIMEOUT_S, mode=0o600):
            StayingMachine(PairingStore(folder), log, own_folder=folder).run()
    except Timeout:
        log("Another process already lends this machine to the pool.")


def log(text: str) -> None:
    try:
        print(time.strftime("%Y-%m-%d %H:%M:%S"), text, flush=True)
    except OSError:  # A full disk must not end the agents.
        return


if __name__ == "__main__":
    main(Path(sys.argv[1]))
