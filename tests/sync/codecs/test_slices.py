"""Packets of large vectors are decoded slice by slice."""

from __future__ import annotations

import pytest
import torch

from coterie.sync import fragments as slices
from coterie.sync.codecs import Codec, Fp16, Int4, Int8, Sign, TopK
from coterie.types import StepContext


@pytest.mark.parametrize("size", [100, 1_025, 3_001])
@pytest.mark.parametrize("codec", [Fp16(), Int8(block=5), Int4(), Sign(), TopK(0.1)], ids=repr)
def test_slices_decode_to_the_values_of_the_whole(
    monkeypatch: pytest.MonkeyPatch, codec: Codec, size: int
) -> None:
    monkeypatch.setattr(slices, "LARGE_VALUES", 100)
    update_N, ctx = torch.randn(size, generator=torch.Generator().manual_seed(0)), StepContext()
    packed, found_N = codec.encode(update_N, ctx), torch.full((size,), torch.nan)
    for where, values in codec.decode_slices(packed, update_N, ctx):
        found_N[where] = values
    assert torch.equal(found_N, codec.decode(packed, update_N, ctx))
