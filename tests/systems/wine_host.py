"""A host of a private network whose commands run under Wine."""

from __future__ import annotations

import shlex
from dataclasses import dataclass
from pathlib import Path

from tests.support.private_network import SOURCES, Command, Host

# Wine's programs need a pipe for their output.
THROUGH_PIPE = 'set -o pipefail; "$@" 2>&1 | cat'


@dataclass
class WineHost(Host):
    """Has its working folder on the drive D, and its settings and workspaces on the drive E."""

    wine_folder: Path = Path()

    @classmethod
    def replacing(cls, host: Host, wine_folder: Path) -> WineHost:
        for letter, folder in {"d": host.disk, "e": host.home}.items():
            drive = wine_folder / "prefix" / "dosdevices" / f"{letter}:"
            drive.unlink(missing_ok=True)
            drive.symlink_to(folder)
        # Wine's server opens all sockets, so it must be in the host's network too.
        host.shell(f"{shlex.quote(str(wine_folder / 'restart'))} >/dev/null 2>&1")
        host.env |= {
            "PYTHONPATH": f"Z:{SOURCES}",
            "XDG_CONFIG_HOME": r"E:\.config",
            "XDG_CACHE_HOME": r"E:\.cache",
        }
        return cls(**vars(host), wine_folder=wine_folder)

    def start(self, *arguments: object) -> Command:
        return self._run_program("coterie.exe", *arguments)

    def python(self, *arguments: object) -> Command:
        return self._run_program("python.exe", *arguments)

    def _run_program(self, name: str, *arguments: object) -> Command:
        program = rf"C:\venv\Scripts\{name}"
        return self.launch(
            "bash", "-c", THROUGH_PIPE, "-", self.wine_folder / "wine", program, *arguments
        )
