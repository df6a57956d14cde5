"""A dataset whose samples have targets for several tasks, some of which may be missing.

Legend of shape suffixes: N samples of a table, K labelled samples of a batch.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from coterie.errors import JobError
from coterie.tasks.datasets.samples import gather, read_samples

MISSING = -100  # the `ignore_index` of torch's losses


@dataclass(frozen=True, eq=False)
class Table:
    """A dataset with one column of targets per task, for use with `MultiTask`.

    Args:
        inputs: A tensor or any map-style dataset, which is read on demand.
        answers: The targets by task name, with one row per input. A missing target is NaN, or -100
            for integers. Single values of a target may be NaN too. Its metrics then receive the
            known values as one vector.

    Raises:
        JobError: If a task has a different number of targets than there are inputs.

    >>> table = Table(torch.eye(3), {"digit": torch.tensor([7, MISSING, 1])})
    >>> len(table), len(table.column("digit")), table[1][1]
    (3, 2, {})
    """

    inputs: Any
    answers: Mapping[str, Tensor]
    answered_rows: Mapping[str, Tensor] = field(init=False, repr=False)  # indices by task

    def __post_init__(self) -> None:
        answered_rows = {}
        for name, answers_N in self.answers.items():
            if len(answers_N) != len(self.inputs):
                raise JobError(
                    f"The table has {len(self.inputs)} inputs but {len(answers_N)} targets for "
                    f"{name}. Use NaN or {MISSING} for missing targets."
                )
            answered_rows[name] = torch.nonzero(_is_answered(answers_N))[:, 0]
        object.__setattr__(self, "answered_rows", answered_rows)

    def __len__(self) -> int:
        return len(self.inputs)

    def __getitem__(self, index: int) -> tuple[Any, dict[str, Tensor]]:
        answers = {
            name: answers_N[index]
            for name, answers_N in self.answers.items()
            if bool(_is_answered(answers_N[index : index + 1]))
        }
        return self.inputs[index], answers

    def column(self, name: str) -> TableColumn:
        """Return the dataset of one task's labelled samples, or raise JobError if it is unknown."""
        if name not in self.answers:
            raise JobError(
                f"The table has no targets for {name}, only for {', '.join(self.answers)}. Use the "
                "same names for the tasks and their targets."
            )
        return TableColumn(self, name)

    def gather(self, indices: Sequence[int]) -> Any:
        """Return the inputs at `indices` as one batch."""
        return gather(self.inputs, indices)

    def answered(self, name: str, indices: Sequence[int]) -> tuple[Tensor, Tensor]:
        """Return the positions in `indices` that have a target for a task, and these targets.

        >>> Table(torch.eye(3), {"x": torch.tensor([0.5, torch.nan, 1.0])}).answered("x", [1, 2])
        (tensor([1]), tensor([1.]))
        """
        answers = self.answers[name][torch.as_tensor(indices)]
        answered_K = torch.nonzero(_is_answered(answers))[:, 0]
        return answered_K, answers[answered_K]


@dataclass(frozen=True, eq=False)
class TableColumn:
    """A dataset of the samples in a table that have a target for one task.

    >>> Table(torch.eye(2), {"digit": torch.tensor([MISSING, 4])}).column("digit")[0]
    (tensor([0., 1.]), tensor(4))
    """

    table: Table
    name: str

    def __len__(self) -> int:
        return len(self.table.answered_rows[self.name])

    def __getitem__(self, index: int) -> tuple[Any, Tensor]:
        row = int(self.table.answered_rows[self.name][index])
        return self.table.inputs[row], self.table.answers[self.name][row]

    def __getitems__(self, indices: Sequence[int]) -> list[tuple[Any, Tensor]]:
        rows = self.table.answered_rows[self.name][torch.as_tensor(indices)].tolist()
        inputs = read_samples(self.table.inputs, rows)
        return list(zip(inputs, self.table.answers[self.name][rows], strict=True))


def _is_answered(answers_N: Tensor) -> Tensor:
    """Return which targets are present. A vector is missing only if all its values are."""
    is_present = ~answers_N.isnan() if answers_N.is_floating_point() else answers_N != MISSING
    return is_present.flatten(1).any(1) if is_present.dim() > 1 else is_present
