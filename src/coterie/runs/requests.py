"""Asks a run to save or to stop, by an empty file in its folder.

Whoever may write the folder may ask, also from another container or machine.

>>> import tempfile
>>> with tempfile.TemporaryDirectory() as run:
...     send_request(Path(run), "save")
...     take_request(Path(run), "save"), take_request(Path(run), "save")
(True, False)
"""

from __future__ import annotations

from pathlib import Path
from typing import Literal

from coterie.errors import CoterieError

RunRequest = Literal["save", "stop"]
REQUESTS: tuple[RunRequest, ...] = ("save", "stop")


def send_request(run_folder: Path, request: RunRequest) -> None:
    """Ask the run; CoterieError if its folder cannot be written."""
    try:
        (run_folder / f".{request}").touch()
    except OSError as error:
        raise CoterieError(
            f"expected to write a request to {run_folder}, found: {error.strerror or error}; "
            "allow writing there"
        ) from None


def take_request(run_folder: Path, request: RunRequest) -> bool:
    """Whether this was asked since it was last taken."""
    try:
        (run_folder / f".{request}").unlink()
    except OSError:
        return False
    return True


def drop_requests(run_folder: Path) -> None:
    """Forget what an earlier run in this folder was asked too late."""
    for request in REQUESTS:
        take_request(run_folder, request)
