"""Keeps tokenized data on disk. The cache only saves time, so none of its failures is an error."""

from __future__ import annotations

import hashlib
import json
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from importlib import metadata
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from coterie.data.files.data_file import DataFile, stored_files
from coterie.data.pretrained.model_cache import (
    TOKENS,
    cache_folder,
    mark_used,
    transfer_lock,
    trim_cache,
)
from coterie.debug_log import log_fallback
from coterie.llm.chat.chat_template import PLAIN_TEMPLATE
from coterie.machine.files.atomic_file import atomic_write

MAX_CACHE_BYTES = 4_000_000_000
MAX_WAIT_S = 120.0  # After this, a process does the work itself, in case the other one hangs.
FILE_NAME = "tokens.npz"
# Unlike a version number, the source also changes in an editable installation.
SOURCES = (
    "llm/chat/*.py",
    "llm/training_data/*.py",
    "data/**/*.py",
    "config/chat_options.py",
    "config/*_encoding*.py",
)

Arrays = dict[str, NDArray[Any]]


def cached_arrays(
    files: Sequence[DataFile],
    tokenizer: Any,
    settings: object,
    compute: Callable[[], Arrays],
    is_current: Callable[[Arrays], bool] = lambda arrays: True,
) -> Arrays:
    """Return what `compute` has returned for the same files, tokenizer and settings, or call it."""
    paths = [file.path for file in stored_files(files)]
    parts = [(file.part, file.encoding, *file.partition) for file in stored_files(files)]
    if not _is_described_by_state(tokenizer) or (contents := _contents(paths)) is None:
        return compute()
    described = json.dumps([contents, parts, settings, _state(tokenizer), _code()], default=str)
    folder = cache_folder() / TOKENS / hashlib.sha256(described.encode()).hexdigest()
    with _locked(folder):
        if (arrays := _load(folder)) is None or not is_current(arrays):
            arrays = compute()
            if _contents(paths) == contents:  # A file may have been edited in the meantime.
                _store(folder, arrays, f"tokens/{paths[0].name}")
    return arrays


def _is_described_by_state(tokenizer: Any) -> bool:
    """Return False for a tokenizer whose behaviour depends on Python code or on other files."""
    is_built_in = type(tokenizer).__module__.startswith("transformers.")
    return is_built_in and bool(getattr(tokenizer, "is_fast", False))


def _state(tokenizer: Any) -> list[object]:
    tokenizer("")  # The first call resets the stored truncation and padding.
    return [
        type(tokenizer).__name__,
        tokenizer.backend_tokenizer.to_str(),
        sorted(tokenizer.special_tokens_map.items()),
        sorted(tokenizer.all_special_tokens),
        tokenizer.split_special_tokens,
        tokenizer.clean_up_tokenization_spaces,
        tokenizer.chat_template or PLAIN_TEMPLATE,
    ]


def _code() -> list[object]:
    package = Path(__file__).parents[2]
    sources = sorted(path for pattern in SOURCES for path in package.glob(pattern))
    return [_contents(sources), *map(metadata.version, ("transformers", "tokenizers", "jinja2"))]


def _contents(files: Sequence[Path]) -> list[tuple[str, str]] | None:
    """Return each file's name and hash, or None if one cannot be read twice."""
    found = []
    with suppress(OSError):
        for path in filter(Path.is_file, files):
            with path.open("rb") as file:
                found.append((path.name, hashlib.file_digest(file, "sha256").hexdigest()))
    return found if len(found) == len(files) else None


@contextmanager
def _locked(folder: Path) -> Iterator[None]:
    """Let one of the agents on a machine do the work, while the others wait for its result."""
    with ExitStack() as stack:
        with suppress(OSError, NotImplementedError):  # Some network file systems have no locks.
            folder.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            lock = transfer_lock(folder)
            try:
                stack.enter_context(lock.acquire(timeout=5))
            except TimeoutError:
                print("waiting for another process that tokenizes the same data", file=sys.stderr)
                stack.enter_context(lock.acquire(timeout=MAX_WAIT_S))
        yield


def _load(folder: Path) -> Arrays | None:
    try:
        with (folder / FILE_NAME).open("rb") as file:
            arrays = dict(np.load(file, allow_pickle=False))
        if arrays.pop("checksum") != _checksum(folder, arrays):
            return None
    except Exception:  # A damaged archive raises errors of many kinds.
        log_fallback("No cached tokens can be read.")
        return None
    with suppress(OSError):
        (folder / FILE_NAME).touch()
    return arrays


def _store(folder: Path, arrays: Arrays, name: str) -> None:
    if (num_bytes := sum(each.nbytes for each in arrays.values())) > MAX_CACHE_BYTES:
        return
    content: dict[str, Any] = {**arrays, "checksum": _checksum(folder, arrays)}
    with suppress(OSError, UnicodeError, NotImplementedError):
        trim_cache(TOKENS, MAX_CACHE_BYTES - num_bytes)
        mark_used(folder, name)
        for abandoned in folder.glob(".*.partial"):
            abandoned.unlink()
        with (
            atomic_write(folder / FILE_NAME, is_secret=True) as partial,
            partial.open("wb") as file,
        ):
            np.savez(file, **content)


def _checksum(folder: Path, arrays: Arrays) -> str:
    digest = hashlib.sha256(folder.name.encode())
    for name, array in arrays.items():
        digest.update(f"{name} {array.dtype} {array.shape}".encode())
        digest.update(array.data)
    return digest.hexdigest()
