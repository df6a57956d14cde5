"""Requests a run to save or to stop, through an empty file in its folder.

Anyone who can write to the folder can send a request, even from another container or machine.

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
    """Send a request to a run. Raise CoterieError if its folder is not writable."""
    try:
        (run_folder / f".{request}").touch()
    except OSError as error:
        raise CoterieError(
            f"Cannot write a request to {run_folder}: {error.strerror or error}. Make the folder "
            "writable."
        ) from None


def take_request(run_folder: Path, request: RunRequest) -> bool:
    """Remove a request, and return whether there was one."""
    try:
        (run_folder / f".{request}").unlink()
    except OSError:
        return False
    return True


def drop_requests(run_folder: Path) -> None:
    """Remove requests that arrived too late for the previous run in this folder."""
    for request in REQUESTS:
        take_request(run_folder, request)
