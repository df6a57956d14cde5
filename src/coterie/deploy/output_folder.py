"""Writes generated files, but never over what somebody has written or changed."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from coterie.errors import JobError
from coterie.transport.control.key_files import make_key_files, write_key_files
from coterie.transport.control.keys import write_secret

KEYS_FOLDER, SECRET_FILE, RECORD_FILE = "keys", "secret.yaml", ".written.json"
IGNORED = {".gitignore": f"/{KEYS_FOLDER}/\n/{SECRET_FILE}\n"}

Files = Mapping[str, str]  # texts by path


def write_folder(
    folder: Path, make_files: Callable[[Files], Files], guests: Sequence[str], force: bool
) -> Files:
    """Write keys, unless the folder has them, and the files that are made with them.

    Files of an earlier call that are no longer needed are removed.
    """
    trial_keys = make_key_files(guests)
    names = [*make_files(trial_keys), *IGNORED]  # what is refused leaves nothing behind
    try:
        unchanged = _unchanged_files(folder)
        changed = [name for name in names if (folder / name).exists() and name not in unchanged]
        if changed and not force:
            raise JobError(
                f"expected to replace only generated files in {folder}, found your own or changed "
                f"ones ({', '.join(changed)}); choose another --out, or replace them with --force"
            )
        write_key_files(folder / KEYS_FOLDER, guests)
        keys = {name: (folder / KEYS_FOLDER / name).read_text().strip() for name in trial_keys}
        files = make_files(keys)
        _write(folder, {**files, **IGNORED})
        for name in unchanged.difference(names):
            (folder / name).unlink()
    except OSError as error:
        raise JobError(
            f"expected to write to {folder}, found: {error.strerror}; choose another --out"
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
    except (FileNotFoundError, TypeError, ValueError):
        return set()
    inside = [name for name in record if folder.resolve() in (folder / name).resolve().parents]
    return {n for n in inside if (folder / n).is_file() and _digest(folder / n) == record[n]}


def _digest(path: Path) -> str:
    return hashlib.sha256(path.read_bytes().replace(b"\r\n", b"\n")).hexdigest()[:16]
