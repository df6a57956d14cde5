"""Properties of all transforms: add new ones to STRATEGIES.

Legend of shape suffixes: N values of the update.
"""

from __future__ import annotations

import copy
import dataclasses
import math

import pytest
import torch
from torch import Tensor

from coterie.sync.aggregation import (
    AggregationRule,
    CentredClip,
    Kin,
    Krum,
    Mean,
    Median,
    MultiKrum,
    TrimmedMean,
)
from coterie.sync.async_server import Merge, Push
from coterie.sync.codecs import (
    E3M0,
    Bf16,
    ChunkTopK,
    Codec,
    ErrorFeedback,
    Fp16,
    Int4,
    Int8,
    Pack,
    PowerSGD,
    RandomK,
    RotatedSign,
    Sign,
    Sketch,
    Stochastic,
    TopK,
)
from coterie.sync.exchange import Reduce
from coterie.sync.gossip import GRAPHS, Gossip, Pairs
from coterie.sync.groups import Islands, Pipeline
from coterie.sync.outer_optimizers import DelayedNesterov, Outer, OuterAdam, OuterYogi
from coterie.sync.parser import parse
from coterie.sync.privacy import Noise
from coterie.sync.recipes import TRANSFORMS
from coterie.sync.strategy import Strategy, chain
from coterie.sync.transforms import (
    Clip,
    Discount,
    DyLU,
    Even,
    Every,
    Memory,
    Only,
    Prox,
    Timed,
    Transform,
)
from coterie.types import Layout, StepContext

NUM = 10  # not a multiple of any block below
WHOLE = Layout(("trunk.all",), ((NUM,),))
CUT = Layout(("trunk.a", "trunk.b", "trunk.c"), ((2, 2), (5,), ()))
MATRIX = Layout(("trunk.a",), ((5, 2),))

CODECS: list[Codec | Sketch] = [
    Fp16(),
    Bf16(),
    Int8(),
    Int8(block=4),
    Int4(),
    Int4(block=4),
    E3M0(),
    E3M0(block=4),
    Sign(),
    RotatedSign(),
    Sign(block=4),
    Stochastic(),
    Stochastic(4, block=4),
    Stochastic(16),
    TopK(),
    TopK(0.5),
    ChunkTopK(),
    ChunkTopK(4, 2),
    RandomK(),
    RandomK(0.5),
    PowerSGD(1),
]
RULES: list[AggregationRule] = [
    Mean(),
    Median(),
    TrimmedMean(2),
    Krum(),
    MultiKrum(1, keep=2),
    CentredClip(0.5),
    Kin(),
]
OUTERS: list[Transform] = [
    Outer(0.5, 0.9),
    Outer(0.7, 0.9, nesterov=True),
    OuterAdam(0.1),
    OuterYogi(0.1),
    DelayedNesterov(0.7, 0.9, every=2),
]
MEAN = Reduce(weighted=False, transport="server")
STRATEGIES = [
    chain(Reduce()),
    *(chain(codec, Reduce()) for codec in CODECS),
    *(chain(ErrorFeedback(codec), Reduce()) for codec in CODECS),
    *(chain(Reduce(rule)) for rule in RULES),
    *(chain(Every(3), Gossip(graph), Outer(1.0)) for graph in GRAPHS),
    *(chain(Every(3), Reduce(), outer) for outer in OUTERS),
    chain(Clip(1.0), Reduce(weighted=False)),
    chain(Only("trunk.*"), Fp16(), Reduce()),
    chain(Clip(1.0), Noise(0.5), Reduce()),
    chain(Every(3), Clip(1.0), MEAN, Noise(0.5), Outer(1.0)),
    chain(Every(6, fragments=3, overlap=1, mix=0.25), Reduce(weighted="score"), Outer(1.0)),
    chain(DyLU(3), Prox(0.1), Even(), Reduce(transport="server", quorum=2), Outer(1.0)),
    chain(Timed(3), Reduce(), Outer(1.0)),
    chain(Every(3), Pairs(0.25), Outer(1.0)),
    chain(DyLU(3), Push(max_staleness=4), Discount(0.25), DelayedNesterov(0.7)),
    chain(DyLU(3, fragments=3), Merge(quorum=2, grace=0.5), Outer(1.0)),
    chain(Every(3), Islands(2), Reduce(), Outer(1.0)),
    chain(Every(3), Islands((("a", "b"), ("c",))), Reduce(), Outer(1.0)),
    chain(Every(3), Pipeline(("1", "2"), micro_batches=2), Reduce(), Outer(1.0)),
]
CASES = list(
    dict.fromkeys(transform for strategy in STRATEGIES for transform in strategy.transforms)
)
PACKS = [transform for transform in CASES if isinstance(transform, Pack)]
FEEDBACKS = [pack for pack in PACKS if isinstance(pack, ErrorFeedback)]
BOUNDED = [transform for transform in CASES if transform.bound(1.0) is not None]
# Their memory depends on the shapes of matrices.
SHAPED = [
    transform for transform in CASES if isinstance(getattr(transform, "codec", transform), PowerSGD)
]
UNSHAPED = [transform for transform in CASES if transform not in SHAPED]

every_transform = pytest.mark.parametrize("transform", CASES, ids=repr)
every_pack = pytest.mark.parametrize("pack", PACKS, ids=repr)


def random(seed: int, scale: float = 1.0) -> Tensor:
    return scale * torch.randn(NUM, generator=torch.Generator().manual_seed(seed))


def step_context(number: int = 1) -> StepContext:
    """A step_context; what is drawn in it is the same each time."""
    generator = torch.Generator().manual_seed(number)
    return StepContext(number, generator, num_steps=2, mean_steps=3.0, num_members=4, staleness=5)


def fresh(transform: Transform, layout: Layout, like: Tensor) -> Memory:
    """Fresh memory, as a strategy makes it."""
    if isinstance(transform, Noise):
        return transform.initial_memory(1.0, like, of_mean=False)
    return transform.init(layout, like)


def codec_of(transform: Transform) -> Transform:
    return transform.codec if isinstance(transform, ErrorFeedback) else transform


def opened(transform: Transform, out: Tensor, num: int = NUM) -> Tensor:
    codec = codec_of(transform)
    return codec.decode(out, torch.zeros(num), step_context()) if isinstance(codec, Codec) else out


def same(left: Memory, right: Memory) -> bool:
    if isinstance(left, Tensor) and isinstance(right, Tensor):
        return torch.equal(left, right)
    if isinstance(left, tuple) and isinstance(right, tuple):
        return len(left) == len(right) and all(map(same, left, right))
    return left is right is None


def test_all_transforms_are_tested_here() -> None:
    kinds = {*map(type, CASES), *map(type, RULES)}
    assert kinds == {kind for kind in TRANSFORMS.values() if isinstance(kind, type)}
    assert {name for name, kind in TRANSFORMS.items() if not isinstance(kind, type)} == {"chain"}


@every_transform
def test_zero_updates_stay_zero(transform: Transform) -> None:
    if isinstance(transform, Noise):
        return  # see the next test
    zero_N = torch.zeros(NUM)
    out, _ = transform.update(zero_N, fresh(transform, WHOLE, zero_N), step_context())
    assert torch.equal(opened(transform, out), zero_N)


def test_noise_changes_a_zero_update() -> None:
    zero_N = torch.zeros(NUM)
    out, _ = Noise(1.0).update(zero_N, fresh(Noise(1.0), WHOLE, zero_N), step_context())
    assert (out != 0).all()


@every_transform
def test_memory_is_a_value(transform: Transform) -> None:
    _, memory = transform.update(random(0), fresh(transform, WHOLE, random(0)), step_context())
    before, delta_N = copy.deepcopy(memory), random(1)
    first, after_first = transform.update(delta_N, memory, step_context(2))
    second, after_second = transform.update(delta_N, memory, step_context(2))
    assert torch.equal(first, second)
    assert same(after_first, after_second)
    assert same(memory, before)


@every_transform
def test_updates_are_not_modified(transform: Transform) -> None:
    delta_N = random(1, scale=100.0)
    transform.update(delta_N, fresh(transform, WHOLE, delta_N), step_context())
    assert torch.equal(delta_N, random(1, scale=100.0))


@pytest.mark.slow
@pytest.mark.parametrize("transform", BOUNDED, ids=repr)
@pytest.mark.parametrize("scale", [1.0, 1e30, 1e-3, 3e-8, 1e-41, 0.0])
def test_results_stay_within_the_bound(transform: Transform, scale: float) -> None:
    for seed in range(20):
        delta_N = random(seed, scale)
        memory = fresh(transform, WHOLE, delta_N)
        out, _ = transform.update(delta_N, memory, step_context())
        bound = transform.bound(float(delta_N.double().norm()))
        assert bound is not None
        assert float(opened(transform, out).double().norm()) <= bound * (1 + 1e-5) + 1e-38


@pytest.mark.parametrize("transform", UNSHAPED, ids=repr)
def test_splitting_parameters_changes_nothing(transform: Transform) -> None:
    like = random(0)
    cut, whole = fresh(transform, CUT, like), fresh(transform, WHOLE, like)
    for seed in range(3):
        out_cut, cut = transform.update(random(seed), cut, step_context(seed))
        out_whole, whole = transform.update(random(seed), whole, step_context(seed))
        assert torch.equal(out_cut, out_whole)


@pytest.mark.parametrize("transform", SHAPED, ids=repr)
def test_only_some_transforms_depend_on_matrix_shapes(transform: Transform) -> None:
    assert not same(transform.init(MATRIX, random(0)), transform.init(CUT, random(0)))


@every_transform
def test_results_have_the_size_of_the_narrowed_layout(transform: Transform) -> None:
    out, _ = transform.update(random(0), fresh(transform, CUT, random(0)), step_context())
    assert opened(transform, out).shape == (transform.narrow(CUT).size,)


@every_transform
def test_results_are_packed_or_have_the_dtype_of_updates(transform: Transform) -> None:
    delta_N = random(0).double()
    out, _ = transform.update(delta_N, fresh(transform, WHOLE, delta_N), step_context())
    packs = isinstance(codec_of(transform), Codec)
    assert out.dtype == (torch.uint8 if packs else torch.float64)


@every_transform
def test_efficiencies_are_shares(transform: Transform) -> None:
    assert 0 < transform.efficiency() <= 1
    assert all(0 <= transform.recovered_fraction(num) <= 1 for num in (1, 10, 1000))


@every_transform
def test_transforms_are_frozen_and_can_be_pickled(transform: Transform) -> None:
    assert transform == copy.deepcopy(transform)
    assert hash(transform) == hash(copy.deepcopy(transform))
    for field in dataclasses.fields(transform):
        with pytest.raises(dataclasses.FrozenInstanceError):
            setattr(transform, field.name, None)


@pytest.mark.parametrize("strategy", STRATEGIES, ids=repr)
def test_strategies_can_be_parsed_from_their_repr(strategy: Strategy) -> None:
    assert parse(repr(strategy)) == strategy
    assert repr(parse(repr(strategy))) == repr(strategy)


@pytest.mark.parametrize("rule", RULES, ids=repr)
def test_aggregation_rules_are_frozen_and_can_be_pickled(rule: AggregationRule) -> None:
    assert rule == copy.deepcopy(rule)
    assert hash(rule) == hash(copy.deepcopy(rule))
    with pytest.raises(dataclasses.FrozenInstanceError):
        rule.trim = 3  # type: ignore[attr-defined]


CLOSED = [pack for pack in PACKS if isinstance(codec_of(pack), Codec)]


@pytest.mark.parametrize("pack", CLOSED, ids=repr)
def test_packing_keeps_length_and_stays_finite(pack: Pack) -> None:
    for scale in (1.0, 1e30, 1e-41, 0.0):
        delta_N = random(3, scale)
        out, _ = pack.update(delta_N, pack.init(WHOLE, delta_N), step_context())
        opened_N = opened(pack, out)
        assert opened_N.shape == delta_N.shape
        assert opened_N.isfinite().all()


@pytest.mark.slow
@pytest.mark.parametrize("pack", CLOSED, ids=repr)
@pytest.mark.parametrize("num", [0, 1, 4, 5, 1024, 1025, 4097])
def test_packets_have_num_bytes(pack: Pack, num: int) -> None:
    delta_N, layout = torch.ones(num), Layout(("w",), ((num,),))
    out, _ = pack.update(delta_N, pack.init(layout, delta_N), step_context())
    assert out.dtype == torch.uint8
    assert out.numel() == pack.num_bytes(layout)


@every_pack
def test_packing_never_enlarges_a_large_model(pack: Pack) -> None:
    layout = Layout(("w",), ((1000, 1000),))
    assert 0 < pack.num_bytes(layout) <= 4 * layout.size


@pytest.mark.slow
@pytest.mark.parametrize("pack", [p for p in FEEDBACKS if isinstance(p.codec, Codec)], ids=repr)
def test_sent_values_and_residual_add_up_to_the_updates(pack: ErrorFeedback) -> None:
    produced_N, sent_N = torch.zeros(NUM), torch.zeros(NUM)
    memory: Memory = pack.init(WHOLE, produced_N)
    for seed in range(50):
        delta_N = random(seed)
        packed, memory = pack.update(delta_N, memory, step_context(seed))
        produced_N += delta_N
        sent_N += opened(pack, packed)
    assert isinstance(memory, tuple)
    residual_N, _ = memory
    assert isinstance(residual_N, Tensor)
    torch.testing.assert_close(sent_N + residual_N, produced_N, rtol=1e-5, atol=1e-4)


@pytest.mark.parametrize("pack", FEEDBACKS, ids=repr)
def test_feedback_has_no_bound(pack: ErrorFeedback) -> None:
    assert pack.bound(1.0) is None


@pytest.mark.parametrize("codec", [c for c in CODECS if getattr(c, "divisible", False)], ids=repr)
@pytest.mark.parametrize("size", [1, 17, 40, 4100])
def test_a_part_of_a_packet_decodes_to_the_same_values(codec: Codec, size: int) -> None:
    delta_N = torch.randn(size, generator=torch.Generator().manual_seed(size))
    packed = codec.encode(delta_N, step_context())
    whole_N = codec.decode(packed, delta_N, step_context())
    length = math.lcm(codec.block, 8) * max(1, size // 3 // math.lcm(codec.block, 8))
    for start in range(0, size, length):
        part = codec.part(packed, size, slice(start, start + length))
        assert part.numel() == codec.packet_bytes(length)
        found_P = codec.decode(part, torch.zeros(length), step_context())
        expected_P = whole_N[start : start + length]
        assert torch.equal(found_P[: expected_P.numel()], expected_P)
