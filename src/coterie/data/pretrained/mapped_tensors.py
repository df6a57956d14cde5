"""Maps stored tensors, so that they take no memory once a kernel has packed its own copy."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path

from torch import Tensor

from coterie.data.pretrained.weights_cache import CachedTensor
from coterie.data.pretrained.weights_files import StoredTensors, TensorFiles, TensorInfo
from coterie.machine.files.mapped_files import map_file


class MappedTensors:
    """Returns the named tensors as views of their files, which must never be changed."""

    def __init__(self, stored: StoredTensors, names: Collection[str]) -> None:
        self._stored = stored
        self._places = {n: stored.places[n] for n in names if isinstance(stored, TensorFiles)}
        self._contents: dict[Path, Tensor] = {}

    @property
    def index(self) -> Mapping[str, TensorInfo]:
        """The type and shape of every tensor."""
        return self._stored.index

    def read(self, name: str, rows: slice | None = None) -> Tensor:
        """Return a view of a tensor, or a copy if it cannot be mapped."""
        if name in self._places and rows is None:
            info, file, start = self._places[name]
            path = file.path if isinstance(file, CachedTensor) else Path(str(file))
            with suppress(OSError, RuntimeError):
                if path not in self._contents:
                    self._contents[path] = map_file(path, path.stat().st_size)
                own = self._contents[path][start : start + info.num_bytes]
                return own.view(info.dtype).view(info.shape)
        return self._stored.read(name, rows)
