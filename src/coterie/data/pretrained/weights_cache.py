"""Keeps the tensors that a machine has downloaded or received, each in its own file.

A machine whose shard changes, or that returns after a failure, fetches only what it lacks.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO

from coterie.data.pretrained.hub.parallel import in_parallel
from coterie.data.pretrained.model_cache import DISK_REMEDY, LAYERS, cache_folder, mark_used
from coterie.data.pretrained.received_models import has_joined_run
from coterie.data.pretrained.weights_files import TensorInfo
from coterie.data.pretrained.weights_hub import HubFile
from coterie.errors import JobError
from coterie.machine.files.atomic_file import atomic_write
from coterie.machine.files.byte_ranges import LocalFile

REQUEST_BYTES = 256 << 20  # Larger tensors get a request each.
MAX_GAP_BYTES = 1 << 20  # Unwanted bytes of this size cost about as much time as a request.
ABANDONED_AFTER_S = 3600.0


@dataclass(frozen=True)
class CachedTensor:
    """The bytes of one tensor. Reading them downloads the tensor if necessary."""

    name: str
    info: TensorInfo
    path: Path
    origin: HubFile | None  # None if the model is in a folder on another machine
    origin_start: int

    @property
    def span(self) -> range:
        """Its positions in the file on the Hub."""
        return range(self.origin_start, self.origin_start + self.info.num_bytes)

    @property
    def is_present(self) -> bool:
        """Whether the tensor can be read without a network."""
        return self._has_own_file or self._whole_file is not None or not self.info.num_bytes

    @property
    def _has_own_file(self) -> bool:
        return self.path.is_file() and self.path.stat().st_size == self.info.num_bytes

    @property
    def _whole_file(self) -> Path | None:
        return self.origin.cached_path() if self.origin else None

    def read_into(self, start: int, buffer: memoryview) -> None:
        """Fill the buffer with the tensor's bytes from `start` on."""
        fetch_tensors([self])
        if (whole := self._whole_file) is not None:
            LocalFile.open(whole).read_into(self.origin_start + start, buffer)
        else:
            LocalFile.open(self.path).read_into(start, buffer)


def fetch_tensors(
    tensors: Iterable[CachedTensor],
    on_fetched: Callable[[int], None] = lambda num_bytes: None,
) -> None:
    """Download those tensors that are not present, or raise JobError."""
    groups = group_neighbours(each for each in tensors if not each.is_present)
    in_parallel(lambda group: _fetch_group(group, on_fetched), groups)


def group_neighbours(tensors: Iterable[CachedTensor]) -> list[list[CachedTensor]]:
    """Group the tensors that one request can fetch, because the Hub limits their number."""
    groups: list[list[CachedTensor]] = []
    for each in sorted(tensors, key=lambda each: (str(each.origin), each.origin_start)):
        if (
            groups
            and each.origin == groups[-1][0].origin
            and 0 <= each.span.start - groups[-1][-1].span.stop <= MAX_GAP_BYTES
            and each.span.stop - groups[-1][0].span.start <= REQUEST_BYTES
        ):
            groups[-1].append(each)
        else:
            groups.append([each])
    return groups


def _fetch_group(group: Sequence[CachedTensor], on_fetched: Callable[[int], None]) -> None:
    first = group[0]
    if first.origin is None:
        raise JobError(
            f"This machine does not have the weight {first.name}, because the model's files or "
            f"the cache {first.path.parent} have changed. Run the command again."
        )
    position = first.span.start
    chunk = memoryview(b"")
    with closing(first.origin.chunks(range(position, group[-1].span.stop))) as chunks:
        for tensor in group:
            with cache_file(tensor.path) as file:
                while position < tensor.span.stop:
                    chunk = chunk or memoryview(next(chunks))
                    used = chunk[: tensor.span.stop - position]
                    file.write(used[max(0, tensor.span.start - position) :])
                    position += len(used)
                    chunk = chunk[len(used) :]
            on_fetched(tensor.info.num_bytes)
        next(chunks, None)  # The connection is reused only if its response was read to the end.


class WeightsCache:
    """The cache of one version of one model. Several processes may use it at once."""

    def __init__(self, model: str, version: str) -> None:
        if has_joined_run():  # The user's own runs must not load what another machine has sent.
            version = f"received {version}"
        self.folder = cache_folder() / LAYERS / _file_name(version)
        self._model = model

    def path(self, name: str) -> Path:
        """Return the file of a tensor."""
        return self.folder / _file_name(name)

    def read_listing(self) -> dict[str, Any] | None:
        """Return the stored list of the model's tensors, or None."""
        try:
            return dict(json.loads((self.folder / "tensors.json").read_bytes()))
        except OSError, ValueError, TypeError:
            return None

    def write_listing(self, listing: Mapping[str, Any]) -> None:
        """Store the list of the model's tensors, and remove what killed processes left behind."""
        with cache_file(self.folder / "tensors.json") as file:
            file.write(json.dumps(listing).encode())
            mark_used(self.folder, self._model)
        for path in self.folder.glob(".*.partial"):
            with suppress(OSError):
                if (self.folder.stat().st_mtime - path.stat().st_mtime) > ABANDONED_AFTER_S:
                    path.unlink()


@contextmanager
def cache_file(path: Path) -> Iterator[BinaryIO]:
    """Open a file that appears in the cache only when it is complete."""
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        with atomic_write(path, is_durable=True) as partial, partial.open("wb") as file:
            yield file
    except OSError as error:
        raise JobError(
            f"The model's weights cannot be cached in {path.parent}: {error.strerror or error}. "
            f"{DISK_REMEDY}"
        ) from error


def _file_name(text: str) -> str:
    """Hash a name, because it comes from a model's files or from another machine."""
    return hashlib.sha256(text.encode()).hexdigest()[:32]
