"""Compares the attributes of a Lightning script that a returning agent does not receive."""

from __future__ import annotations

import zlib
from collections import deque
from collections.abc import Collection, Mapping, Sequence
from itertools import islice
from typing import Any

import numpy as np
from torch import Tensor, nn

from coterie.machine.dependencies.user_modules import is_user_module
from coterie.scripts.ranks.restore.capture import is_dense, sampled_digest

MAX_DEPTH = 3
MAX_ITEMS = 32  # of each container
UNRESTORED_WARNING = (
    "These attributes changed during training, and were not restored after a failure, a join or a "
    "resume: {names}. If training or logging depends on one of them, keep it in a buffer or in a "
    "callback's `state_dict`."
)


class OtherAttributes:
    """The attributes of the module, of the user's layers in it, and of the user's callbacks."""

    def __init__(self, owners: Sequence[Any], ignored: Collection[str]) -> None:
        self._owners = {f"{at} {type(each).__name__}": each for at, each in enumerate(owners)}
        self._ignored = ignored
        self._layers = {
            f"0 {type(owners[0]).__name__}.{path}": layer
            for path, layer in owners[0].named_modules()
            if path and is_user_module(type(layer).__module__)
        }
        self._first = self._checksums()

    def changed(self) -> dict[str, int]:
        """Return a checksum of each attribute that has changed since training began."""
        return dict(self._checksums().items() - self._first.items())

    def warning(self, expected: Mapping[str, int]) -> str:
        """Name the attributes that differ from another script's result of `changed`, if any do."""
        own = self._checksums()
        keys = (key for key, checksum in expected.items() if own.get(key) != checksum)
        names = sorted({f"`{key.partition(' ')[2]}`" for key in keys})
        return UNRESTORED_WARNING.format(names=", ".join(names)) if names else ""

    def _checksums(self) -> dict[str, int]:
        return {
            f"{key}.{name}": zlib.crc32(ascii(_summary(value, MAX_DEPTH)).encode())
            for key, owner in (self._owners | self._layers).items()
            for name, value in vars(owner).items()
            if name not in self._ignored
            and not (key in self._owners and type(value) in (int, float, bool))  # are restored
        }


def _summary(value: Any, depth: int) -> object:
    if isinstance(value, str | int | float | np.generic):
        return value
    if isinstance(value, Tensor):
        is_readable = is_dense(value) and not isinstance(value, nn.Parameter)
        return sampled_digest(value) if is_readable else None
    if isinstance(value, np.ndarray):
        return None if value.dtype.hasobject else value.flat[:: value.size // 1024 + 1].tobytes()
    if isinstance(value, set | frozenset):
        return len(value)
    if not depth or isinstance(value, nn.Module):
        return None
    if isinstance(value, dict | list | tuple | deque):
        newest = islice(reversed(value.values() if isinstance(value, dict) else value), MAX_ITEMS)
        return len(value), [_summary(each, depth - 1) for each in newest]
    if is_user_module(type(value).__module__):
        return _summary(getattr(value, "__dict__", None), depth - 1)
    return None
