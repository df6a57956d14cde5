"""When `auto` chooses timed rounds and larger batches, and what it says about their cost."""

from dataclasses import replace
from itertools import combinations

import pytest

from coterie.planner.candidates import candidate_strategies
from coterie.planner.cost.drift import MIN_ROUNDS, load_of
from coterie.planner.cost.goodput import shares_for
from coterie.planner.cost.run_length import with_run_length
from coterie.planner.decide import decide
from coterie.planner.exact import decide_exactly, is_exact
from coterie.sync.codecs import ChunkTopK, Int4, Int8, RotatedSign, TopK
from coterie.sync.parser import parse
from coterie.types import Layout
from coterie.world import Device, Link, World

LAYOUT = Layout(("w",), ((1_000, 1_000),))
BATCH = 128
# A step takes 8 ms for one sample, and only 10.6 ms for the whole batch.
GPUS = tuple(Device(f"gpu{i}", 0.008, 2e-5, 4096) for i in range(4))


def world(devices=GPUS, num_steps=40_000, **fields):
    links = tuple(Link(a.name, b.name, 1e-4, 1.25e8) for a, b in combinations(devices, 2))
    return World(devices, links, BATCH, 400 * BATCH, num_steps=num_steps, **fields)


def choose(given, candidates=None):
    return decide(given, LAYOUT, 1, "start", candidates)


def strategies(decision):
    return [parse(option.strategy) for option in (decision.chosen, *decision.rejected)]


def test_a_long_run_on_gpus_gets_timed_rounds_and_full_batches():
    decision = choose(world())
    strategy = parse(decision.chosen.strategy)
    assert strategy.is_scaled
    assert not strategy.momentum
    assert decision.chosen.shares == {each.name: BATCH for each in GPUS}
    assert decision.chosen.goodput_per_s > 2 * GPUS[0].samples_per_s(BATCH)
    assert "add up to 4 times the job's 128" in " ".join(decision.reasons)
    assert all(each.is_scaled for each in strategies(decision) if each.has_local_steps)


@pytest.mark.parametrize("job_steps", [3, 6, 12, 50])
def test_no_plan_exceeds_the_measured_load(job_steps):
    max_load = load_of(len(GPUS), job_steps)
    decision = choose(world(max_load=max_load))
    for option in (decision.chosen, *decision.rejected):
        if parse(option.strategy).has_local_steps:
            assert load_of(len(option.shares), option.samples_per_round / BATCH) <= max_load + 1e-9
    assert f"drift limits a round of local steps on 4 agents to {job_steps * BATCH:,}" in " ".join(
        decision.reasons
    )


@pytest.mark.parametrize("fields", [{"max_load": 1.0}, {"can_scale_steps": False}])
def test_local_steps_that_may_cost_quality_are_not_offered_even_on_slow_links(fields):
    slow = tuple(replace(link, bytes_per_s=1e6) for link in world().links)
    decision = choose(world(**fields).with_links(slow))
    assert not any(each.has_local_steps for each in strategies(decision))


def test_a_short_run_gets_neither():
    decision = choose(world(num_steps=60))
    assert not any(each.is_timed for each in strategies(decision))
    assert sum(decision.chosen.shares.values()) == BATCH


def test_a_timed_plan_leaves_the_run_enough_rounds():
    chosen = choose(world(num_steps=3_000)).chosen
    assert parse(chosen.strategy).is_timed
    assert MIN_ROUNDS * chosen.samples_per_round <= 3_000 * BATCH


def test_requested_timed_rounds_are_used_in_a_short_run():
    asked = parse("chain(Timed(64, batch=96), Reduce(), Outer(1.0))")
    chosen = choose(world(num_steps=60, use_all=True), [asked]).chosen
    assert (chosen.strategy, [*chosen.shares.values()]) == (repr(asked), [96] * 4)


def test_an_exact_run_keeps_its_batch():
    decision = decide_exactly(world(), LAYOUT, 1, "start")
    assert all(map(is_exact, strategies(decision)))
    assert sum(decision.chosen.shares.values()) == BATCH


def test_a_job_that_needs_fixed_rounds_keeps_its_batch():
    decision = choose(world(allows_timed=False))
    assert not any(each.is_timed for each in strategies(decision))
    assert sum(decision.chosen.shares.values()) == BATCH


@pytest.mark.parametrize("obstacle", [{"allows_timed": False}, {"cut_off": (("a", "b"),)}])
@pytest.mark.parametrize("trades_quality", [False, True])
def test_unmeasured_local_steps_need_the_users_consent(obstacle, trades_quality):
    candidates = candidate_strategies(world(trades_quality=trades_quality, **obstacle))
    assert any(each.has_local_steps and not each.is_scaled for each in candidates) == trades_quality


def test_a_useless_host_is_left_out():
    decision = choose(world((*GPUS, Device("host", 1.0, 0.1, 512))))
    assert decision.chosen.shares == {each.name: BATCH for each in GPUS}
    assert "host is left out" in " ".join(decision.reasons)


def test_a_larger_batch_fits_its_device():
    shares = choose(world((*GPUS[:3], replace(GPUS[3], max_batch=100)))).chosen.shares
    assert (shares["gpu0"], shares["gpu3"]) == (BATCH, 100)


@pytest.mark.parametrize(
    ("until", "has_patience", "num_steps"),
    [
        ({"epochs": 50}, False, 20_000),
        ({"epochs": 50, "steps": 300}, False, 300),
        ({"minutes": 1}, False, 4 * 60 / GPUS[0].step_s(BATCH)),
        ({"epochs": 50, "accuracy": 0.9}, False, 4_000),
        ({"epochs": 50}, True, 4_000),
    ],
)
def test_the_nearest_limit_gives_the_length_of_a_run(until, has_patience, num_steps):
    assert with_run_length(world(), until, has_patience).num_steps == pytest.approx(num_steps)


@pytest.mark.parametrize("timed", ["Timed(16)", "Timed(16, batch=64)"])
def test_equal_agents_return_to_similar_batches_after_a_bad_estimate(timed):
    strategy = parse(f"chain({timed}, Reduce(), Outer(1.0))")
    shares = {"a": 58, "b": 6}
    for _ in range(12):  # Every step takes 10 ms, which the estimates attribute to its samples.
        devices = tuple(Device(name, 0.0, 0.01 / share) for name, share in shares.items())
        shares = shares_for(World(devices, (), 64, 6400), Layout(("w",), ((10,),)), strategy)
    assert shares["b"] > 0.75 * shares["a"]


@pytest.mark.parametrize("bytes_per_s", [1.25e6, 1.25e7, 1.25e8])
def test_a_large_group_does_not_gather_sparse_updates(bytes_per_s):
    devices = tuple(Device(f"gpu{i}", 0.05, 2e-3, 4096) for i in range(64))
    links = tuple(Link(a.name, b.name, 1e-4, bytes_per_s) for a, b in combinations(devices, 2))
    chosen = choose(replace(world(devices, num_steps=640_000), links=links)).chosen
    assert len(chosen.shares) == len(devices)
    assert not isinstance(parse(chosen.strategy).codec, TopK | ChunkTopK)


@pytest.mark.parametrize(
    ("spare_bytes", "bytes_per_s", "codec"),
    [(8e9, 1.25e8, RotatedSign), (8e9, 1.25e9, Int4), (1e9, 1.25e8, Int8)],
    ids=["ordinary link", "fast link", "no room on the GPUs"],
)
def test_single_steps_use_one_bit_only_where_that_saves_time(spare_bytes, bytes_per_s, codec):
    devices = tuple(
        Device(f"gpu{i}", 0.2, 1 / BATCH, 4096, spare_bytes=int(spare_bytes)) for i in range(8)
    )
    links = tuple(Link(a.name, b.name, 1e-4, bytes_per_s) for a, b in combinations(devices, 2))
    given = replace(world(devices, max_load=1.0, has_only_gpus=True), links=links)
    chosen = parse(decide(given, Layout(("w",), ((20_000_000,),)), 1, "start").chosen.strategy)
    assert chosen.steps_per_sync == 1
    assert type(chosen.codec) is codec


def test_a_padding_row_is_not_sent_in_one_bit():
    devices = tuple(Device(f"gpu{i}", 0.2, 1 / BATCH, 4096) for i in range(8))
    links = tuple(Link(a.name, b.name, 1e-4, 1e6) for a, b in combinations(devices, 2))
    given = replace(world(devices, max_load=1.0), links=links)
    codecs = [
        type(parse(choose(replace(given, has_padding_row=each)).chosen.strategy).codec)
        for each in (False, True)
    ]
    assert codecs[0] is RotatedSign is not codecs[1]


@pytest.mark.parametrize("max_load", [1.0, None])
def test_batch_norm_keeps_sixteen_samples_for_each_agent(max_load):
    devices = tuple(Device(f"gpu{i}", 0.05, 1 / 32, 4096) for i in range(8))
    given = replace(world(devices, max_load=max_load, max_batch_factor=1.0), batch=32)
    assert len(choose(given).chosen.shares) == 8
    decision = choose(replace(given, has_batch_norm=True))
    assert len(decision.chosen.shares) == 2
    assert "BatchNorm needs about 16 samples on each agent" in " ".join(decision.reasons)
    assert len(choose(replace(given, has_batch_norm=True, use_all=True)).chosen.shares) == 8


def test_the_slowest_step_bounds_a_round_from_below():
    devices = tuple(Device(f"gpu{i}", 0.15 * k, 0.85 * k / BATCH) for i, k in enumerate((1, 1, 9)))
    given = world(devices, num_steps=6 * MIN_ROUNDS, use_all=True)
    chosen = choose(given).chosen
    steps_s = {each: each.step_s(chosen.shares[each.name]) for each in devices}
    samples_per_s = sum(chosen.shares[each.name] / step_s for each, step_s in steps_s.items())
    assert 2 * max(steps_s.values()) * samples_per_s <= 6 * BATCH + 1
