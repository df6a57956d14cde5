"""Codes end to end in bytes: what is packed is what is opened, at every width."""

from __future__ import annotations

import pytest
import torch

from coterie.sync.codecs.sparse import MAX_BITS, arange_like, pack_bits, unpack_bits


@pytest.mark.parametrize("width", range(1, MAX_BITS + 1))
@pytest.mark.parametrize("num", [1, 2, 7, 8, 33])
def test_unpacking_inverts_packing(width: int, num: int) -> None:
    chance = torch.Generator().manual_seed(width * 100 + num)
    codes_CK = torch.randint(1 << width, (3, num), generator=chance)
    codes_CK[0] = (1 << width) - 1  # all bits of a whole row
    packed_CP = pack_bits(codes_CK, width)
    assert packed_CP.shape == (3, -(-num * width // 8))
    assert torch.equal(unpack_bits(packed_CP, width, num), codes_CK)


def test_spare_bits_are_zero() -> None:
    assert pack_bits(torch.tensor([[7]]), 3).tolist() == [[7]]


def test_arange_starts_at_zero() -> None:
    assert arange_like(torch.zeros(0, dtype=torch.int64), 4).tolist() == [0, 1, 2, 3]
