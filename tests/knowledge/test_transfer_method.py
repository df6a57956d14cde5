"""Updates under a limit on bytes."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import torch

from coterie.errors import KnowledgeUpdateError
from coterie.knowledge.transfer_method import update_of_rows

ANN = SimpleNamespace(name="ann", task="a", num_steps=1, num_samples=1, held_out=torch.Tensor)


def test_the_first_rows_fill_the_limit_and_never_exceed_it():
    for limit in range(400, 3000, 97):
        update = update_of_rows(ANN, "x", {"n": torch.arange(1000)}, limit)
        assert limit - 24 < len(update.to_bytes()) <= limit
        assert update.arrays["n"][0] == 0


def test_a_limit_below_one_row_is_named():
    with pytest.raises(
        KnowledgeUpdateError, match=r"but an update of x needs at least 4,264\. Increase it"
    ):
        update_of_rows(ANN, "x", {"images": torch.zeros(2, 1000)}, 1024)
