"""Flattens an environment's own observations as in training, with exportable operators."""

from __future__ import annotations

import functools
import operator
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from coterie.errors import JobError, quoted
from coterie.tasks.environments.layouts import Leaf, Tree, leaves_of


def flatten(leaves: Sequence[Leaf], tensors: Sequence[Tensor]) -> Tensor:
    """Concatenate the arrays of a batch of observations, with discrete values as one-hot vectors.

    >>> flatten([Leaf((), "int64", (range(1, 4),))], [torch.tensor([2])])
    tensor([[0., 1., 0.]])
    """
    columns = []
    for leaf, tensor in zip(leaves, tensors, strict=True):
        values = tensor.reshape(*tensor.shape[: tensor.dim() - len(leaf.shape)], leaf.size)
        one_hot = [
            values[..., at, None] == torch.arange(each.start, each.stop, device=values.device)
            for at, each in enumerate(leaf.ranges)
        ]
        columns += one_hot or [values]
    return torch.cat([each.float() for each in columns], dim=-1)


def as_network_input(given: Any, tree: Tree, shape: tuple[int, ...]) -> Tensor:
    """Convert a batch of observations, flattened or not, to a tensor with rows of this shape."""
    is_list = isinstance(given, list) and len(given) > 0
    first = given[0] if is_list else given
    if not isinstance(first, Mapping) and not (type(tree) is tuple and isinstance(first, tuple)):
        given = _as_tensor(given)
        is_list = False
        is_flat = given.dim() > len(shape) and given.shape[-1:] == shape[-1:]
        if is_flat or not isinstance(tree, Leaf) or given.is_floating_point():
            return torch.as_tensor(given)
    leaves = leaves_of(tree)
    try:
        tensors = []
        for path, leaf in leaves.items():
            entry = functools.partial(functools.reduce, operator.getitem, path)
            tensors.append(tensor := _as_tensor([*map(entry, given)] if is_list else entry(given)))
            if tensor.dim() < len(shape) or tensor.shape[len(shape) :] != leaf.shape:
                raise ValueError(f"a batch of {leaf.shape} has the shape {tuple(tensor.shape)}")
            if leaf.ranges and (flatten([leaf], [tensor]).sum(-1) != leaf.size).any():
                raise ValueError("a discrete value is out of range")
        return flatten([*leaves.values()], tensors)
    except (LookupError, TypeError, ValueError, RuntimeError) as error:
        raise JobError(
            f"The observations do not fit the environment's space ({quoted(error)}). Pass a list "
            "of observations, or add a batch dimension to each of their arrays."
        ) from error


def _as_tensor(values: Any) -> Tensor:
    if isinstance(values, Tensor):
        return values
    tensor = torch.from_numpy(np.array(values))
    return tensor.float() if tensor.is_floating_point() else tensor  # MPS has no float64.
