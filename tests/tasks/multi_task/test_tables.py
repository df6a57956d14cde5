"""Tables with missing answers."""

from __future__ import annotations

import math

import pytest
import torch

from coterie.errors import JobError
from coterie.tasks.multi_task.tables import MISSING, Table

ANSWERS = {
    "digit": torch.tensor([MISSING, 1, 2, MISSING]),
    "pair": torch.tensor([[1.0, 2.0], [math.nan, 3.0], [math.nan, math.nan], [0.0, 0.0]]),
}


@pytest.mark.parametrize("inputs", [torch.eye(4), [torch.eye(4)[i] for i in range(4)]])
def test_a_column_holds_the_samples_that_were_answered(inputs: object) -> None:
    table = Table(inputs, ANSWERS)
    digits, pairs = table.column("digit"), table.column("pair")
    assert [int(digits[i][1]) for i in range(len(digits))] == [1, 2]
    assert len(pairs) == 3  # half an answer is one
    assert torch.equal(digits[1][0], torch.eye(4)[2])
    assert torch.equal(table.gather([3, 1]), torch.eye(4)[[3, 1]])
    assert list(table[2][1]) == ["digit"]


def test_answers_of_a_batch_come_with_their_indices() -> None:
    which_K, answers_K = Table(torch.eye(4), ANSWERS).answered("digit", [2, 0, 1])
    assert (which_K.tolist(), answers_K.tolist()) == ([0, 2], [2, 1])


def test_answers_of_another_length_are_refused() -> None:
    with pytest.raises(JobError, match="The table has 4 inputs but 3 targets for digit"):
        Table(torch.eye(4), {"digit": torch.zeros(3)})
