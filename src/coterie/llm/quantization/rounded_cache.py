"""Keeps rounded weights on disk. The cache only saves time, so none of its failures is an error.

Each parameter has a file of its own. Whole models and all their splits therefore share the cache,
an interrupted conversion continues, and dropping a weight ends its mapping.
"""

from __future__ import annotations

import errno
import hashlib
import json
import shutil
import sys
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from torch import Tensor

from coterie.data.pretrained.model_cache import (
    DISK_REMEDY,
    NAME_FILE,
    ROUNDED,
    cache_folder,
    mark_used,
    transfer_lock,
    trim_cache,
)
from coterie.data.pretrained.weights import ModelSource
from coterie.data.pretrained.weights_files import TensorFiles, TensorInfo, bytes_of, file_header
from coterie.errors import CheckpointError
from coterie.llm.quantization.integer_matrix import IntegerMatrix
from coterie.llm.quantization.integer_rounding import ROUNDING_VERSION
from coterie.llm.quantization.rounding_plan import Rounding
from coterie.machine.files.atomic_file import atomic_write
from coterie.machine.files.mapped_files import map_file
from coterie.runs.log.event_log import WARNING_PREFIX

MAX_OTHER_BYTES = 64_000_000_000  # of other models, which also get at most half of the free space
MIN_FREE_BYTES = 500_000_000  # are left on the disk for logs and checkpoints
MAX_WAIT_S = 60.0  # After this, a process rounds a weight itself, in case the other one hangs.

Matrices = Sequence[IntegerMatrix]


class RoundedCache:
    """One version of a model in 8 or 4 bits. Several processes may use it at once."""

    def __init__(self, source: ModelSource, bits: int) -> None:
        identity = [source.cache.folder.name, dict(source.config), source.model_version]
        self._folder = cache_folder() / ROUNDED / _hashed([*identity, bits, ROUNDING_VERSION])
        self._model = _short_name(source.name)
        self._bits = bits
        self._has_begun = False
        self._is_writable = True
        with suppress(OSError):
            if self._folder.is_dir():
                self._mark_used()

    def matrices(self, name: str, rounding: Rounding, compute: Callable[[], Matrices]) -> Matrices:
        """Return a parameter's matrices, mapped from its file. Without a valid one, `compute`."""
        path = self._folder / f"{_hashed([name, rounding])}.safetensors"
        if found := _load(path, rounding.bits):
            return found
        self._begin()
        with _locked(path):
            if found := _load(path, rounding.bits):
                return found
            computed = compute()
            self._store(path, computed)
        return _load(path, rounding.bits) or computed

    def remove(self) -> None:
        """Delete these weights from the cache."""
        shutil.rmtree(self._folder, ignore_errors=True)

    def _begin(self) -> None:
        if self._has_begun:
            return
        self._has_begun = True
        _say(f"Converting {self._model} to {self._bits} bits. Later starts reuse the result.")
        with suppress(OSError, NotImplementedError):
            if not self._folder.is_dir():
                free_bytes = shutil.disk_usage(self._folder.parent).free
                trim_cache(ROUNDED, min(MAX_OTHER_BYTES, free_bytes // 2))

    def _store(self, path: Path, matrices: Matrices) -> None:
        if not self._is_writable:
            return
        try:
            self._mark_used()
            _write(path, matrices)
        except OSError as error:
            self._is_writable = False
            _say(
                f"{WARNING_PREFIX}The converted weights cannot be cached in {self._folder.parent} "
                f"({error.strerror or error}), so the next start converts them again. {DISK_REMEDY}"
            )

    def _mark_used(self) -> None:
        mark_used(self._folder, f"{self._bits}-bit/{self._model}")


@contextmanager
def _locked(path: Path) -> Iterator[None]:
    """Let one of the replicas on a machine round a weight, while the others wait for it."""
    with ExitStack() as stack:
        with suppress(OSError, NotImplementedError):  # Some network file systems have no locks.
            path.parent.mkdir(parents=True, exist_ok=True)
            stack.enter_context(transfer_lock(path).acquire(timeout=MAX_WAIT_S))
            for abandoned in path.parent.glob(f".{path.name}.*.partial"):
                abandoned.unlink()
        yield


def _write(path: Path, matrices: Matrices) -> None:
    if shutil.disk_usage(path.parent).free < MIN_FREE_BYTES + sum(m.nbytes for m in matrices):
        raise OSError(errno.ENOSPC, "the disk is nearly full")
    tensors = {
        f"{number}.{field}": values
        for number, matrix in enumerate(matrices)
        for field, values in matrix.tensors.items()
    }
    index = {name: TensorInfo(each.dtype, tuple(each.shape)) for name, each in tensors.items()}
    checksum = _checksum(path, index, lambda name: [bytes_of(tensors[name])])
    header, names = file_header(index, {"checksum": checksum})
    with atomic_write(path, is_secret=True) as partial, partial.open("wb") as file:
        file.writelines([header, *(bytes_of(tensors[name]) for name in names)])


def _load(path: Path, bits: int) -> Matrices:
    """Map a file's matrices, or return none if it is missing or damaged."""
    fields: dict[int, dict[str, Tensor]] = {}
    try:
        file = TensorFiles.open([path])
        # The check reads the file, because reading the mapping would make all of it resident.
        checksum = _checksum(path, file.index, lambda name: file.places[name].blocks())
        if file.metadata.get("checksum") != checksum:
            return []
        content = map_file(path, path.stat().st_size)
        for name, (info, _, start) in file.places.items():
            number, _, field = name.partition(".")
            values = content[start : start + info.num_bytes].view(info.dtype).view(info.shape)
            fields.setdefault(int(number), {})[field] = values
    except OSError, CheckpointError, RuntimeError:
        return []
    return [IntegerMatrix(bits, **fields[number]) for number in sorted(fields)]


def _checksum(
    path: Path, index: Mapping[str, TensorInfo], read: Callable[[str], Iterable[memoryview]]
) -> str:
    header, names = file_header(index, {"model": path.parent.name, "weight": path.name})
    checksum = zlib.crc32(header)
    for block in (block for name in names for block in read(name)):
        checksum = zlib.crc32(block, checksum)
    return f"{checksum:08x}"


def _hashed(facts: object) -> str:
    return hashlib.sha256(json.dumps(facts, sort_keys=True, default=str).encode()).hexdigest()[:32]


def _short_name(name: str) -> str:
    """Return a model's name in the cache, or else the last part of its folder or Hub ID.

    >>> _short_name("/hub/models--owner--tiny/snapshots/0a1b"), _short_name("owner/tiny")
    ('tiny', 'tiny')
    """
    path = Path(name)
    with suppress(OSError, ValueError):  # The folders in the cache are named by hashes.
        return (path / NAME_FILE).read_text("utf-8").rpartition("/")[2]
    short = path.parents[1].name.split("--")[-1] if path.parent.name == "snapshots" else path.name
    return short.encode(errors="replace").decode()


def _say(text: str) -> None:
    print(text, file=sys.stderr, flush=True)
