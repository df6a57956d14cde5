"""Finds tensors in nested data, and measures what autograd saves for the backward pass."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor


def tensors_in(data: Any) -> Iterator[Tensor]:
    """Yield all tensors in nested mappings and sequences.

    >>> list(tensors_in({"a": [torch.ones(1), "b"]}))
    [tensor([1.])]
    """
    if isinstance(data, Tensor):
        yield data
    elif isinstance(data, Mapping):
        for value in data.values():
            yield from tensors_in(value)
    elif isinstance(data, Sequence) and not isinstance(data, str):
        for value in data:
            yield from tensors_in(value)


def num_bytes(tensor: Tensor) -> int:
    """Return the size of a tensor's values in bytes."""
    return tensor.numel() * tensor.element_size()


@contextmanager
def saved_bytes(
    ignored: Collection[Tensor] = (), check: Callable[[], None] = lambda: None
) -> Iterator[dict[int, int]]:
    """Record the bytes that autograd saves within the block by address, except for `ignored`.

    `check` is called whenever a tensor is saved or used, and may raise to end either pass.

    >>> weight, inputs = torch.ones(3, requires_grad=True), torch.ones(3)
    >>> with saved_bytes([weight]) as sizes:
    ...     _ = weight * inputs
    >>> sum(sizes.values())
    12
    """
    ignored_pointers = {tensor.data_ptr() for tensor in ignored}
    sizes: dict[int, int] = {}

    def record(tensor: Tensor) -> Tensor:
        if tensor.data_ptr() not in ignored_pointers:
            sizes[tensor.data_ptr()] = num_bytes(tensor)
        return checked(tensor)

    def checked(tensor: Tensor) -> Tensor:
        check()
        return tensor

    with torch.autograd.graph.saved_tensors_hooks(record, checked):
        yield sizes
