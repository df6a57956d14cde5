"""The process that runs the pool's jobs on a machine that `coterie pool add` has set up.

It outlives a broken tunnel, and ends once it has neither work nor a pool, unless it still has to
run the owner's command for an idle machine.
"""

from __future__ import annotations

import json
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path
from typing import Any

from packaging.specifiers import SpecifierSet

from coterie.cluster.transport.pairing.exchange import Identity
from coterie.cluster.transport.pairing.store import PairingStore, StoredPairing
from coterie.cluster.transport.pairing.tls import PinnedKeys
from coterie.machine.console.standard_streams import set_up_text_streams
from coterie.machine.files.file_locks import lock
from coterie.machine.host.identity import machine_id
from coterie.machine.processes.child_process import start_process
from coterie.pool.lending.own_machine import log
from coterie.pool.lending.stay import StayingMachine

POOL_GONE_S = 60.0


@dataclass
class IdleTimer:
    """Runs a command once in each idle period, and repeats it only if it has failed."""

    idle_s: float
    start: Callable[[], subprocess.Popen[bytes]]
    since_s: float
    _process: subprocess.Popen[bytes] | None = None

    @property
    def has_succeeded(self) -> bool:
        return self._process is not None and self._process.poll() == 0

    def update(self, is_useful: bool, now_s: float) -> None:
        if is_useful:
            self.since_s = now_s
            self._process = None
        elif now_s >= self.since_s + self.idle_s and (not self._process or self._process.poll()):
            self.since_s = now_s
            self._process = self.start()


def prepare(release: Path, settings: dict[str, Any]) -> None:
    """Check a new installation, store its pairing, and print the machine's ID."""
    if not SpecifierSet(settings["torch"]).contains(found := metadata.version("torch"), True):
        sys.exit(
            f"It has PyTorch {found}, but Coterie needs torch{settings['torch']}. Upgrade PyTorch "
            "there, or choose another interpreter with --python."
        )
    (folder := release.with_name("work")).mkdir(exist_ok=True)
    pairing = StoredPairing(
        id=settings["id"],
        peer=Identity(name=settings["owner"]),
        keys=PinnedKeys.derive(bytes.fromhex(settings["secret"]), is_run=False),
        role="owner",
        endpoint=f"127.0.0.1:{settings['port']}",
        folder=str(folder),
        arguments=[
            f"--name={settings['name']}",
            "--accept-code",
            "--all-gpus",
            *settings["arguments"],
        ],
        yield_above=settings["yield_above"],
        pause_when=settings["pause_when"],
    )
    PairingStore(release).add(pairing)
    print(machine_id())


def lend(release: Path, settings: dict[str, Any]) -> None:
    current = release.with_name("current")
    machine = StayingMachine(
        PairingStore(release),
        log,
        folder=release.parent,
        is_replaced=lambda: current.resolve() != release,
    )

    def run_idle_command() -> subprocess.Popen[bytes]:
        log("This machine is idle, so it runs the command of --when-idle.")
        return start_process(settings["when_idle"], shell=True)

    timer = IdleTimer(settings["idle_s"], run_idle_command, time.monotonic())

    def is_needed() -> bool:
        if not current.exists():
            return False
        if settings["when_idle"]:
            is_busy = machine.is_working or machine.is_preparing
            timer.update(is_busy and _has_tunnel(release), time.monotonic())
            if not timer.has_succeeded:
                return True
        return machine.unneeded_s < POOL_GONE_S

    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(0))
    machine.run(is_needed)
    log("The machine is no longer lent.")


def _has_tunnel(release: Path) -> bool:
    with release.with_name("session.lock").open("rb") as file:
        return not lock(file.fileno(), is_shared=True)


if __name__ == "__main__":
    set_up_text_streams()
    prefix = Path(sys.prefix).resolve()
    action = prepare if sys.argv[1] == "prepare" else lend
    action(prefix, json.loads((prefix / "settings.json").read_bytes()))
