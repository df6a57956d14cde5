"""Selects the rows of a model call that one agent computes."""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from coterie.machine.dependencies.torch_internals import tree_flatten, tree_unflatten

NUM_CHECKED_VALUES = 1024  # of each argument, by which agents compare their calls
PLAIN = (bool, int, float, str, type(None), torch.dtype, torch.device)


@dataclass(frozen=True)
class OwnRows:
    """The rows from `start` up to `stop`, and how to pass them to a model that needs several."""

    start: int
    stop: int
    min_rows: int = 1

    @property
    def num(self) -> int:
        return self.stop - self.start

    @property
    def num_copies(self) -> int:
        """How often the model receives each row. Without any, it receives filler.

        >>> OwnRows(3, 5, 2).num_copies, OwnRows(3, 4, 2).num_copies, OwnRows(3, 3).num_copies
        (1, 2, 0)
        """
        return -(-self.min_rows // self.num) if self.num else 0

    @property
    def num_given(self) -> int:
        """The number of rows that the model receives."""
        return self.num * self.num_copies or self.min_rows

    def of(self, tensor: Tensor) -> Tensor:
        """Return the rows that the model receives."""
        if not self.num:
            return tensor[: self.min_rows]
        rows = tensor[self.start : self.stop]
        return rows if self.num_copies == 1 else torch.cat([rows] * self.num_copies)


class Arguments:
    """The arguments of a call. Those with the length of its first tensor hold a row per sample.

    >>> given = Arguments((torch.arange(4), torch.ones(2)), {"scale": 3})
    >>> given.num_rows, given.select(OwnRows(1, 3))
    (4, ((tensor([1, 2]), tensor([1., 1.])), {'scale': 3}))
    """

    def __init__(self, args: Sequence[Any], options: Mapping[str, Any]) -> None:
        self.leaves, self._structure = tree_flatten((tuple(args), dict(options)))
        self.tensors = [leaf for leaf in self.leaves if isinstance(leaf, Tensor)]
        are_dense = all(
            each.layout == torch.strided and not each.is_nested for each in self.tensors
        )
        self.num_rows = next((len(each) for each in self.tensors if are_dense and each.dim()), 0)

    def _has_rows(self, leaf: Any) -> bool:
        return isinstance(leaf, Tensor) and leaf.shape[:1] == (self.num_rows,)

    @property
    def are_plain(self) -> bool:
        """Whether there are only tensors and plain values, so that no samples hide in an object."""
        return all(isinstance(leaf, (Tensor, *PLAIN)) for leaf in self.leaves)

    @property
    def kind(self) -> Hashable:
        """What calls have in common if one test holds for all of them. Numbers may differ."""

        def describe(leaf: Any) -> object:
            if isinstance(leaf, Tensor):
                return leaf.dim(), self._has_rows(leaf)
            return type(leaf) if type(leaf) in (int, float) else leaf

        return str(self._structure), *map(describe, self.leaves)

    def select(self, rows: OwnRows | Tensor) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Return the arguments for some rows, or for copies of the rows with these indices."""

        def take(tensor: Tensor) -> Tensor:
            return rows.of(tensor) if isinstance(rows, OwnRows) else tensor[rows.to(tensor.device)]

        leaves = [take(leaf) if self._has_rows(leaf) else leaf for leaf in self.leaves]
        args, options = tree_unflatten(leaves, self._structure)
        return args, options

    def checksum(self) -> float:
        """Return a number that is equal, within rounding, on agents that make the same call."""
        total = float(sum(abs(leaf) for leaf in self.leaves if isinstance(leaf, int | float)))
        sums = []
        for tensor in self.tensors:
            values = tensor.detach().flatten()
            values = values[:: len(values) // NUM_CHECKED_VALUES | 1].abs().float().nan_to_num(0, 0)
            # The weights make it depend on the order of the rows.
            weights = torch.linspace(1, 2, len(values), device=values.device)
            sums.append((values * weights).sum().to(self.tensors[0].device))
        return total + float(torch.stack(sums).sum())
