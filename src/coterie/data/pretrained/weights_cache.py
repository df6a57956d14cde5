"""Keeps the tensors that a machine has downloaded or received, each in its own file.

A machine whose shard changes, or that returns after a failure, fetches only what it lacks.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO

from coterie.data.pretrained.model_cache import DISK_REMEDY, LAYERS, cache_folder, mark_used
from coterie.data.pretrained.received_models import has_joined_run
from coterie.data.pretrained.weights_files import TensorInfo, TensorPlace
from coterie.data.pretrained.weights_hub import HubFile
from coterie.errors import JobError
from coterie.machine.atomic_file import atomic_write
from coterie.machine.byte_ranges import LocalFile

REQUEST_BYTES = 32 << 20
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
    def is_present(self) -> bool:
        """Whether the tensor can be read without a network."""
        return self._has_own_file or self._whole_file is not None or not self.info.num_bytes

    @property
    def _has_own_file(self) -> bool:
        return self.path.is_file() and self.path.stat().st_size == self.info.num_bytes

    @property
    def _whole_file(self) -> Path | None:
        return self.origin.cached_path() if self.origin else None

    def fetch(self) -> None:
        """Download the tensor unless it is present, or raise JobError."""
        if self.is_present:
            return
        if self.origin is None:
            raise JobError(
                f"This machine does not have the weight {self.name}, because the model's files or "
                f"the cache {self.path.parent} have changed. Run the command again."
            )
        remote = TensorPlace(self.info, self.origin, self.origin_start)
        with cache_file(self.path) as file:
            file.writelines(remote.blocks(REQUEST_BYTES))

    def read_into(self, start: int, buffer: memoryview) -> None:
        """Fill the buffer with the tensor's bytes from `start` on."""
        self.fetch()
        if (whole := self._whole_file) is not None:
            LocalFile.open(whole).read_into(self.origin_start + start, buffer)
        else:
            LocalFile.open(self.path).read_into(start, buffer)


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
        except (OSError, ValueError, TypeError):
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
