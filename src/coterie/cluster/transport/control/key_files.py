"""Keys that are created before a run and outlive it, stored as a folder like a mounted Secret."""

from __future__ import annotations

import secrets
from collections.abc import Sequence
from pathlib import Path

from coterie.cluster.transport.control.admission import RUN_KEY_FILE
from coterie.cluster.transport.control.keys import CoordinatorKeys, JoinKey, write_secret
from coterie.errors import JoinError

COORDINATOR_KEY_FILE = "coordinator.key"
TOKEN_FILE = "token"  # for a server's clients and a dashboard's viewers


def guest_key_file(name: str) -> str:
    return f"{name}.guest.key"


def make_key_files(
    guests: Sequence[str] = (), keys: CoordinatorKeys | None = None
) -> dict[str, str]:
    """Return the contents of each key file, for agents or for the given guests.

    The keys belong to the coordinator of `keys`, or to a new one.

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
    """Create the missing key files, readable only by their owner, and return their names."""
    try:
        folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        present = [*folder.glob(RUN_KEY_FILE), *folder.glob(guest_key_file("*"))]
        files = make_key_files(guests, _read_pair(present[0]) if present else None)
        # A coordinator key without a matching join key is useless, so it is replaced.
        unused = () if present else (COORDINATOR_KEY_FILE,)
        missing = [name for name in files if name in unused or not (folder / name).exists()]
        for name in missing:
            write_secret(folder / name, files[name])
    except OSError as error:
        raise JoinError(
            f"Cannot write keys to {folder}: {error.strerror}. Choose another folder."
        ) from None
    return missing


def read_key_files(folder: Path, guests: Sequence[str] = ()) -> list[CoordinatorKeys]:
    """Read the coordinator's key, paired with the agents' key or with each guest's."""
    pairs = [_read_pair(folder / name) for name in _join_files(guests)]
    if len(set(pairs)) < len(pairs):
        raise JoinError(
            f"Two guests in {folder} have the same key. Delete the copy, and create a new key "
            "with coterie keys."
        )
    return pairs


def _join_files(guests: Sequence[str]) -> list[str]:
    return [*map(guest_key_file, guests)] or [RUN_KEY_FILE]


def _read_pair(path: Path) -> CoordinatorKeys:
    try:
        return CoordinatorKeys.read(path.with_name(COORDINATOR_KEY_FILE), JoinKey.read(path))
    except JoinError as error:  # Its advice applies only to a run folder.
        found = error.__cause__ or "the contents are invalid"
        raise JoinError(
            f"Cannot read {COORDINATOR_KEY_FILE} and its {path.name} in {path.parent} ({found}). "
            "Create them with: coterie keys DIR --job JOB.yaml"
        ) from None
