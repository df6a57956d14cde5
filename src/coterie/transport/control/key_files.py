"""Keys that are made before a run, and outlive it: a folder of files, as a Secret is mounted."""

from __future__ import annotations

import secrets
from collections.abc import Sequence
from pathlib import Path

from coterie.errors import JoinError
from coterie.transport.control.admission import RUN_KEY_FILE
from coterie.transport.control.keys import CoordinatorKeys, JoinKey, write_secret

COORDINATOR_KEY_FILE = "coordinator.key"
TOKEN_FILE = "token"  # of a server's clients, and a dashboard's viewers


def guest_key_file(name: str) -> str:
    """The name of the file with a guest's key."""
    return f"{name}.guest.key"


def make_key_files(
    guests: Sequence[str] = (), keys: CoordinatorKeys | None = None
) -> dict[str, str]:
    """The text of each file by its name: for agents or these guests, of a new coordinator or this.

    >>> list(make_key_files()), list(make_key_files(["ann"]))
    (['coordinator.key', 'join.key', 'token'], ['coordinator.key', 'ann.guest.key', 'token'])
    """
    keys = keys or CoordinatorKeys.make()
    return {
        COORDINATOR_KEY_FILE: keys.server_secret.decode(),
        **{name: JoinKey.for_same_server(keys.join_key).text() for name in _join_files(guests)},
        TOKEN_FILE: secrets.token_urlsafe(),
    }


def write_key_files(folder: Path, guests: Sequence[str] = ()) -> list[str]:
    """Write the files that a folder lacks, for their owner only; their names."""
    try:
        folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        present = [*folder.glob(RUN_KEY_FILE), *folder.glob(guest_key_file("*"))]
        files = make_key_files(guests, _read_pair(present[0]) if present else None)
        # A coordinator's key to which no other belongs is of no use.
        unused = () if present else (COORDINATOR_KEY_FILE,)
        missing = [name for name in files if name in unused or not (folder / name).exists()]
        for name in missing:
            write_secret(folder / name, files[name])
    except OSError as error:
        raise JoinError(
            f"expected to write keys to {folder}, found {error.strerror}; name another folder"
        ) from None
    return missing


def read_key_files(folder: Path, guests: Sequence[str] = ()) -> list[CoordinatorKeys]:
    """The coordinator's key with that of its agents, or with that of each guest."""
    pairs = [_read_pair(folder / name) for name in _join_files(guests)]
    if len(set(pairs)) < len(pairs):
        raise JoinError(
            f"expected a key of its own for each guest in {folder}, found a copy; delete it, and "
            "make another with coterie keys"
        )
    return pairs


def _join_files(guests: Sequence[str]) -> list[str]:
    return [*map(guest_key_file, guests)] or [RUN_KEY_FILE]


def _read_pair(path: Path) -> CoordinatorKeys:
    try:
        return CoordinatorKeys.read(path.with_name(COORDINATOR_KEY_FILE), JoinKey.read(path))
    except JoinError as error:  # whose advice is for a run's folder
        found = error.__cause__ or "other contents"
        raise JoinError(
            f"expected {COORDINATOR_KEY_FILE} and its {path.name} in {path.parent}, found {found}; "
            "make them with: coterie keys DIR --job JOB.yaml"
        ) from None
