"""Hashes a model's parameters, buffers and attributes, so that agents can compare their models."""

from __future__ import annotations

import zlib
from collections import deque
from collections.abc import Iterator, Mapping
from functools import partial
from inspect import isclass, ismodule, isroutine
from numbers import Number

import numpy as np
import torch
from torch import Tensor, nn

from coterie.machine.dependencies.newer_types import FROZEN_DICTS
from coterie.machine.dependencies.torch_internals import uncompiled
from coterie.training.checksums import digest_of
from coterie.training.serialization import bytes_of

MAX_OBJECTS = 200_000  # A model may refer to a whole dataset.
# A `GenerationConfig` of transformers stores a hash that differs between processes.
IGNORED_ATTRIBUTES = frozenset({*vars(nn.Module()), "_original_object_hash"})


def model_digest(model: nn.Module) -> int | None:
    """Hash a model's tensors, arrays and numbers, including those inside its attributes.

    Returns None if the model has extra state, tensors that are not dense, or too many objects.

    >>> model = nn.Linear(2, 2)
    >>> before, model.scales = model_digest(model), [0.5]
    >>> model_digest(model) == before
    False
    """
    digest = 0
    tensors = list[Tensor]()
    for num_seen, value in enumerate(_reachable(model)):
        if num_seen == MAX_OBJECTS or _is_opaque(value):
            return None
        if isinstance(value, Number):
            digest = zlib.crc32(f"{value!r},".encode(), digest)
        elif isinstance(value, np.ndarray):
            digest = zlib.crc32(value.tobytes(), digest)
        elif isinstance(value, Tensor) and type(value) in (Tensor, nn.Parameter):
            tensors.append(value)
        elif isinstance(value, Tensor) and value.numel():  # It may be expanded when it is read.
            digest = zlib.crc32(bytes_of(value), digest)
    return digest_of(tensors, more=digest.to_bytes(4, "big"))


def _is_opaque(value: object) -> bool:
    if isinstance(value, nn.Module):
        return type(value).get_extra_state is not nn.Module.get_extra_state
    if isinstance(value, Tensor):
        is_dense = value.layout == torch.strided and not (value.is_quantized or value.is_meta)
        return not is_dense or nn.parameter.is_lazy(value)
    return isinstance(value, np.memmap)


def _reachable(root: object) -> Iterator[object]:
    pending = [root]
    seen = dict[int, object]()
    while pending:
        value = pending.pop()
        if isinstance(value, Number):
            yield value
        elif id(value) not in seen:
            seen[id(value)] = value
            yield value
            pending += _parts(value)


def _parts(value: object) -> list[object]:
    if isinstance(value, nn.Module) and uncompiled(value) is not value:
        return [uncompiled(value)]  # The wrapper holds memory addresses.
    if isinstance(value, dict):
        return [*dict.values(value)]
    if isinstance(value, FROZEN_DICTS):
        return [*value.values()]
    if isinstance(value, list | tuple | set | frozenset | deque):
        return [*value]
    is_function = isroutine(value) and not isinstance(value, partial)
    if isinstance(value, Tensor) or isclass(value) or ismodule(value) or is_function:
        return []
    attributes: Mapping[str, object] = getattr(value, "__dict__", {})
    parts = [attributes[name] for name in sorted(attributes.keys() - IGNORED_ATTRIBUTES)]
    if not isinstance(value, nn.Module):
        return parts
    buffers = dict(value.named_buffers(recurse=False))
    if type(value).__module__.startswith("torch."):
        buffers.pop("num_batches_tracked", None)  # PyTorch's layers use it only in training.
    return [*parts, *value.children(), *value.parameters(recurse=False), *buffers.values()]
