"""Writes generated files without overwriting any that the user has written or changed."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from coterie.cluster.transport.control.key_files import make_key_files, write_key_files
from coterie.cluster.transport.control.keys import write_secret
from coterie.errors import JobError

KEYS_FOLDER = "keys"
SECRET_FILE = "secret.yaml"
RESULTS_FOLDER = "results"
RECORD_FILE = ".written.json"
IGNORED = {".gitignore": f"/{KEYS_FOLDER}/\n/{SECRET_FILE}\n/{RESULTS_FOLDER}/\n"}

Files = Mapping[str, str]  # texts by path


def write_folder(
    folder: Path, make_files: Callable[[Files], Files], guests: Sequence[str], force: bool
) -> Files:
    """Create any missing keys, and write the files that `make_files` generates from them.

    Files of an earlier call that are no longer needed are removed.
    """
    trial_keys = make_key_files(guests)
    # A dry run, so that an error leaves no files behind.
    names = [*make_files(trial_keys), *IGNORED]
    try:
        unchanged = _unchanged_files(folder)
        changed = [name for name in names if (folder / name).exists() and name not in unchanged]
        if changed and not force:
            raise JobError(
                f"{folder} has files that you wrote or changed ({', '.join(changed)}). Choose "
                "another --out, or replace them with --force."
            )
        write_key_files(folder / KEYS_FOLDER, guests)
        keys = {name: (folder / KEYS_FOLDER / name).read_text().strip() for name in trial_keys}
        files = make_files(keys)
        _write(folder, {**files, **IGNORED})
        for name in unchanged.difference(names):
            (folder / name).unlink()
    except OSError as error:
        raise JobError(
            f"Cannot write to {folder}: {error.strerror}. Choose another --out."
        ) from None
    return files


def _write(folder: Path, files: Files) -> None:
    for name, text in files.items():
        (folder / name).parent.mkdir(exist_ok=True)
        if name == SECRET_FILE:
            write_secret(folder / name, text.removesuffix("\n"))
        else:
            (folder / name).write_bytes(text.encode())
    record = {name: _digest(folder / name) for name in files}
    (folder / RECORD_FILE).write_text(json.dumps(record, indent=1) + "\n")


def _unchanged_files(folder: Path) -> set[str]:
    try:
        record = dict(json.loads((folder / RECORD_FILE).read_bytes()))
    except FileNotFoundError, TypeError, ValueError:
        return set()
    inside = [name for name in record if folder.resolve() in (folder / name).resolve().parents]
    return {n for n in inside if (folder / n).is_file() and _digest(folder / n) == record[n]}


def _digest(path: Path) -> str:
    return hashlib.sha256(path.read_bytes().replace(b"\r\n", b"\n")).hexdigest()[:16]
