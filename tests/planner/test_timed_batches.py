"""The batches and rounds that `auto` plans for GPUs on ordinary links."""

from dataclasses import replace
from itertools import combinations

import pytest

from coterie.planner.candidates import candidate_strategies
from coterie.planner.decide import decide
from coterie.sync.parser import parse
from coterie.types import Layout
from coterie.world import Device, Link, World

ADAPTER = Layout(("w",), ((20_000_000,),))


def gpus(num):
    names = [f"host{number}" for number in range(num)]
    devices = tuple(Device(name, 0.15, 0.85 / 32) for name in names)
    links = tuple(Link(a, b, 2e-4, 125e6) for a, b in combinations(names, 2))
    world = World(devices, links, 32, 19_200, num_steps=1800)
    return replace(world, can_limit_momentum=True, has_only_gpus=True)


@pytest.mark.parametrize("num", [2, 4, 8])
def test_adam_gets_short_rounds_with_batches_that_fill_the_devices(num):
    chosen = decide(gpus(num), ADAPTER, 1, "start").chosen
    assert parse(chosen.strategy).steps_per_sync == 3
    assert chosen.throughput_per_s > 0.93 * num * 32


def test_an_optimizer_that_keeps_its_momentum_gets_longer_rounds_and_more_steps():
    chosen = decide(replace(gpus(8), can_limit_momentum=False), ADAPTER, 1, "start").chosen
    assert parse(chosen.strategy).steps_per_sync >= 8
    assert 1800 * 32 / sum(chosen.shares.values()) >= 400


@pytest.mark.parametrize("can_limit_momentum", [False, True])
def test_sparse_updates_never_get_the_high_momentum_of_larger_batches(can_limit_momentum):
    world = replace(gpus(8), can_limit_momentum=can_limit_momentum)
    timed = [each for each in candidate_strategies(world) if each.is_timed]
    sparse = [each for each in timed if "TopK" in repr(each)]
    assert sparse
    assert max(each.transforms[-1].momentum for each in sparse) == 0.5
