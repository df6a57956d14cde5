"""How a rule is held: weights behind packets, parts and their owners.

Legend of shape suffixes: K values of what is shared.
"""

from __future__ import annotations

import math

import pytest
import torch
from torch import Tensor

from coterie.errors import TrainingError
from coterie.sync.codecs import Codec, Fp16, Int4, Int8, Pack, Sign
from coterie.sync.collective_ops import AllReduce
from coterie.sync.exchange import (
    Payload,
    Reduce,
    RoundContext,
    _check_contributions,
    append_weight,
    packet_grain_bytes,
    part_size,
    reduce_by_sum,
    split_weight,
)
from coterie.types import Message, StepContext

NAMES = ("m1", "m0", "m2", "m3", "m4")


def context(size: int, num: int = 3, pack: Pack | None = None, me: str = "m0") -> RoundContext:
    members = NAMES[:num]
    return RoundContext(
        me, members, dict.fromkeys(members, 2.0), torch.zeros(size), pack, StepContext()
    )


@pytest.mark.parametrize("dtype", [torch.uint8, torch.float32, torch.float64])
@pytest.mark.parametrize("weight", [0.0, 0.5, 7.0, 16_777_216.0])
def test_append_and_split_weight_are_inverse(dtype: torch.dtype, weight: float) -> None:
    payload = torch.arange(5).to(dtype)
    packet = append_weight(payload, weight)
    back, found = split_weight(packet)
    assert torch.equal(back, payload)
    assert found == weight
    assert packet.nbytes - payload.nbytes == (4 if dtype == torch.uint8 else payload.itemsize)


def test_an_unaligned_packet_can_be_split() -> None:
    packet = append_weight(torch.tensor([1, 2, 3], dtype=torch.uint8), 0.5)
    buffer = torch.zeros(packet.numel() + 1, dtype=torch.uint8)
    buffer[1:] = packet
    assert split_weight(buffer[1:])[1] == 0.5


@pytest.mark.parametrize("size", [1, 9, 10, 13, 100])
@pytest.mark.parametrize("num", [1, 2, 3])
@pytest.mark.parametrize("block", [1, 3, 4, 16])
def test_parts_are_whole_blocks_and_bytes_and_cover_all(size: int, num: int, block: int) -> None:
    found = part_size(context(size, num, Int8(block=block)))
    assert found % block == 0
    assert found % 8 == 0
    assert size <= found * num < size + num * math.lcm(block, 8)


def test_without_a_codec_parts_are_cut_by_value() -> None:
    assert part_size(context(10)) == 4


@pytest.mark.parametrize("codec", [Int8(block=10), Int8(), Int4(), Fp16(), Sign(), None], ids=repr)
@pytest.mark.parametrize("size", [1, 10, 1024, 3000, 20_000])
@pytest.mark.parametrize("num", [2, 3, 5])
def test_part_bytes_equal_those_of_real_parts(codec: Codec | None, size: int, num: int) -> None:
    length = part_size(context(size, num, codec))
    really = codec.packet_bytes(length) if codec else 4 * length
    num_bytes = codec.packet_bytes(size) if codec else 4 * size
    payload = Payload(num_bytes, False, True, packet_grain_bytes(codec, 4))
    assert payload.part_bytes(num) == really
    assert payload.in_parts(num) == (2 * really < num_bytes)
    assert not Payload(num_bytes, summable=False, divisible=False).in_parts(num)


def test_a_round_without_contributions_is_an_error() -> None:
    with pytest.raises(TrainingError, match="No agent produced"):
        _check_contributions({"a": 0.0, "b": 0.0})


def test_a_mean_is_rescaled_when_a_member_is_missing() -> None:
    collective = reduce_by_sum(Reduce(), Message("m0", torch.tensor([3.0, 6.0]), 2.0), context(2))
    request = next(collective)
    assert isinstance(request, AllReduce)
    torch.testing.assert_close(request.vector_N, torch.tensor([1.0, 2.0, 0.0, 2.0, 0.0]))
    answer = request.vector_N + torch.tensor([1.0, 1.0, 2.0, 0.0, 0.0])  # the third sends nothing
    with pytest.raises(StopIteration) as end:
        collective.send(answer)
    found = end.value.value
    torch.testing.assert_close(found.vector_K, torch.tensor([3.0, 4.5]))
    assert found.weights == {"m1": 2.0, "m0": 2.0, "m2": 0.0}


def test_values_of_weight_zero_are_not_added() -> None:
    collective = reduce_by_sum(
        Reduce(), Message("m0", torch.full((2,), torch.nan), 0.0), context(2)
    )
    request = next(collective)
    assert isinstance(request, AllReduce)
    assert request.vector_N.tolist() == [0.0] * 5


def test_payloads_are_not_modified() -> None:
    payload: Tensor = torch.tensor([3.0, 6.0])
    next(reduce_by_sum(Reduce(), Message("m0", payload, 2.0), context(2)))
    assert payload.tolist() == [3.0, 6.0]
