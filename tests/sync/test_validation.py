"""Errors for what is no valid strategy."""

from __future__ import annotations

import math
import re
from collections.abc import Callable

import pytest
import torch

from coterie.errors import StrategyError, TrainingError
from coterie.sync.aggregation import Median
from coterie.sync.async_server import Push
from coterie.sync.codecs import (
    E3M0,
    Bf16,
    ChunkTopK,
    Codec,
    ErrorFeedback,
    Fp16,
    Int4,
    Int8,
    PowerSGD,
    RandomK,
    RotatedSign,
    Sign,
    Stochastic,
    TopK,
)
from coterie.sync.exchange import Reduce
from coterie.sync.gossip import Gossip, Pairs
from coterie.sync.groups import Islands, Pipeline
from coterie.sync.outer_optimizers import DelayedNesterov, Outer, OuterAdam
from coterie.sync.privacy import Noise
from coterie.sync.strategy import Strategy, chain
from coterie.sync.transforms import Clip, Discount, DyLU, Even, Every, Only, Prox, Transform
from coterie.types import Layout, StepContext

MEAN = Reduce(weighted=False, transport="server")
NAMED = Islands((("a",), ("b", "c")))


@pytest.mark.parametrize(
    "strategy",
    [
        chain(Clip(1.0), Int8(), Reduce(), Clip(1.0)),
        chain(Every(8), Only("a.*"), Only("*.b"), Clip(1.0), Reduce(), Clip(2.0), Outer(1.0)),
        chain(Every(8), Prox(0.1), Even(), Clip(1.0), Reduce(Median()), OuterAdam(0.1)),
        chain(Every(8), Islands(2), ErrorFeedback(PowerSGD()), Reduce(), Outer(1.0)),
        chain(Every(8), NAMED, Reduce(), Outer(1.0)),
        chain(Every(8), Pipeline(("1",)), Reduce(), Outer(1.0)),
        chain(Every(8), Pipeline(("1",), crew=("b", "a")), Reduce(), Outer(1.0)),
        chain(Every(8, fragments=4, overlap=1), ErrorFeedback(Int4()), Reduce(), Outer(1.0)),
        chain(DyLU(8), ErrorFeedback(TopK()), Push(), Discount(), DelayedNesterov(0.7)),
        chain(Every(8), Clip(1.0), Noise(1.0), Reduce(), Outer(1.0)),
        chain(Every(8), Clip(1.0), MEAN, Noise(1.0), Outer(1.0)),
        chain(Clip(1.0), MEAN, Noise(1.0)),
        chain(Every(1), Only("a"), Gossip("ring"), Clip(1.0), Outer(1.0)),
        chain(RandomK(0.5), Reduce()),
    ],
    ids=repr,
)
def test_valid_strategies_are_accepted(strategy: Strategy) -> None:
    assert Strategy(strategy.transforms) == strategy


@pytest.mark.parametrize(
    ("transforms", "message"),
    [
        ((), "chain() has no exchange, so the agents would never synchronise"),
        ((Clip(1.0),), "chain(Clip(1.0)) has no exchange, so the agents would never synchronise"),
        ((Reduce(), Reduce()), "chain(Reduce(), Reduce()) has 2 exchanges"),
        ((Every(2), Reduce(), Gossip(), Outer(1.0)), "Gossip(), Outer(1.0)) has 2 exchanges"),
        (
            (Clip(1.0), Every(2), Reduce(), Outer(1.0)),
            "Every(2) comes after a transform that is not local",
        ),
        ((Every(2), Every(2), Reduce(), Outer(1.0)), "repeats a kind of local transform"),
        ((Every(2), DyLU(2), Reduce(), Outer(1.0)), "repeats a kind of local transform"),
        ((Every(2), Islands(2), Pipeline(("1",)), Reduce(), Outer(1.0)), "Keep one of each"),
        ((Islands(2), Reduce()), "Did you mean chain(Every(8), Islands(2), Reduce())?"),
        ((Prox(0.1), Every(2), Reduce(), Outer(1.0)), "Prox(0.1) applies to local steps"),
        ((Reduce(), Every(2)), "Every(2) is after the exchange. Put it first"),
        ((Int8(), Clip(1.0), Reduce()), "Int8() is not next to the exchange"),
        ((Reduce(), Int8()), "Int8() is not next to the exchange"),
        ((Fp16(), ErrorFeedback(Int8()), Reduce()), "Put one codec directly before the exchange"),
        ((Reduce(), Only("trunk.*")), "Only('trunk.*') is after the exchange. Put it before"),
        ((Every(2), Reduce(), Even(), Outer(1.0)), "Even() is after the exchange"),
        ((Every(2), Discount(), Push(), Outer(1.0)), "Discount() is before the exchange"),
        ((Every(2), Outer(1.0), Reduce()), "Outer(1.0) is before the exchange. Put it after"),
        (("Reduce()",), "'Reduce()' in chain(Reduce()) is not a transform"),
        ((Reduce,), "Reduce'>) is not a transform"),
        ((Median(), Reduce()), "Median() in chain(Median(), Reduce()) is not a transform"),
    ],
)
def test_transforms_out_of_order_are_rejected(
    transforms: tuple[Transform, ...], message: str
) -> None:
    with pytest.raises(StrategyError, match=re.escape(message)):
        chain(*transforms)


@pytest.mark.parametrize(
    ("transforms", "message"),
    [
        ((Every(2), Reduce()), "Did you mean chain(Every(2), Reduce(), Outer(1.0))?"),
        ((Every(2), Gossip()), "Did you mean chain(Every(2), Gossip(), Outer(1.0))?"),
        (
            (Reduce(), Outer(0.5)),
            "Did you mean chain(Every(8), Reduce(), Outer(0.5)), or chain(Reduce())?",
        ),
        ((Every(2), Reduce(), Outer(1.0), Outer(1.0)), "has 2 outer optimizers"),
        ((Every(2), Push(), Outer(1.0), OuterAdam(1.0)), "has 2 outer optimizers"),
    ],
)
def test_local_steps_need_one_outer_optimizer_and_gradients_none(
    transforms: tuple[Transform, ...], message: str
) -> None:
    with pytest.raises(StrategyError, match=re.escape(message)):
        chain(*transforms)


@pytest.mark.parametrize("pack", [Int8(), ErrorFeedback(Sign()), RandomK()], ids=repr)
@pytest.mark.parametrize("exchange", [Gossip(), Pairs()], ids=repr)
def test_codecs_need_an_exchange_with_consensus(pack: Transform, exchange: Transform) -> None:
    with pytest.raises(StrategyError, match=re.escape(f"Remove {pack}")):
        chain(Every(2), pack, exchange, Outer(1.0))


@pytest.mark.parametrize(
    ("transforms", "message"),
    [
        ((Gossip(),), "Gossip() needs local steps"),
        ((Pairs(),), "Pairs() needs local steps"),
        ((Push(),), "Push() needs local steps"),
        ((Every(2), Reduce(), Discount(), Outer(1.0)), "Discount needs Push()"),
        ((Every(2), Gossip(), Discount(), Outer(1.0)), "Discount needs Push()"),
        ((PowerSGD(), Reduce(Median())), "PowerSGD() is computed by all-reduces"),
        ((PowerSGD(), Reduce(transport="server")), "computed by all-reduces"),
        (
            (Every(2), ErrorFeedback(RandomK()), Push(), Outer(1.0)),
            "computed by all-reduces",
        ),
        (
            (Every(4, fragments=2), Gossip(), Outer(1.0)),
            "overlap need a peer-to-peer",
        ),
        (
            (Every(4, overlap=1), Push(), Outer(1.0)),
            "overlap need a peer-to-peer",
        ),
        (
            (Every(4, overlap=1), MEAN, Outer(1.0)),
            "overlap need a peer-to-peer",
        ),
        (
            (Every(4, fragments=2), Islands(2), Reduce(), Outer(1.0)),
            "overlap cannot be combined with Islands",
        ),
        (
            (Every(4, overlap=1), Only("a"), Reduce(), Outer(1.0)),
            "overlap cannot be combined with Islands",
        ),
        (
            (Every(4), Islands(2), Gossip(), Outer(1.0)),
            "Pipeline need a peer-to-peer",
        ),
        ((Every(4), Islands(2), Push(), Outer(1.0)), "Pipeline need a peer-to-peer"),
        (
            (Every(4), Pipeline(("1",)), MEAN, Outer(1.0)),
            "Pipeline need a peer-to-peer",
        ),
        ((Every(4), Islands(2), Prox(0.1), Reduce(), Outer(1.0)), "Remove Prox(...)"),
    ],
)
def test_conflicting_transforms_are_rejected(
    transforms: tuple[Transform, ...], message: str
) -> None:
    with pytest.raises(StrategyError, match=re.escape(message)):
        chain(*transforms)


@pytest.mark.parametrize(
    ("transforms", "message"),
    [
        ((Noise(1.0), Reduce()), "Clip(1.0) before it"),
        ((MEAN, Noise(1.0)), "Clip(1.0) before it"),
        ((Clip(1.0), Even(), Noise(1.0), Reduce()), "nothing in between that raises the norm"),
        ((Clip(1.0), ErrorFeedback(Int8()), MEAN, Noise(1.0)), "nothing in between that raises"),
        ((Clip(1.0), Reduce(), Noise(1.0)), "must directly follow a server's"),
        (
            (Clip(1.0), Reduce(transport="server"), Noise(1.0)),
            "must directly follow a server's",
        ),
        (
            (Clip(1.0), Reduce(weighted=False), Noise(1.0)),
            "must directly follow a server's",
        ),
        (
            (Clip(1.0), Reduce(Median(), weighted=False, transport="server"), Noise(1.0)),
            "must directly follow a server's",
        ),
        ((Clip(1.0), MEAN, Clip(1.0), Noise(1.0)), "must directly follow a server's"),
        ((Clip(1.0), Noise(1.0), MEAN, Noise(1.0)), "Clip(1.0) before it"),
        ((Clip(1.0), Noise(1.0), Clip(1.0), MEAN, Noise(1.0)), "Noise can be added only once"),
    ],
)
def test_noise_without_a_guarantee_is_rejected(
    transforms: tuple[Transform, ...], message: str
) -> None:
    local_steps = (
        (Every(2),) if any(isinstance(transform, Even) for transform in transforms) else ()
    )
    outer = (Outer(1.0),) if local_steps else ()
    with pytest.raises(StrategyError, match=re.escape(message)):
        chain(*local_steps, *transforms, *outer)


@pytest.mark.parametrize(
    ("write", "message"),
    [
        (lambda: Every(0), "local steps in .* must be a positive integer"),
        (lambda: Every(10, fragments=3), "must divide the number of local steps"),
        (lambda: Every(10, fragments=0), "must divide the number of local steps"),
        (lambda: Every(8, overlap=8), "must be between 0 and 7 steps"),
        (lambda: Every(8, fragments=4, overlap=2), "must be between 0 and 1 steps"),
        (lambda: Every(8, overlap=-1), "overlap in .* must be between 0"),
        (lambda: Every(8, mix=1.0), "mix in .* must be at least 0"),
        (lambda: DyLU(0), "must be a positive integer"),
        (lambda: Reduce(quorum=2), "needs a parameter server"),
        (lambda: Push(max_staleness=0), "`max_staleness` must be a positive integer"),
        (lambda: Gossip("star"), "one of exponential, ring, complete"),
        (lambda: Pairs(0.0), "must be above 0 and at most 1"),
        (lambda: Islands((("a", "b"), ("b",))), "every name once"),
        (lambda: Islands(0), "a number of groups"),
        (lambda: Islands(()), "a number of groups"),
        (lambda: Pipeline(()), "names of the modules"),
        (lambda: Pipeline(("1", "1")), "distinct names"),
        (lambda: Pipeline(("1",), micro_batches=0), "number of micro-batches"),
        (lambda: TopK(0.0), "density in .* must be above 0"),
        (lambda: ChunkTopK(8, 9), "between 1 and the chunk size"),
        (lambda: Noise(0.0), "above zero"),
        (lambda: ErrorFeedback(Clip(1.0)), "ErrorFeedback needs a codec"),
        (lambda: ErrorFeedback(ErrorFeedback(Int8())), "ErrorFeedback needs a codec"),
    ],
)
def test_invalid_arguments_are_rejected(write: Callable[[], object], message: str) -> None:
    with pytest.raises(StrategyError, match=message):
        write()


CODECS: list[Codec] = [
    Fp16(),
    Bf16(),
    Int8(),
    Int4(),
    E3M0(),
    Sign(),
    RotatedSign(),
    Stochastic(),
    Stochastic(16),
    TopK(0.5),
    ChunkTopK(8, 2),
]


@pytest.mark.parametrize("codec", CODECS, ids=repr)
@pytest.mark.parametrize("broken", [math.nan, math.inf, -math.inf])
def test_codecs_reject_non_finite_values(codec: Codec, broken: float) -> None:
    delta_N = torch.ones(10)
    delta_N[7] = broken
    with pytest.raises(TrainingError, match=re.escape(f"{codec} cannot compress")):
        codec.encode(delta_N, StepContext())


@pytest.mark.parametrize("codec", CODECS, ids=repr)
@pytest.mark.parametrize("num_bytes", [-1, 1])
def test_packets_of_another_length_are_rejected(codec: Codec, num_bytes: int) -> None:
    like_N = torch.zeros(10)
    packed = torch.zeros(codec.packet_bytes(10) + num_bytes, dtype=torch.uint8)
    with pytest.raises(TrainingError, match=f"bytes instead of {codec.packet_bytes(10)}"):
        codec.decode(packed, like_N, StepContext())


@pytest.mark.parametrize("sketch", [RandomK(0.5), PowerSGD(1)], ids=repr)
@pytest.mark.parametrize("broken", [math.nan, math.inf])
def test_sketches_reject_non_finite_values(sketch: RandomK | PowerSGD, broken: float) -> None:
    layout, delta_N = Layout(("w",), ((4, 5),)), torch.full((20,), broken)
    talk = sketch.synchronize(delta_N, 1.0, sketch.init(layout, delta_N), layout, StepContext())
    with pytest.raises(TrainingError, match="NaN, infinity"):
        next(talk)
