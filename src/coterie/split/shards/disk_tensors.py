"""Keeps the tensors that a model's constructor creates on disk instead of in memory.

Unlike on the meta device, the constructor computes real values. A shard therefore gets the initial
weights of the whole model, however the user's code draws or loads them.
"""

from __future__ import annotations

import mmap
import os
import tempfile
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from coterie.errors import JobError
from coterie.machine.files.mapped_files import release_pages

MIN_BYTES = 1 << 16  # smaller tensors stay in memory
FILE_BYTES = 1 << 30  # tensors share sparse files, because each mapping keeps a file open


class DiskTensors(TorchFunctionMode):
    """A context that moves new tensors to temporary files, and unloads them after each use.

    With `moves_new_tensors` set to False, the context only unloads the tensors that it has moved.
    The files are deleted with this object and its tensors.
    """

    def __init__(self) -> None:
        super().__init__()
        self.moves_new_tensors = True
        self._mappings: list[mmap.mmap] = []
        self._file: Any = None
        self._end_bytes = 0

    def __torch_function__(
        self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        result = func(*args, **(kwargs or {}))
        if self.moves_new_tensors and _is_new(result, [*args, *(kwargs or {}).values()]):
            try:
                result.data = self._write(result.detach())
            except OSError as error:
                raise JobError(
                    f"The initial weights cannot be written to {_folder()}: {error.strerror}. Set "
                    "TMPDIR to a folder on a disk that has room for the whole model."
                ) from error
        if isinstance(result, Tensor | tuple) and not isinstance(result, torch.Size):
            for mapping in self._mappings:
                release_pages(mapping)
        return result

    def __del__(self) -> None:
        self._close_file()

    def _close_file(self) -> None:
        if self._file is not None:
            self._file.close()

    def _write(self, tensor: Tensor) -> Tensor:
        if not self._mappings or self._end_bytes + tensor.nbytes > len(self._mappings[-1]):
            self._close_file()
            self._file = tempfile.TemporaryFile(dir=_folder())  # noqa: SIM115
            self._end_bytes = 0
            self._file.truncate(max(FILE_BYTES, tensor.nbytes))
            self._mappings.append(mmap.mmap(self._file.fileno(), 0))
        start = self._file.seek(self._end_bytes)
        # Writing through the mapping would kill the process if the disk is full.
        self._file.write(tensor.view(-1).view(torch.uint8).numpy())
        self._file.flush()
        self._end_bytes += tensor.nbytes + -tensor.nbytes % mmap.PAGESIZE
        flat = torch.frombuffer(
            self._mappings[-1], dtype=tensor.dtype, count=tensor.numel(), offset=start
        )
        return flat.view(tensor.shape)


def _is_new(result: object, arguments: Sequence[object]) -> bool:
    """Return whether a result is a large tensor that shares no memory with an argument."""
    if type(result) is not Tensor or not (address := _address(result)):
        return False
    is_movable = result.nbytes >= MIN_BYTES and result.is_contiguous()
    return is_movable and address not in map(_address, arguments)


def _address(value: object) -> int:
    if isinstance(value, Tensor) and value.is_cpu and value.layout == torch.strided:
        return value.untyped_storage().data_ptr()
    return value.data_ptr() if isinstance(value, torch.UntypedStorage) else 0


def _folder() -> str:
    # On many systems, /tmp is kept in memory and /var/tmp is not.
    is_usable = "TMPDIR" not in os.environ and os.access("/var/tmp", os.W_OK)
    return "/var/tmp" if is_usable else tempfile.gettempdir()
