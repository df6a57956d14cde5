"""Synchronisations by collective operations equal the reference, for any strategy and group size.

All members run in memory, one operation at a time, so that a case in which members would wait for
each other forever fails. Legend of shape suffixes: N values of the flat vector, K shared ones.
"""

from __future__ import annotations

import inspect
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from typing import Any

import pytest
import torch
from torch import Tensor

from coterie.errors import TrainingError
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
    Stochastic,
    TopK,
)
from coterie.sync.collective_ops import (
    AllGather,
    AllReduce,
    AllToAll,
    Collective,
    CollectiveOp,
    SendRecv,
)
from coterie.sync.exchange import Reduce, RoundContext, SyncResult, part_size
from coterie.sync.gossip import GRAPHS, Gossip, NeighbourExchange, Pairs
from coterie.sync.outer_optimizers import Outer
from coterie.sync.privacy import Noise
from coterie.sync.recipes import RECIPE_NAMES, RECIPES
from coterie.sync.strategy import LocalContribution, Memories, Strategy, chain
from coterie.sync.transforms import Clip, Even, Every, Only
from coterie.types import BYTES_PER_VALUE, Layout, Message, StepContext

VALUE_BYTES = 4
LAYOUT = Layout(("trunk.a", "trunk.b", "scale", "head"), ((5, 4), (2,), (), (4, 5)))
NUM = LAYOUT.size  # 43: no multiple of a block
MEMBERS = ("m3", "m0", "m4", "m1", "m2")  # not sorted by name
WEIGHTS = (7.0, 1.0, 3.0, 2.0, 5.0)
SCORES = (0.5, 0.125, 0.75, 1.0, 0.3125)

PACKS: tuple[Pack, ...] = (
    Fp16(),
    Bf16(),
    Int8(block=4),
    Int4(block=4),
    E3M0(block=4),
    Sign(block=4),
    RotatedSign(),
    Stochastic(8, block=4),
    Stochastic(4, block=4),
    Stochastic(16),
    TopK(0.2),
    ChunkTopK(8, 2),
    RandomK(0.25),
    PowerSGD(1),
)
RULES: tuple[AggregationRule, ...] = (
    Mean(),
    Median(),
    TrimmedMean(0),
    TrimmedMean(1),
    Krum(0),
    MultiKrum(0, keep=2),
    CentredClip(),
    Kin(),
)
BY_RECIPE: dict[str, tuple[Any, ...]] = {
    "power-sgd": (1,),
    "hierarchical": (8, 2),
    "pipeline": (8, ("2",)),
    "dp-fedavg": (8, 1.0, 1.1),
}


def written(name: str) -> Strategy:
    """A recipe with valid arguments."""
    needed = inspect.signature(RECIPES[name]).parameters.values()
    plain = [8 for each in needed if each.default is inspect.Parameter.empty]
    return RECIPES[name](*BY_RECIPE.get(name, plain))


FEEDBACK = [chain(ErrorFeedback(pack), Reduce()) for pack in PACKS]  # type: ignore[arg-type]
STRATEGIES: list[Strategy] = list(
    dict.fromkeys(
        [
            *map(written, RECIPE_NAMES),
            *FEEDBACK,
            *(chain(pack, Reduce()) for pack in PACKS),
            *(chain(Reduce(rule)) for rule in RULES),
            *(chain(Int8(block=4), Reduce(rule)) for rule in RULES),
            *(chain(ErrorFeedback(E3M0(block=4)), Reduce(rule)) for rule in RULES),
            *(chain(Every(4), Gossip(graph), Outer(1.0)) for graph in GRAPHS),
            chain(Every(4), Only("trunk.*"), Gossip("ring"), Outer(0.5)),
            chain(Every(4), Pairs(0.25), Outer(0.7, 0.5, nesterov=True)),
            chain(Every(4), Only("trunk.*"), Pairs(), Outer(1.0)),
            chain(Every(8, fragments=4), Reduce(), Outer(1.0)),
            chain(Every(8, fragments=2), ErrorFeedback(Int8(block=4)), Reduce(), Outer(1.0)),
            chain(Every(8, fragments=2), ErrorFeedback(PowerSGD(1)), Reduce(), Outer(1.0)),
            chain(Every(8, fragments=4), Reduce(Median()), Outer(1.0)),
            chain(Only("trunk.*"), ErrorFeedback(PowerSGD(1)), Reduce()),
            chain(Only("trunk.*"), Clip(1.0), Fp16(), Reduce(weighted=False)),
            chain(Clip(1.0), Noise(0.5), Reduce()),
            chain(Every(4), Even(), Int8(block=4), Reduce(weighted="score"), Outer(1.0)),
            chain(Reduce(weighted="score")),
            chain(ErrorFeedback(PowerSGD(1)), Reduce(weighted="score")),
            chain(Reduce(TrimmedMean(1), weighted=False)),
            chain(Reduce(weighted=False)),
        ]
    )
)
PEER_TO_PEER = [s for s in STRATEGIES if s.exchange.transport == "peer-to-peer"]


@dataclass
class Round:
    """What each member requested, sent and got in a round."""

    requests: dict[str, list[CollectiveOp]] = field(default_factory=dict)
    payloads: dict[str, Tensor] = field(default_factory=dict)
    results: dict[str, SyncResult] = field(default_factory=dict)
    memories: dict[str, Memories] = field(default_factory=dict)
    contexts: dict[str, RoundContext] = field(default_factory=dict)

    @property
    def vectors(self) -> list[Tensor]:
        return [each.vector_K for each in self.results.values()]

    @property
    def kinds(self) -> list[type[CollectiveOp]]:
        return [type(request) for request in next(iter(self.requests.values()))]


def shape_of(request: CollectiveOp) -> tuple[Any, ...]:
    """What must be equal in the requests of all members."""
    sent = request.parts if isinstance(request, AllToAll) else (request.vector_N,)
    assert all(each.dim() == 1 for each in sent)
    among = () if isinstance(request, SendRecv) else request.among
    return type(request), among, [each.numel() for each in sent], {each.dtype for each in sent}


def answers_to(requests: Mapping[str, CollectiveOp]) -> dict[str, Any]:
    """The result of a collective operation for each member."""
    first, *others = requests.values()
    assert all(shape_of(request) == shape_of(first) for request in others)
    answers: dict[str, Any] = {}
    for position, (name, request) in enumerate(requests.items()):
        if isinstance(request, AllReduce):
            rows = [each.vector_N for each in requests.values() if isinstance(each, AllReduce)]
            answers[name] = torch.stack(rows).sum(0)
        elif isinstance(request, AllGather):
            rows = [each.vector_N for each in requests.values() if isinstance(each, AllGather)]
            answers[name] = [row.clone() for row in rows]
        elif isinstance(request, AllToAll):
            parts = [each.parts for each in requests.values() if isinstance(each, AllToAll)]
            answers[name] = [own_parts[position].clone() for own_parts in parts]
        else:
            origin = requests[request.origin]
            assert isinstance(origin, SendRecv)
            assert origin.to == name, "the sender sends to another member"
            answers[name] = origin.vector_N.clone()
    return answers


def run_collectives(
    collectives: Mapping[str, Collective[Any]],
) -> tuple[dict[str, list[CollectiveOp]], dict[str, Any]]:
    """Run all members in step: the requests and the return value of each."""
    requested: dict[str, list[CollectiveOp]] = {name: [] for name in collectives}
    answers, ends = dict.fromkeys(collectives), {}
    while True:
        requests: dict[str, CollectiveOp] = {}
        for name, collective in collectives.items():
            try:
                requests[name] = collective.send(answers[name])
            except StopIteration as end:
                ends[name] = end.value
        if not requests:
            return requested, ends
        assert not ends, f"{', '.join(ends)} ended while {', '.join(requests)} wait"
        for name, request in requests.items():
            requested[name].append(request)
        answers = answers_to(requests)


def ctx_of(name: str, number: int) -> StepContext:
    generator = torch.Generator().manual_seed(1000 * number + int(name[1:]))
    return StepContext(
        round=number, generator=generator, num_steps=4, mean_steps=4.0, num_members=5
    )


def vector(seed: int, scale: float = 1.0) -> Tensor:
    return scale * torch.randn(NUM, generator=torch.Generator().manual_seed(seed))


def weights_of(strategy: Strategy, num: int, silent: int | None) -> dict[str, float]:
    scored = strategy.exchange.weighted == "score"
    weights = dict(zip(MEMBERS[:num], SCORES if scored else WEIGHTS, strict=False))
    if silent is not None:
        weights[MEMBERS[silent]] = 0.0
    return weights


def play_round(
    strategy: Strategy,
    weights: Mapping[str, float],
    number: int = 1,
    memories: Mapping[str, Memories] | None = None,
    garbage: Mapping[str, Tensor] | None = None,
) -> Round:
    """Play one round; members in `garbage` send that instead of their payload."""
    played, names = Round(), tuple(weights)
    planned = dict(zip(names, WEIGHTS, strict=False))
    collectives = {}
    for name in names:
        delta_N, global_params_N = vector(100 * number + int(name[1:])), vector(7 + int(name[1:]))
        ctx = ctx_of(name, number)
        memory = memories[name] if memories else strategy.init(LAYOUT, delta_N)
        payload, memory = strategy.encode(delta_N, global_params_N, memory, LAYOUT, ctx)
        played.payloads[name] = payload
        if garbage and name in garbage:
            payload = garbage[name][: payload.numel()].to(payload.dtype)
        context = strategy.round_context(name, names, planned, delta_N, LAYOUT, ctx)
        played.contexts[name] = context
        message = Message(name, payload, weights[name])
        collectives[name] = strategy.synchronize(message, memory, context, LAYOUT)
    played.requests, ends = run_collectives(collectives)
    for name, (result, memory) in ends.items():
        played.results[name], played.memories[name] = result, memory
    return played


@cache
def first_round(strategy: Strategy, num: int, silent: int | None) -> Round:
    """Play the first round of a case once, for all tests that only read it."""
    return play_round(strategy, weights_of(strategy, num, silent))


def reference(strategy: Strategy, played: Round, weights: Mapping[str, float]) -> dict[str, Tensor]:
    """The result of `Exchange.combine` for the unpacked payloads."""
    rows = {
        name: strategy.decode(payload, played.contexts[name].like_K, played.contexts[name].ctx)
        for name, payload in played.payloads.items()
    }
    messages = [Message(name, row, weights[name]) for name, row in rows.items()]
    exchange = strategy.exchange
    if isinstance(exchange, NeighbourExchange):
        number = next(iter(played.contexts.values())).ctx.round
        return dict(zip(rows, exchange.synchronize_round(messages, number), strict=True))
    return dict(zip(rows, exchange.combine(messages), strict=True))


def repacked(context: RoundContext, vector_K: Tensor) -> Tensor:
    """A vector after each part was packed and unpacked."""
    codec, ctx = context.codec, context.ctx
    assert codec is not None
    parts = vector_K.split(part_size(context))
    return torch.cat([codec.decode(codec.encode(part, ctx), part, ctx) for part in parts])


def cases_of(strategies: Sequence[Strategy]) -> list[tuple[Strategy, int, int | None]]:
    """Each strategy with valid numbers of members, one of them without samples or none."""
    cases: list[tuple[Strategy, int, int | None]] = []
    for strategy in strategies:
        least = strategy.exchange.required_members()
        cases += [(strategy, num, None) for num in (1, 2, 3, 5) if num >= least]
        if least < len(MEMBERS):
            cases.append((strategy, 5, 2))
    return cases


def ids(cases: Sequence[tuple[Strategy, int, int | None]]) -> list[Any]:
    names = [f"{s!r}-{num}{'' if silent is None else '-one-silent'}" for s, num, silent in cases]
    return [pytest.param(*case, id=name) for case, name in zip(cases, names, strict=True)]


CASES = cases_of(PEER_TO_PEER)
every_case = pytest.mark.parametrize(("strategy", "num", "silent"), ids(CASES))


def test_all_recipes_and_collectives_are_tested_here() -> None:
    assert {written(name) for name in RECIPE_NAMES} <= set(STRATEGIES)
    kinds = {tuple(first_round(s, 5, None).kinds) for s in PEER_TO_PEER}
    assert kinds >= {
        (AllReduce,),
        (AllGather,),
        (AllToAll, AllGather),
        (AllReduce, AllReduce),
        (SendRecv,),
    }


@pytest.mark.slow
@pytest.mark.parametrize(("strategy", "num", "silent"), list(ids(CASES)))
def test_collectives_equal_the_reference(strategy: Strategy, num: int, silent: int | None) -> None:
    weights = weights_of(strategy, num, silent)
    played = first_round(strategy, num, silent)
    if strategy.sketch is not None:  # linear: as if one member sent the mean
        mean_K = next(iter(reference(strategy, played, weights).values()))
        layout, like = strategy.shared(LAYOUT, 1), mean_K
        memory = strategy.sketch.init(layout, like)
        alone = strategy.sketch.synchronize(mean_K, 1.0, memory, layout, StepContext(round=1))
        _, ends = run_collectives({"m0": alone})
        for found_K in played.vectors:
            torch.testing.assert_close(found_K, ends["m0"][0], rtol=1e-4, atol=1e-5)
        return
    counted_weights = {name: weight for name, weight in weights.items() if weight or silent is None}
    payloads = {name: played.payloads[name] for name in counted_weights}
    counted = Round(payloads=payloads, contexts=played.contexts)
    if not strategy.exchange.has_consensus:
        if silent is None:
            expected = reference(strategy, counted, counted_weights)
            for name, result in played.results.items():
                assert torch.equal(result.vector_K, expected[name])
        return
    expected_K = next(iter(reference(strategy, counted, counted_weights).values()))
    context = next(iter(played.contexts.values()))
    in_parts = played.kinds == [AllToAll, AllGather]
    exact = played.kinds == [AllGather] or (in_parts and context.pack is None)
    for found_K in played.vectors:
        if exact:
            assert torch.equal(found_K, expected_K)
        elif played.kinds == [AllReduce]:
            torch.testing.assert_close(found_K, expected_K, rtol=1e-5, atol=1e-6)
        elif not isinstance(context.codec, Stochastic):
            torch.testing.assert_close(found_K, repacked(context, expected_K), rtol=1e-5, atol=1e-6)


@pytest.mark.slow
@every_case
def test_results_are_equal_on_all_members_to_the_bit(
    strategy: Strategy, num: int, silent: int | None
) -> None:
    weights = weights_of(strategy, num, silent)
    played = first_round(strategy, num, silent)
    size = strategy.shared(LAYOUT, 1).size
    for result in played.results.values():
        assert result.vector_K.shape == (size,)
        assert result.vector_K.isfinite().all()
    if strategy.exchange.has_consensus:
        first, *others = played.results.values()
        assert all(torch.equal(first.vector_K, other.vector_K) for other in others)
        assert all(other.weights == first.weights for other in others)
        assert {m for m, w in first.weights.items() if w > 0} == {m for m in weights if weights[m]}


@pytest.mark.slow
@every_case
def test_payloads_have_num_bytes(strategy: Strategy, num: int, silent: int | None) -> None:
    fragments = strategy.local_steps.fragments if strategy.local_steps else 1
    weights, measured = weights_of(strategy, num, silent), []
    for number in range(1, fragments + 1):
        is_first = number == 1
        played = (
            first_round(strategy, num, silent)
            if is_first
            else play_round(strategy, weights, number)
        )
        context, num_bytes = played.contexts[MEMBERS[0]], strategy.num_bytes(LAYOUT)
        for requests in played.requests.values():
            if played.kinds == [AllToAll, AllGather]:
                scattered, gathered = requests
                assert isinstance(scattered, AllToAll)
                assert isinstance(gathered, AllGather)
                sent_bytes = sum(part.nbytes for part in scattered.parts) - num * BYTES_PER_VALUE
                assert sent_bytes <= num * gathered.vector_N.nbytes
                assert 2 * gathered.vector_N.nbytes < num_bytes
                measured.append(num_bytes)
                continue
            kinds = played.kinds
            total = sum(each.vector_N.nbytes for each in requests if not isinstance(each, AllToAll))
            num_weights = 1 if AllGather in kinds else num if AllReduce in kinds else len(requests)
            times = max(1, len(requests)) if SendRecv in kinds else 1
            measured.append((total - 4 * num_weights) // times if requests else num_bytes)
            assert context.like_K.dtype == torch.float32
    assert max(measured) == strategy.num_bytes(LAYOUT)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "num", "silent"), ids([case for case in CASES if case[2] is not None])
)
def test_members_of_weight_zero_do_not_contribute(
    strategy: Strategy, num: int, silent: int
) -> None:
    weights, silent_member = weights_of(strategy, num, silent), MEMBERS[silent]
    plain = first_round(strategy, num, silent)
    own = plain.payloads[silent_member]
    other = torch.full_like(own, torch.nan) if own.is_floating_point() else own.flip(0)
    if strategy.pack is not None:  # any packet that the codec made can be decoded
        ctx = ctx_of(silent_member, 1)
        memory = strategy.init(LAYOUT, vector(9))
        other, _ = strategy.encode(vector(9, 1e4), vector(9), memory, LAYOUT, ctx)
    spoiled = play_round(strategy, weights, garbage={silent_member: other})
    for name, result in spoiled.results.items():
        if name != silent_member or strategy.exchange.has_consensus:
            assert torch.equal(result.vector_K, plain.results[name].vector_K)


@pytest.mark.parametrize(
    "strategy", [s for s in PEER_TO_PEER if s.exchange.has_consensus], ids=repr
)
def test_a_round_without_contributions_fails_on_all_members(strategy: Strategy) -> None:
    with pytest.raises(TrainingError, match="No agent produced a finite update"):
        play_round(strategy, dict.fromkeys(MEMBERS, 0.0))


@pytest.mark.slow
@pytest.mark.parametrize("strategy", PEER_TO_PEER, ids=repr)
def test_collectives_modify_no_input_and_can_be_repeated(strategy: Strategy) -> None:
    weights = weights_of(strategy, 5, None)
    before = first_round(strategy, 5, None)
    fragments = strategy.local_steps.fragments if strategy.local_steps else 1
    number = 1 + fragments
    first = play_round(strategy, weights, number, before.memories)
    again = play_round(strategy, weights, number, before.memories)
    for name in weights:
        assert torch.equal(first.results[name].vector_K, again.results[name].vector_K)


def landed(strategy: Strategy, played: Round, name: str, memory: Memories, number: int) -> Memories:
    """A member's memory after the round."""
    zeros_N = torch.zeros(NUM)
    contribution = LocalContribution(zeros_N, zeros_N, played.payloads[name])
    vector_K = played.results[name].vector_K
    return strategy.apply(vector_K, contribution, memory, LAYOUT, ctx_of(name, number))[1]


def total_residual(strategy: Strategy, memory: Memories, share: float, own_part: slice) -> Tensor:
    """A member's share of its residual, and the residual of the part that it combines."""
    index = strategy.transforms.index(strategy.exchange)
    feedback_N, _ = memory[index - 1]  # type: ignore[misc]
    part_residual_N = memory[index]
    residual_N = share * feedback_N  # type: ignore[operator]
    if isinstance(part_residual_N, Tensor):
        assert not part_residual_N[: own_part.start].any()
        assert not part_residual_N[own_part.stop :].any()
        residual_N = residual_N + part_residual_N
    assert isinstance(residual_N, Tensor)
    return residual_N


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "num", "silent"),
    ids(
        [
            (s, n, i)
            for at, s in enumerate(FEEDBACK)
            for n, i in ((2, 1) if at % 2 else (5, 2), (3, None))
        ]
    ),
)
def test_results_and_residuals_add_up_to_the_updates(
    strategy: Strategy, num: int, silent: int | None
) -> None:
    weights = weights_of(strategy, num, silent)
    share = {name: weight / sum(weights.values()) for name, weight in weights.items()}
    total_N, landed_N = torch.zeros(NUM), torch.zeros(NUM)
    memories = {name: strategy.init(LAYOUT, total_N) for name in weights}
    for number in range(1, 13):
        played = play_round(strategy, weights, number, memories)
        total_N += sum(
            (part * vector(100 * number + int(name[1:])) for name, part in share.items()),
            torch.zeros(NUM),
        )
        landed_N += played.vectors[0]
        memories = {n: landed(strategy, played, n, played.memories[n], number) for n in weights}
    residual_N = torch.zeros(NUM)
    for position, name in enumerate(weights):
        size = part_size(played.contexts[name])
        own_part = slice(position * size, (position + 1) * size)
        residual_N += total_residual(strategy, memories[name], share[name], own_part)
    torch.testing.assert_close(landed_N + residual_N, total_N, rtol=1e-4, atol=1e-4)
    assert residual_N.norm() < 12 * total_N.norm(), "residuals must not grow without limit"


def test_half_floats_in_parts_are_close_to_gathering() -> None:
    strategy = chain(Fp16(), Reduce())
    weights = weights_of(strategy, 5, None)
    played = play_round(strategy, weights)
    assert played.kinds == [AllToAll, AllGather]
    exact_K = next(iter(reference(strategy, played, weights).values()))
    torch.testing.assert_close(played.vectors[0], exact_K, rtol=2**-10, atol=1e-6)


@pytest.mark.parametrize("num", [1, 2, 5])
@pytest.mark.parametrize("sketch", [PowerSGD(4), RandomK(1.0)], ids=repr)
def test_an_exact_sketch_equals_all_reduce(sketch: PowerSGD | RandomK, num: int) -> None:
    sketched, plain = chain(ErrorFeedback(sketch), Reduce()), chain(Reduce())
    weights = weights_of(plain, num, None)
    left, right = play_round(sketched, weights), play_round(plain, weights)
    torch.testing.assert_close(left.vectors[0], right.vectors[0], rtol=1e-6, atol=1e-6)


def test_exchange_in_parts_moves_fewer_bytes_than_gathering() -> None:
    strategy = chain(Int8(block=4), Reduce())
    requests = play_round(strategy, weights_of(strategy, 5, None)).requests["m0"]
    scattered, gathered = requests
    assert isinstance(scattered, AllToAll)
    assert isinstance(gathered, AllGather)
    sent = sum(part.nbytes for part in scattered.parts) + 4 * gathered.vector_N.nbytes
    assert sent < 4 * strategy.num_bytes(LAYOUT)


def test_indivisible_packets_are_gathered() -> None:
    strategy = chain(TopK(0.9), Reduce())
    assert play_round(strategy, weights_of(strategy, 5, None)).kinds == [AllGather]
    assert isinstance(strategy.pack, Codec)
    assert not strategy.pack.divisible


@pytest.mark.parametrize("graph", GRAPHS)
def test_gossip_preserves_the_mean(graph: str) -> None:
    strategy = chain(Every(4), Gossip(graph), Outer(1.0))
    for number in range(1, 5):
        played = play_round(strategy, weights_of(strategy, 5, None), number)
        mean_K = torch.stack(list(played.payloads.values())).mean(0)
        torch.testing.assert_close(torch.stack(played.vectors).mean(0), mean_K)


def test_exponential_gossip_reaches_the_mean() -> None:
    """After log2(n) rounds among a power of two of members, all hold the plain mean."""
    exchange = Gossip("exponential")
    rows = [Message(f"m{i}", torch.tensor([float(i)]), 1.0) for i in range(4)]
    for number in (1, 2):
        mixed = exchange.synchronize_round(rows, number)
        rows = [replace(m, payload=row) for m, row in zip(rows, mixed, strict=True)]
    assert [float(message.payload) for message in rows] == [1.5] * 4
