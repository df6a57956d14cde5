"""Stores how a server was started, so that `coterie resume` can start it again."""

from __future__ import annotations

import json
import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from coterie.errors import JobError
from coterie.launch.inference.serve_settings import ServeSettings
from coterie.launch.inference.settings_json import dump_settings, load_settings
from coterie.machine.files.atomic_file import atomic_write
from coterie.migrations.inference import migrate_server_file
from coterie.runs.folder.find_run import SERVER_FILE


def write_restart_file(folder: Path, sources: Sequence[str], settings: ServeSettings) -> None:
    """Write the file into a server's log folder. A full disk does not stop the server."""
    with suppress(OSError), atomic_write(folder / SERVER_FILE) as path:
        inference = dump_settings(sources, settings, ServeSettings)
        path.write_text(json.dumps({"folder": os.getcwd(), "inference": inference}), "ascii")


def read_restart_file(folder: Path) -> tuple[Path, list[str], ServeSettings]:
    """Return a server's working folder, its sources and its settings."""
    path = folder / SERVER_FILE
    try:
        stored = migrate_server_file(json.loads(path.read_bytes()))
        sources, settings = load_settings(stored["inference"], ServeSettings)
        return Path(stored["folder"]), sources, settings
    except (OSError, ValueError, LookupError, TypeError) as error:
        raise JobError(f"Cannot use {path}: {error}. Run `coterie serve` again.") from None
