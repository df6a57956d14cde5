import pytest
import torch
from torch import nn

from coterie.federation.frozen_weights import differing, fingerprints

VALUES = torch.randn(3, 1 << 16, generator=torch.Generator().manual_seed(0))


def of(values):
    model = nn.Module()
    model.register_buffer("table", values, persistent=False)
    model.register_buffer("mask", torch.tensor([0, -torch.inf]))
    return fingerprints(model, ())


@pytest.mark.parametrize(
    "other",
    [VALUES.flip(0), VALUES.flip(1), -VALUES, VALUES * 1.001, VALUES.bfloat16(), VALUES[:2]],
)
def test_other_values_and_another_order_are_found(other):
    assert differing(of(VALUES), of(other)) == "table"


def test_rounding_in_the_last_bit_is_tolerated():
    assert not differing(of(VALUES), of(VALUES.nextafter(VALUES.flip(1))))


def test_a_tensor_on_one_side_only_is_found():
    assert differing(of(VALUES), {}) == differing({}, of(VALUES)) == "table, mask"
