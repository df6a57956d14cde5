"""The keys of a federation: one for each guest, so that nobody can pose as several."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from coterie.transport.control.key_files import COORDINATOR_KEY_FILE, guest_key_file, read_key_files
from coterie.transport.control.keys import CoordinatorKeys, JoinKey


def load_or_make_guest_keys(
    folder: Path, names: Sequence[str], given: Path | None = None
) -> tuple[bytes, dict[str, JoinKey]]:
    """The coordinator's secret and each guest's key: `given`, in the folder, or else made."""
    if given is not None:
        pairs = read_key_files(given, names)
        return pairs[0].server_secret, {n: p.join_key for n, p in zip(names, pairs, strict=True)}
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
