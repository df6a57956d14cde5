"""Keeps the converted folder of a GGUF file in the cache of models."""

from __future__ import annotations

import functools
import hashlib
import json
import shutil
import sys
from collections.abc import Iterable, Sequence
from pathlib import Path

from coterie.config.installed import require_package
from coterie.data.pretrained.gguf_files import find_parts, model_name
from coterie.data.pretrained.model_cache import (
    DISK_REMEDY,
    NAME_FILE,
    mark_used,
    transfer_lock,
    writable_models_folder,
)
from coterie.errors import JobError, format_size
from coterie.machine.files.atomic_file import atomic_write
from coterie.runs.log.event_log import WARNING_PREFIX

CONVERSION_VERSION = 2  # Increase it when the same file would give another folder.
WARNINGS_FILE = ".warnings"
CONTENTS_FILE = ".contents"  # It is written last, and so marks a complete folder.


def converted_folder(source: str | Path) -> Path:
    """Return the model folder for a GGUF file, which is converted when it is first used."""
    for package in ("gguf", "transformers"):
        require_package(package, f"the model {source}", "llm")
    paths = find_parts(source)
    folder = writable_models_folder() / _fingerprint(paths)
    try:
        with transfer_lock(folder):
            if not _is_intact(folder):
                _convert(str(source), paths, folder)
            mark_used(folder, model_name(source))
            for warning in (folder / WARNINGS_FILE).read_text("utf-8").splitlines():
                _warn_once(f"{source} {warning}")
    except OSError as error:
        raise JobError(
            f"{source} cannot be converted in {folder.parent} ({error.strerror}). {DISK_REMEDY}"
        ) from error
    return folder


def _fingerprint(paths: Sequence[Path]) -> str:
    facts = [(str(p.resolve()), (s := p.stat()).st_ino, s.st_size, s.st_mtime_ns) for p in paths]
    return hashlib.sha256(json.dumps([CONVERSION_VERSION, facts]).encode()).hexdigest()[:32]


def _is_intact(folder: Path) -> bool:
    """Check that no file was removed or changed since the conversion, without reading weights."""
    try:
        recorded: dict[str, list[int]] = json.loads((folder / CONTENTS_FILE).read_bytes())
        return _stamps(folder, recorded) == recorded
    except OSError, ValueError:
        return False


def _stamps(folder: Path, names: Iterable[str]) -> dict[str, list[int]]:
    return {name: [(s := (folder / name).stat()).st_size, s.st_mtime_ns] for name in names}


def _convert(source: str, paths: Sequence[Path], folder: Path) -> None:
    from coterie.llm.gguf.convert import Conversion

    conversion = Conversion.plan(source, paths)
    size = format_size(conversion.num_bytes, "MB")
    print(f"Converting {source} once, into {size} in the cache.", file=sys.stderr, flush=True)
    try:
        shutil.rmtree(folder, ignore_errors=True)
        mark_used(folder, model_name(source))
        conversion.write(folder)
        (folder / WARNINGS_FILE).write_text("\n".join(conversion.warnings()), "utf-8")
        files = [each for each in folder.rglob("*") if each.is_file() and each.name != NAME_FILE]
        stamps = _stamps(folder, (str(each.relative_to(folder)) for each in files))
        with atomic_write(folder / CONTENTS_FILE) as draft:
            draft.write_text(json.dumps(stamps), "utf-8")
    except BaseException:
        shutil.rmtree(folder, ignore_errors=True)
        raise


@functools.cache
def _warn_once(text: str) -> None:
    print(f"{WARNING_PREFIX}{text}", file=sys.stderr, flush=True)
