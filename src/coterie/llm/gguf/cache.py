"""Keeps the converted folder of a GGUF file in the cache of models."""

from __future__ import annotations

import functools
import hashlib
import json
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path

from coterie.config.installed import require_package
from coterie.data.pretrained.gguf_files import find_parts, model_name
from coterie.data.pretrained.model_cache import (
    DISK_REMEDY,
    mark_used,
    transfer_lock,
    writable_models_folder,
)
from coterie.errors import JobError, format_size
from coterie.machine.atomic_file import atomic_write
from coterie.runs.log.event_log import WARNING_PREFIX

CONVERSION_VERSION = 1  # Increase it when the same file would give another folder.
WARNINGS_FILE = ".warnings"  # It is written last, and so marks a complete folder.


def converted_folder(source: str | Path) -> Path:
    """Return the model folder for a GGUF file, which is converted when it is first used."""
    for package in ("gguf", "transformers"):
        require_package(package, f"the model {source}", "llm")
    paths = find_parts(source)
    folder = writable_models_folder() / _fingerprint(paths)
    try:
        with transfer_lock(folder):
            if not (folder / WARNINGS_FILE).is_file():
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


def _convert(source: str, paths: Sequence[Path], folder: Path) -> None:
    from coterie.llm.gguf.convert import Conversion

    conversion = Conversion.plan(source, paths)
    size = format_size(conversion.num_bytes, "MB")
    print(f"Converting {source} once, into {size} in the cache.", file=sys.stderr, flush=True)
    try:
        mark_used(folder, model_name(source))
        conversion.write(folder)
        with atomic_write(folder / WARNINGS_FILE) as draft:
            draft.write_text("\n".join(conversion.warnings()), "utf-8")
    except BaseException:
        shutil.rmtree(folder, ignore_errors=True)
        raise


@functools.cache
def _warn_once(text: str) -> None:
    print(f"{WARNING_PREFIX}{text}", file=sys.stderr, flush=True)
