"""The keys of a federation: one for each guest, so that nobody can pose as several."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from coterie.engines.run_keys import COORDINATOR_KEY_FILE
from coterie.transport.control.keys import CoordinatorKeys, JoinKey


def guest_key_file(name: str) -> str:
    """The name of a guest's key in the run folder."""
    return f"{name}.guest.key"


def load_or_make_guest_keys(folder: Path, names: Sequence[str]) -> tuple[bytes, dict[str, JoinKey]]:
    """The coordinator's secret and each guest's key; those that the folder lacks are made."""
    own_path, paths = folder / COORDINATOR_KEY_FILE, {n: folder / guest_key_file(n) for n in names}
    keys = {
        n: JoinKey.read(path) for n, path in paths.items() if path.exists() and own_path.exists()
    }
    if keys:
        own = CoordinatorKeys.read(own_path, next(iter(keys.values())))
    else:
        own = CoordinatorKeys.make()
        own.write(own_path)
    for name in paths.keys() - keys.keys():
        keys[name] = JoinKey.for_same_server(own.join_key)
        keys[name].write(paths[name])
    return own.server_secret, keys
