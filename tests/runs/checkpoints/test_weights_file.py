"""Frozen weights are left out of a file, and put back."""

from __future__ import annotations

import pytest
import torch
from safetensors.torch import load

from coterie.runs.checkpoints.file_data import blocks_of
from coterie.runs.checkpoints.weights_file import Frozen, WeightsFile
from coterie.training.serialization import tensor_parts

FROZEN = Frozen(("base", "half"), "0f")


def file_of(step: int) -> bytes:
    weights = {
        "base": torch.arange(6.0).view(2, 3),
        "half": torch.ones(3, dtype=torch.float16),
        "adapter": torch.full((2,), float(step)),
        "count": torch.tensor(step),
    }
    return b"".join(tensor_parts(weights, {"step": str(step), **FROZEN.to_metadata()}))


def test_a_file_that_is_completed_from_an_earlier_one_has_the_same_bytes() -> None:
    sent = b"".join(blocks_of(WeightsFile.parse(file_of(7)).without_frozen()))
    assert load(sent).keys() == {"adapter", "count"}
    arrived = WeightsFile.parse(sent)
    assert (arrived.is_whole, arrived.frozen) == (False, FROZEN)
    whole = arrived.with_frozen_of(WeightsFile.parse(file_of(1)))
    assert (b"".join(blocks_of(whole)), len(whole)) == (file_of(7), len(file_of(7)))


@pytest.mark.parametrize(
    "head",
    [b"", b"[]", b"{}", b'{"__metadata__": {}}', b'{"__metadata__": {"coterie.frozen": "7"}}'],
)
def test_other_bytes_are_no_such_file(head: bytes) -> None:
    assert WeightsFile.parse(len(head).to_bytes(8, "little") + head) is None
