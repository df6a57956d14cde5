"""Strategies that must equal simpler ones, or plain torch.optim.

Legend of shape suffixes: N parameters, M members, B samples of a batch.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

import pytest
import torch
from torch import Tensor, nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from coterie.sync.aggregation import AggregationRule, Krum, Mean, Median, MultiKrum, TrimmedMean
from coterie.sync.async_server import Push
from coterie.sync.codecs import ErrorFeedback, Fp16, Int8, TopK
from coterie.sync.exchange import Reduce
from coterie.sync.fragments import put
from coterie.sync.gossip import NeighbourExchange
from coterie.sync.outer_optimizers import DelayedNesterov, Outer
from coterie.sync.privacy import Noise
from coterie.sync.recipes import (
    all_reduce,
    asynchronous,
    average,
    delayed_nesterov,
    diloco,
    fed_nova,
    fed_prox,
    gossip,
    hierarchical,
    local_sgd,
    parameter_server,
)
from coterie.sync.strategy import LocalContribution, Memories, Strategy, chain
from coterie.sync.transforms import Clip, Discount, DyLU, Even, Every, Only
from coterie.types import Layout, Message, StepContext

Samples = tuple[Tensor, Tensor]
Optimizers = Callable[[Iterable[nn.Parameter]], torch.optim.Optimizer]

NUM_STEPS = 20
NESTEROV = Outer(0.7, 0.9, nesterov=True)
NESTEROV_OF_4 = chain(Every(4), Reduce(), NESTEROV)


def model_of(seed: int = 0) -> nn.Module:
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(5, 4), nn.Tanh(), nn.Linear(4, 1)).double()


def samples(num: int, seed: int) -> Samples:
    generator = torch.Generator().manual_seed(seed)
    x = torch.randn(num, 5, generator=generator, dtype=torch.float64)
    return x, x.sin().sum(1, keepdim=True)


def shards(batch: Samples, shares: Sequence[int]) -> list[Samples]:
    x, y = batch
    return list(zip(torch.split(x, list(shares)), torch.split(y, list(shares)), strict=True))


def gradient(model: nn.Module, batch: Samples) -> Tensor:
    x, y = batch
    loss = nn.functional.mse_loss(model(x), y)
    return torch.cat([g.flatten() for g in torch.autograd.grad(loss, list(model.parameters()))])


def step(model: nn.Module, optimizer: torch.optim.Optimizer, gradient_N: Tensor) -> None:
    views = Layout.of(model).views(gradient_N)
    for name, parameter in model.named_parameters():
        parameter.grad = views[name].clone()
    optimizer.step()


def weights(model: nn.Module) -> Tensor:
    return parameters_to_vector(model.parameters()).detach().clone()


@dataclass
class Member:
    """A member in memory."""

    name: str
    model: nn.Module
    optimizer: torch.optim.Optimizer
    memory: Memories

    def local_update(self, strategy: Strategy, batches: Sequence[Samples]) -> Tensor:
        if not strategy.has_local_steps:
            return gradient(self.model, batches[0])
        global_params_N = weights(self.model)
        for batch in batches:
            proximal_N = strategy.proximal_mu * (weights(self.model) - global_params_N)
            step(self.model, self.optimizer, gradient(self.model, batch) + proximal_N)
        delta_N = global_params_N - weights(self.model)
        vector_to_parameters(global_params_N, self.model.parameters())
        return delta_N

    def apply(self, strategy: Strategy, update_N: Tensor) -> None:
        if strategy.has_local_steps:
            vector_to_parameters(weights(self.model) - update_N, self.model.parameters())
        else:
            step(self.model, self.optimizer, update_N)


def play_round(
    strategy: Strategy,
    members: Sequence[Member],
    batches_M: Sequence[Sequence[Samples]],
    number: int = 1,
) -> None:
    """One round in memory; members are weighted by their samples."""
    layout = Layout.of(members[0].model)
    learned = [sum(len(x) for x, _ in batches) for batches in batches_M]
    num_steps = [len(batches) for batches in batches_M]
    mean_steps = sum(w * num for w, num in zip(learned, num_steps, strict=True)) / sum(learned)
    generator = torch.Generator().manual_seed(number)
    contributions, messages, contexts = [], [], []
    for member, batches, weight in zip(members, batches_M, learned, strict=True):
        ctx = StepContext(number, generator, len(batches), mean_steps, len(members))
        global_N, delta_N = weights(member.model), member.local_update(strategy, batches)
        payload, member.memory = strategy.encode(delta_N, global_N, member.memory, layout, ctx)
        size = strategy.exchange.payload_layout(strategy.shared(layout, number)).size
        row_K = strategy.decode(payload, delta_N.new_zeros(size), ctx)
        messages.append(Message(member.name, row_K, weight))
        contributions.append(LocalContribution(delta_N, global_N, payload))
        contexts.append(ctx)
    exchange = strategy.exchange
    if isinstance(exchange, NeighbourExchange):
        results = exchange.synchronize_round(messages, number)
    else:
        results = exchange.combine(messages)
    for member, result_K, own, ctx in zip(members, results, contributions, contexts, strict=True):
        sent_K = strategy.add_server_noise(result_K, len(members), generator.manual_seed(number))
        update_F, member.memory = strategy.apply(sent_K, own, member.memory, layout, ctx)
        part, update_N = strategy.part(layout, number), torch.zeros_like(own.local_update_N)
        member.apply(
            strategy, update_F if part == layout else put(update_N, update_F, layout, part)
        )


def group_of(strategy: Strategy, optimizer: Optimizers, num_members: int) -> list[Member]:
    members = []
    for i in range(num_members):
        model = model_of()
        memory = strategy.init(Layout.of(model), weights(model))
        members.append(Member(f"m{i}", model, optimizer(model.parameters()), memory))
    return members


def train(strategy: Strategy, optimizer: Optimizers, shares: Sequence[int]) -> list[Member]:
    """Train NUM_STEPS steps on batches of sum(shares) samples, split among the members."""
    members = group_of(strategy, optimizer, len(shares))
    batches = [shards(samples(sum(shares), seed), shares) for seed in range(NUM_STEPS)]
    for number, start in enumerate(range(0, NUM_STEPS, strategy.steps_per_sync), start=1):
        local = batches[start : start + strategy.steps_per_sync]
        play_round(strategy, members, list(zip(*local, strict=True)), number)
    return members


def ends(strategy: Strategy, optimizer: Optimizers, shares: Sequence[int]) -> list[Tensor]:
    """All members' parameters after training."""
    return [weights(member.model) for member in train(strategy, optimizer, shares)]


def assert_same(
    left: Strategy, right: Strategy, shares: Sequence[int] = (8, 4, 4), slack: float = 1e-12
) -> None:
    """Both strategies give each member the same parameters."""
    pairs = zip(ends(left, adam, shares), ends(right, adam, shares), strict=True)
    assert max(farthest(left_N, right_N) for left_N, right_N in pairs) <= slack


def alone(optimizer: Optimizers, num: int) -> Tensor:
    """Plain torch.optim on the whole batches."""
    model = model_of()
    plain = optimizer(model.parameters())
    for seed in range(NUM_STEPS):
        step(model, plain, gradient(model, samples(num, seed)))
    return weights(model)


def farthest(left_N: Tensor, right_N: Tensor) -> float:
    return float((left_N - right_N).abs().max())


def adam(parameters: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
    return torch.optim.Adam(parameters, lr=0.01)


def momentum(parameters: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
    return torch.optim.SGD(parameters, lr=0.05, momentum=0.9)


def agreed_gradient(strategy: Strategy, shares: Sequence[int]) -> Tensor:
    model, batch = model_of(), samples(sum(shares), 0)
    rows = [gradient(model, shard) for shard in shards(batch, shares)]
    messages = [
        Message(f"m{i}", row_N, share)
        for i, (row_N, share) in enumerate(zip(rows, shares, strict=True))
    ]
    return strategy.exchange.combine(messages)[0]


def test_unequal_shards_give_the_gradient_of_the_whole_batch() -> None:
    whole_N = gradient(model_of(), samples(120, 0))
    assert farthest(agreed_gradient(chain(Reduce()), (60, 40, 20)), whole_N) <= 1e-12


def test_without_weights_unequal_shards_do_not() -> None:
    whole_N = gradient(model_of(), samples(120, 0))
    unweighted = chain(Reduce(weighted=False))
    assert farthest(agreed_gradient(unweighted, (60, 40, 20)), whole_N) > 1e-3


@pytest.mark.parametrize("optimizer", [adam, momentum])
@pytest.mark.parametrize("shares", [(8, 8, 8, 8), (16, 12, 4)])
def test_all_reduce_is_one_machine_on_the_whole_batch(
    optimizer: Optimizers, shares: Sequence[int]
) -> None:
    plain_N = alone(optimizer, sum(shares))
    for member in train(all_reduce(), optimizer, shares):
        assert farthest(weights(member.model), plain_N) <= 1e-12


@pytest.mark.parametrize("strategy", [all_reduce(), local_sgd(1), local_sgd(4)], ids=repr)
def test_with_one_member_plain_strategies_equal_plain_torch(strategy: Strategy) -> None:
    (member,) = train(strategy, adam, (16,))
    assert farthest(weights(member.model), alone(adam, 16)) <= 1e-12


def test_outer_1_averages_the_parameters() -> None:
    strategy, shares = local_sgd(5), (12, 8, 4)
    batches_M = list(zip(*(shards(samples(24, seed), shares) for seed in range(5)), strict=True))
    local_MN = []
    for batches in batches_M:
        model = model_of()
        optimizer = adam(model.parameters())
        for batch in batches:
            step(model, optimizer, gradient(model, batch))
        local_MN.append(weights(model))
    average_N = sum(w / 24 * row_N for w, row_N in zip(shares, local_MN, strict=True))
    members = group_of(strategy, adam, 3)
    play_round(strategy, members, batches_M)
    assert isinstance(average_N, Tensor)
    assert farthest(weights(members[0].model), average_N) <= 1e-12


def test_one_local_step_equals_all_reduce_for_linear_optimizers() -> None:
    local, reduced = (train(s, momentum, (8, 4))[0] for s in (local_sgd(1), all_reduce()))
    assert farthest(weights(local.model), weights(reduced.model)) <= 1e-12


def test_one_local_step_differs_from_all_reduce_for_adam() -> None:
    local, reduced = (train(s, adam, (8, 4))[0] for s in (local_sgd(1), all_reduce()))
    assert farthest(weights(local.model), weights(reduced.model)) > 1e-3


@pytest.mark.parametrize(
    "strategy",
    [all_reduce(), chain(ErrorFeedback(Int8()), Reduce()), local_sgd(4), diloco(5)],
    ids=repr,
)
def test_members_end_with_equal_models(strategy: Strategy) -> None:
    first, *others = train(strategy, adam, (8, 4, 4))
    for other in others:
        assert torch.equal(weights(first.model), weights(other.model))


def test_shared_trunks_are_equal_and_private_heads_are_not() -> None:
    strategy = chain(Every(4), Only("0.*"), Reduce(), Outer(1.0))
    left, right = (dict(m.model.named_parameters()) for m in train(strategy, adam, (8, 8)))
    assert torch.equal(left["0.weight"], right["0.weight"])
    assert not torch.equal(left["2.weight"], right["2.weight"])


def test_eight_bits_with_feedback_learn_like_thirty_two() -> None:
    def held_out_loss(model: nn.Module) -> float:
        x, y = samples(500, 999)
        return nn.functional.mse_loss(model(x), y).item()

    def loss(strategy: Strategy) -> float:
        member = train(strategy, momentum, (16, 8))[0]
        return held_out_loss(member.model)

    untrained = held_out_loss(model_of())
    dense, packed = loss(all_reduce()), loss(chain(ErrorFeedback(Int8()), Reduce()))
    assert dense < 0.5 * untrained
    assert packed == pytest.approx(dense, rel=0.02)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("left", "right"),
    [
        (chain(Reduce(TrimmedMean(0))), all_reduce()),
        (chain(Reduce(MultiKrum(0, keep=3))), all_reduce()),
        (parameter_server(), all_reduce()),
        (parameter_server(2), all_reduce()),
        (chain(Clip(1e9), Reduce()), all_reduce()),
        (chain(Only("*"), Reduce()), all_reduce()),
        (chain(Every(4), Reduce(), DelayedNesterov(0.7, 0.9, every=1)), NESTEROV_OF_4),
        (fed_nova(4), local_sgd(4)),
        (chain(Every(4), Even(), Reduce(), Outer(1.0)), local_sgd(4)),
        (chain(DyLU(4), Reduce(), Outer(1.0)), local_sgd(4)),
        (hierarchical(4, 3), chain(Every(4), ErrorFeedback(Int8()), Reduce(), NESTEROV)),
    ],
    ids=repr,
)
def test_equivalent_strategies_give_equal_models(left: Strategy, right: Strategy) -> None:
    assert left != right
    assert_same(left, right)


@pytest.mark.parametrize(
    ("left", "right"),
    [
        (chain(Reduce(Mean())), all_reduce()),
        (chain(Every(4, fragments=1, overlap=0), Reduce(), Outer(1.0)), local_sgd(4)),
        (chain(Every(4), Reduce(), Outer(1.0, 0.0)), local_sgd(4)),
    ],
    ids=repr,
)
def test_strategies_with_explicit_defaults_give_equal_models(
    left: Strategy, right: Strategy
) -> None:
    assert left == right
    assert repr(left) == repr(right)


def test_sending_all_of_the_values_is_all_reduce_in_single_precision() -> None:
    assert_same(chain(TopK(1.0), Reduce()), all_reduce(), slack=1e-6)


def test_weights_have_no_effect_for_equal_shares() -> None:
    assert_same(average(4), local_sgd(4), shares=(4, 4, 4))


def test_only_a_strong_proximal_term_has_an_effect() -> None:
    assert_same(fed_prox(4, 1e-9), local_sgd(4), slack=1e-6)
    with pytest.raises(AssertionError):
        assert_same(fed_prox(4, 10.0), local_sgd(4), slack=1e-3)


def test_little_noise_has_little_effect() -> None:
    private = chain(Every(4), Clip(10.0), Noise(1e-9), Reduce(), Outer(1.0))
    served = Reduce(weighted=False, transport="server")
    noisy = chain(Every(4), Clip(10.0), served, Noise(1e-9), Outer(1.0))
    assert_same(private, local_sgd(4), slack=1e-5)
    assert_same(noisy, average(4), slack=1e-5)
    assert farthest(ends(private, adam, (8, 4))[0], ends(local_sgd(4), adam, (8, 4))[0]) > 0


def test_gossip_among_all_is_averaging() -> None:
    assert_same(gossip(4, "complete"), average(4))


@pytest.mark.parametrize("graph", ["ring", "exponential"])
def test_gossip_among_two_is_averaging(graph: str) -> None:
    assert_same(gossip(4, graph), average(4), shares=(8, 4))


def test_gossip_keeps_members_different_but_close() -> None:
    ends_MN = torch.stack(ends(gossip(2, "ring"), adam, (4, 4, 4, 4, 4)))
    apart = float((ends_MN - ends_MN.mean(0)).norm(dim=1).max())
    assert 0 < apart < 0.5 * float(ends_MN[0].norm())


@pytest.mark.parametrize(
    ("left", "right"),
    [
        (asynchronous(4), local_sgd(4)),
        (chain(Every(4), Push(), Discount(2.0), Outer(1.0)), local_sgd(4)),
        (delayed_nesterov(4, every=1), chain(Every(4), Reduce(), Outer(0.7, 0.9, nesterov=True))),
    ],
    ids=repr,
)
def test_a_server_with_one_worker_is_local_sgd(left: Strategy, right: Strategy) -> None:
    assert_same(left, right, shares=(8,))


@pytest.mark.parametrize("rule", [Median(), Krum(0), TrimmedMean(1)], ids=repr)
def test_robust_rules_equal_the_mean_for_equal_updates(rule: AggregationRule) -> None:
    batches = [samples(8, seed) for seed in range(NUM_STEPS)]

    def end(strategy: Strategy) -> Tensor:
        members = group_of(strategy, adam, 3)
        for batch in batches:
            play_round(strategy, members, [[batch]] * 3)
        return weights(members[0].model)

    assert farthest(end(chain(Reduce(rule))), end(all_reduce())) <= 1e-12


def test_fed_nova_differs_from_fed_avg_for_unequal_steps() -> None:
    """It takes the mean direction of a step, times the mean number of steps."""
    batches_M = [[samples(4, seed) for seed in range(num)] for num in (1, 4)]

    def end(strategy: Strategy) -> Tensor:
        members = group_of(strategy, momentum, 2)
        play_round(strategy, members, batches_M)
        return weights(members[0].model)

    assert farthest(end(fed_nova(4)), end(local_sgd(4))) > 1e-3


def test_all_fragments_are_synchronised() -> None:
    strategy = chain(Every(4, fragments=2), Reduce(), Outer(1.0))
    members = group_of(strategy, adam, 2)
    layout, before_N = Layout.of(members[0].model), weights(members[0].model)
    play_round(strategy, members, [[samples(4, 0)] * 2, [samples(4, 1)] * 2], number=1)
    moved_N = weights(members[0].model) != before_N
    first, second = (strategy.part(layout, number) for number in (1, 2))
    views = layout.views(moved_N)
    assert all(views[name].all() for name in first.names)
    assert not any(views[name].any() for name in second.names)
    play_round(strategy, members, [[samples(4, 2)] * 2, [samples(4, 3)] * 2], number=2)
    assert all(layout.views(weights(members[0].model) != before_N)[n].all() for n in second.names)


def test_sixteen_bits_learn_like_thirty_two() -> None:
    packed, dense = (ends(s, momentum, (8, 4))[0] for s in (chain(Fp16(), Reduce()), all_reduce()))
    assert 0 < farthest(packed, dense) < 2e-3
