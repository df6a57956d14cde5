"""A checkpoint's meta.json, which has the size and SHA-256 of every file and a hash of itself."""

from __future__ import annotations

import hashlib
import json
import re
import stat
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from io import BufferedReader
from pathlib import Path
from typing import Any

from pydantic import BaseModel, ConfigDict, ValidationError

from coterie.errors import CheckpointError
from coterie.machine.files.file_names import stays_in_folder
from coterie.migrations.jobs import migrate_meta
from coterie.runs.checkpoints.file_data import FileData, blocks_of

type JSON = bool | int | float | str | Sequence[JSON] | Mapping[str, JSON] | None

META_FILE = "meta.json"
_FORMAT = "coterie checkpoint 1"
_SHARDED_FORMAT = "coterie checkpoint 2"  # only for split models
_SHARD_FILE = re.compile(r"shards/model-\d+\.safetensors")
_HASH_FIELD = b',\n  "sha256": "'  # starts the last line: the hash of everything before it


class FileEntry(BaseModel):
    """The size and hash of one file."""

    model_config = ConfigDict(strict=True)
    bytes: int
    sha256: str


class _Manifest(BaseModel):
    model_config = ConfigDict(strict=True)
    format: str
    step: int
    meta: dict[str, Any]
    files: dict[str, FileEntry]


def digest(data: FileData) -> str:
    """Return the SHA-256 of some bytes as 64 hexadecimal digits.

    >>> digest(b"")[:16]
    'e3b0c44298fc1c14'
    """
    sha256 = hashlib.sha256()
    for block in blocks_of(data):
        sha256.update(block)
    return sha256.hexdigest()


def shard_file(number: int) -> str:
    """Return the name of the file with one shard's weights."""
    return f"shards/model-{number}.safetensors"


def shard_files(names: Iterable[str]) -> list[str]:
    """Return those of a checkpoint's files that hold the weights of shards.

    >>> shard_files(["model.safetensors", shard_file(0)])
    ['shards/model-0.safetensors']
    """
    return sorted(filter(_SHARD_FILE.fullmatch, names))


def encode_meta(step: int, files: Mapping[str, FileEntry], meta: Mapping[str, JSON]) -> bytes:
    """Return the content of meta.json. Raise CheckpointError for unsafe file names."""
    for name in files:
        _check_name(name)
    manifest = {name: entry.model_dump() for name, entry in files.items()}
    version = _SHARDED_FORMAT if shard_files(files) else _FORMAT
    document = {"format": version, "step": step, "meta": dict(meta), "files": manifest}
    try:
        head = json.dumps(document, indent=2).removesuffix("\n}").encode()
    except (TypeError, ValueError) as error:
        raise CheckpointError(
            f"The meta of step {step} cannot be stored as JSON ({error}). Keep only numbers, "
            "strings, lists and dicts in it, and store bytes in files."
        ) from error
    return head + _hash_line(head)


def read_meta(folder: Path) -> tuple[int, dict[str, JSON], dict[str, FileEntry]]:
    """Return a checkpoint's step, meta and manifest. Raise CheckpointError if it is damaged."""
    with _open(folder / META_FILE) as file:
        data = file.read()
    head, _, _ = data.rpartition(_HASH_FIELD)
    if data != head + _hash_line(head):
        raise CheckpointError(f"{folder / META_FILE} is damaged: it differs from its own SHA-256.")
    manifest = _parse_manifest(data, folder / META_FILE)
    if manifest.format not in (_FORMAT, _SHARDED_FORMAT):
        raise CheckpointError(
            f"{folder / META_FILE} has the format {manifest.format!r:.80} instead of {_FORMAT!r}. "
            "It needs another version of Coterie."
        )
    for name in manifest.files:
        _check_name(name)
    return manifest.step, migrate_meta(manifest.meta), manifest.files


def _parse_manifest(data: bytes, path: Path) -> _Manifest:
    try:
        return _Manifest.model_validate(json.loads(data))
    except ValidationError as error:
        first = error.errors()[0]
        found = f"at {'.'.join(map(str, first['loc']))}: {first['msg']}"
    except (ValueError, RecursionError) as error:
        found = str(error)
    raise CheckpointError(f"{path} is damaged: it is not a valid manifest ({found:.150}).")


def verified_files(folder: Path, manifest: Mapping[str, FileEntry]) -> Iterator[tuple[str, bytes]]:
    """Yield the name and verified bytes of each file. Raise CheckpointError on damage."""
    for name, entry in manifest.items():
        with _open(folder / name, entry.bytes) as file:
            data = file.read()
        _check_digest(folder / name, digest(data), entry)
        yield name, data


def verify_files(folder: Path, manifest: Mapping[str, FileEntry]) -> None:
    """Raise CheckpointError if a file is damaged. No file is loaded into memory."""
    for name, entry in manifest.items():
        with _open(folder / name, entry.bytes) as file:
            _check_digest(folder / name, hashlib.file_digest(file, "sha256").hexdigest(), entry)


def _check_digest(path: Path, found: str, entry: FileEntry) -> None:
    if found != entry.sha256:
        raise CheckpointError(f"{path} is damaged: it differs from its SHA-256.")


def _hash_line(head: bytes) -> bytes:
    return _HASH_FIELD + f'{digest(head)}"\n}}\n'.encode()


@contextmanager
def _open(path: Path, num_bytes: int | None = None) -> Iterator[BufferedReader]:
    """Open a regular file, and check its size. Devices and pipes are refused."""
    try:
        status = path.stat()
        if not stat.S_ISREG(status.st_mode):
            raise CheckpointError(f"{path} cannot be read: it is not a regular file.")
        if num_bytes is not None and status.st_size != num_bytes:
            raise CheckpointError(
                f"{path} is damaged: it has {status.st_size:,} bytes instead of {num_bytes:,}."
            )
        with path.open("rb") as file:
            yield file
    except OSError as error:
        raise CheckpointError(f"{path} cannot be read: {error.strerror}.") from error


def _check_name(name: str) -> None:
    """Refuse a name outside the checkpoint's folder, because agents choose these names."""
    is_plain = name.isprintable() and "\\" not in name
    if not (stays_in_folder(name) and is_plain and name != META_FILE):
        raise CheckpointError(
            f"{name!r} is not a valid name for a file inside the checkpoint. Use a relative name "
            "such as state/laptop.safetensors."
        )
