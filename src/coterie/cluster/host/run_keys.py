"""Creates the keys of a run, which are kept in its folder until it ends."""

from __future__ import annotations

from pathlib import Path

from coterie.cluster.transport.control.admission import (
    ADMITTED_FILE,
    GUEST_KEY_FILE,
    OWN_KEY_FILE,
    RUN_KEY_FILE,
)
from coterie.cluster.transport.control.key_files import COORDINATOR_KEY_FILE, read_key_files
from coterie.cluster.transport.control.keys import CoordinatorKeys, JoinKey


def load_or_make_keys(
    run_folder: Path, is_new_run: bool, given: Path | None = None
) -> CoordinatorKeys:
    """Return new or `given` keys for a new run, and the existing keys after a restart.

    >>> import tempfile
    >>> with tempfile.TemporaryDirectory() as run:
    ...     keys = load_or_make_keys(Path(run), is_new_run=True)
    ...     load_or_make_keys(Path(run), is_new_run=False) == keys
    True
    """
    join_path = run_folder / RUN_KEY_FILE
    own_path = run_folder / COORDINATOR_KEY_FILE
    if given is not None:
        (keys,) = read_key_files(given)
        keys.join_key.write(join_path)  # the parameter server admits the keys of this folder
        return keys
    if not is_new_run:
        return CoordinatorKeys.read(own_path, JoinKey.read(join_path))
    keys = CoordinatorKeys.make()
    keys.join_key.write(join_path)
    keys.write(own_path)
    return keys


def remove_keys(run_folder: Path) -> None:
    """Remove the keys of a run that has ended, and its list of admitted agents."""
    for name in (RUN_KEY_FILE, OWN_KEY_FILE, COORDINATOR_KEY_FILE, GUEST_KEY_FILE, ADMITTED_FILE):
        (run_folder / name).unlink(missing_ok=True)
