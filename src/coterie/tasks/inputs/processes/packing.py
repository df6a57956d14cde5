"""Packs the batches that a worker sends to the process it was forked from, and compares batches.

The pickled bytes come from a fork of this process over a private socket.
"""

from __future__ import annotations

import io
import pickle
import socket
import struct
import warnings
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

ALIGNMENT_BYTES = 64  # Kernels may round differently on memory with another alignment.
MAX_UNUSED_BYTES = 1 << 16  # of a storage, beyond which only the viewed part may be sent
MAX_STORAGE_RATIO = 4

Known = Mapping[int, object]  # the objects that both processes have, by their addresses


@dataclass(frozen=True)
class Packed:
    """A pickled value, and the storages of its tensors, which are received without a copy."""

    pickled: bytes
    blocks: list[Tensor]

    def send(self, connection: socket.socket) -> None:
        sizes = [len(self.pickled), *map(len, self.blocks)]
        connection.sendall(struct.pack(f"{len(sizes) + 1}q", len(sizes), *sizes) + self.pickled)
        for block in self.blocks:
            connection.sendall(block.numpy().data)

    @classmethod
    def receive(cls, connection: socket.socket) -> Packed:
        """Receive a value without running any of its code, or raise EOFError."""
        (num_sizes,) = struct.unpack("q", _filled(connection, bytearray(8)))
        sizes = struct.unpack(f"{num_sizes}q", _filled(connection, bytearray(8 * num_sizes)))
        pickled = bytes(_filled(connection, bytearray(sizes[0])))
        blocks = [torch.empty(size, dtype=torch.uint8, device="cpu") for size in sizes[1:]]
        for block in blocks:
            _filled(connection, block.numpy())
        return cls(pickled, blocks)

    def unpack(self, known: Known) -> Any:
        return _Unpickler(self, known).load()


def _filled(connection: socket.socket, buffer: Any) -> Any:
    rest = memoryview(buffer)
    while len(rest):
        # One call for the whole block keeps this thread from competing for the interpreter.
        if not (num_bytes := connection.recv_into(rest, 0, socket.MSG_WAITALL)):
            raise EOFError
        rest = rest[num_bytes:]
    return buffer


def pack(value: object, known: Known) -> Packed:
    """Pack a value. Its tensors keep their strides, and those that share memory still do.

    >>> tokens = torch.arange(3)
    >>> inputs, targets = pack([tokens[:-1], tokens[1:]], {}).unpack({})
    >>> targets.zero_().tolist(), inputs.tolist()
    ([0, 0], [0, 0])
    """
    file = io.BytesIO()
    pickler = _Pickler(file, known)
    pickler.dump(value)
    return Packed(file.getvalue(), pickler.blocks)


def describe(value: object) -> tuple[bytes, list[NDArray[np.uint8]]]:
    """Return the pickled form of a value, and the memory of its arrays, which is left out of it."""
    buffers: list[pickle.PickleBuffer] = []
    pickled = pickle.dumps(value, 5, buffer_callback=buffers.append)
    return pickled, [np.asarray(each.raw()) for each in buffers]


@dataclass(frozen=True)
class _BlockNumber:
    number: int


class _Pickler(pickle.Pickler):
    def __init__(self, file: io.BytesIO, known: Known) -> None:
        super().__init__(file, 5)
        self.blocks: list[Tensor] = []
        self._known = known
        self._numbers: dict[tuple[int, int], int] = {}

    def persistent_id(self, value: object) -> object:
        if type(value) is _BlockNumber:
            return "block", value.number
        return ("known", id(value)) if id(value) in self._known else None

    def reducer_override(self, value: object) -> Any:
        if _has_only_attributes(value):  # `__getstate__` may omit some, as `BatchEncoding` does.
            return _new, (type(value),), vars(value), None, None, _set_attributes
        if not isinstance(value, Tensor):
            return NotImplemented
        if value.requires_grad or not value.is_cpu:
            raise ValueError("a tensor requires gradients or is not in main memory")
        if not _is_plain(value):
            return NotImplemented
        storage = value.untyped_storage()
        item_bytes = value.element_size()
        first = int(value.storage_offset()) * item_bytes
        start, stop = 0, storage.nbytes()
        if stop > max(MAX_UNUSED_BYTES, MAX_STORAGE_RATIO * value.nbytes):
            start, stop = first - first % ALIGNMENT_BYTES, first + span_bytes(value)
        number = self._numbers.setdefault((storage.data_ptr() + start, stop), len(self.blocks))
        if number == len(self.blocks):
            self.blocks.append(torch.empty(0, dtype=torch.uint8).set_(storage)[start:stop])
        layout = ((first - start) // item_bytes, tuple(value.shape), value.stride())
        return _view, (_BlockNumber(number), value.dtype, layout)


class _Unpickler(pickle.Unpickler):
    def __init__(self, packed: Packed, known: Known) -> None:
        super().__init__(io.BytesIO(packed.pickled))
        self._objects: dict[str, Any] = {"block": packed.blocks, "known": known}

    def persistent_load(self, key: Any) -> Any:
        return self._objects[key[0]][key[1]]


def _has_only_attributes(value: object) -> bool:
    kind: Any = type(value)
    if kind.__new__ is not object.__new__ or not hasattr(kind, "__setstate__"):
        return False
    has_slots = any(vars(base).get("__slots__") for base in kind.__mro__)
    return kind.__reduce__ is object.__reduce__ and hasattr(value, "__dict__") and not has_slots


def _new(kind: type) -> object:
    return object.__new__(kind)


def _set_attributes(value: object, attributes: dict[str, object]) -> None:
    vars(value).update(attributes)


def _view(block: Tensor, dtype: torch.dtype, layout: tuple[Any, ...]) -> Tensor:
    offset, shape, strides = layout
    offset += block.storage_offset() // dtype.itemsize
    empty = torch.empty(0, dtype=dtype, device="cpu")
    return empty.set_(block.untyped_storage(), offset, shape, strides)


def _is_plain(tensor: Tensor) -> bool:
    if type(tensor) is not Tensor or tensor.layout != torch.strided or vars(tensor):
        return False
    return not (tensor.is_nested or tensor.is_quantized or tensor.is_conj() or tensor.is_neg())


def span_bytes(tensor: Tensor) -> int:
    """Return the distance from the start of a tensor's first element to the end of its last."""
    steps = zip(tensor.shape, tensor.stride(), strict=True)
    last = sum((size - 1) * stride for size, stride in steps)
    return (last + 1) * tensor.element_size() if tensor.numel() else 0


def is_same(first: Any, second: Any) -> bool:
    """Return whether two batches have the same types, layouts and bits.

    >>> is_same({"x": [torch.nan]}, {"x": [torch.nan]}), is_same([1], [1.0])
    (True, False)
    """
    if first is second or type(first) is not type(second):
        return first is second
    if isinstance(first, Tensor) and _is_plain(first):
        layouts = [(each.dtype, each.shape, each.stride(), each.device) for each in (first, second)]
        return layouts[0] == layouts[1] and np.array_equal(_bits(first), _bits(second))
    if isinstance(first, np.ndarray) and not first.dtype.hasobject:
        is_alike = (first.dtype, first.shape) == (second.dtype, second.shape)
        return is_alike and first.tobytes() == second.tobytes()
    if isinstance(first, torch.TypedStorage):  # of a subclass of Tensor
        return is_same(*map(_storage_bytes, (first, second)))
    if type(first) in (str, bytes, int, bool, set, frozenset):
        return bool(first == second)
    if type(first) in (float, complex):
        return repr(first) == repr(second)
    if type(first) in (list, tuple):
        return len(first) == len(second) and all(map(is_same, first, second))
    if type(first) is dict:
        return is_same([*first.items()], [*second.items()])
    # A class may leave attributes out of its pickled form.
    if not is_same(*(getattr(each, "__dict__", None) for each in (first, second))):
        return False
    try:
        parts = [each.__reduce_ex__(4) for each in (first, second)]
    except TypeError:
        return False
    return is_same(*([*each[:3], *(list(rest or ()) for rest in each[3:5])] for each in parts))


def _storage_bytes(storage: Any) -> Tensor:
    with warnings.catch_warnings(action="ignore"):  # PyTorch still pickles this deprecated class.
        return torch.empty(0, dtype=torch.uint8).set_(storage.untyped())


def _bits(tensor: Tensor) -> NDArray[Any]:
    # A single value counts as contiguous with any stride, which `view` would refuse.
    flat = tensor.detach().cpu().contiguous().as_strided((tensor.numel(),), (1,))
    return flat.view(torch.uint8).numpy().view(np.uint8 if flat.nbytes % 8 else np.uint64)
