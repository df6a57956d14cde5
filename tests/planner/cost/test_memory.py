"""The memory of strategies, and shares that fit beside it."""

from __future__ import annotations

from coterie.planner.cost.communication import StrategyProfile, profile_of
from coterie.planner.cost.goodput import shares_for
from coterie.planner.cost.memory import extra_bytes, with_strategy_memory
from coterie.sync import recipes
from coterie.sync.strategy import Strategy
from coterie.types import Layout
from coterie.world import Device, Link, World

LAYOUT = Layout(("w", "b"), ((1_000, 100), (1_000,)))
VECTOR_BYTES = 4 * LAYOUT.size


def profile(strategy: Strategy) -> StrategyProfile:
    return profile_of(strategy, LAYOUT)


def test_extra_memory_grows_with_the_state_of_a_strategy() -> None:
    assert extra_bytes(profile(recipes.all_reduce()), 1) == 0
    assert extra_bytes(profile(recipes.all_reduce()), 4) == 2 * VECTOR_BYTES
    assert extra_bytes(profile(recipes.diloco(32)), 4) == 3 * VECTOR_BYTES
    packed = recipes.diloco_int8(32)
    payload_bytes = packed.num_bytes(LAYOUT)
    assert extra_bytes(profile(packed), 4) == 4 * VECTOR_BYTES + 4 * payload_bytes


def test_shares_fit_beside_the_strategy() -> None:
    fast = Device("fast", 0.0, 0.001).with_memory(8 * VECTOR_BYTES, 4 * VECTOR_BYTES, 100_000)
    slow = Device("slow", 0.0, 0.004)
    world = World((fast, slow), (Link("fast", "slow", 0.001, 1e7),), 20, 10_000)
    diloco = recipes.diloco(32)
    assert fast.max_batch == 16
    assert with_strategy_memory(world, profile(diloco)).device("fast").max_batch == 4
    assert shares_for(world, LAYOUT, diloco) == {"fast": 4, "slow": 16}
    assert shares_for(world, LAYOUT, recipes.all_reduce()) == {"fast": 8, "slow": 12}


def test_the_vectors_of_a_large_model_are_counted() -> None:
    layout = Layout(("w",), ((10_000_000,),))
    strategies = recipes.all_reduce(), recipes.local_sgd(8), recipes.diloco(8)
    extra = [extra_bytes(profile_of(each, layout), 2) / layout.size for each in strategies]
    assert extra == [4, 8, 12]
