"""The predicted time of a synchronisation matches measurements and the bytes that travel."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.errors import JobError
from coterie.planner.cost.communication import (
    BACKWARD_FRACTION,
    Cohort,
    codec_s,
    cohort_of,
    core_wait_s,
    hidden_s,
    profile_of,
    step_s,
    transfer_times_s,
)
from coterie.planner.cost.goodput import predict
from coterie.planner.partition.batch_shares import exact_shares
from coterie.sync import recipes
from coterie.sync.parser import parse
from coterie.types import Layout
from coterie.world import Device, Link, World

MEGABYTES = Layout(tuple("abcdefgh"), ((1_100, 1_000),) * 8)  # 35 MB: eight buckets
SMALL = Layout(("w",), ((1_000,),))
NAMES = ("a1", "a2", "b1", "b2")


def cohort(fast: float = 1e9, slow: float = 1e9, latency_s: float = 1e-4) -> Cohort:
    """Two groups of two members: `fast` bytes a second inside a group, `slow` between them."""
    devices = tuple(Device(name, 0.01, 0.001, 512) for name in NAMES)
    links = tuple(
        Link(a, b, latency_s, fast if a[0] == b[0] else slow)
        for i, a in enumerate(NAMES)
        for b in NAMES[i + 1 :]
    )
    return cohort_of(World(devices, links, 64, 10_000), dict.fromkeys(NAMES, 16))


def transfer_s(strategy: str, members: Cohort, layout: Layout = MEGABYTES) -> float:
    """Mean seconds of a transfer."""
    times_s = transfer_times_s(profile_of(parse(strategy), layout), members)
    return sum(times_s) / len(times_s)


@pytest.mark.parametrize(("megabits", "measured_s"), [(10, 968 / 169), (100, 99 / 169)])
def test_all_reduce_on_four_slow_hosts_takes_as_long_as_measured(
    megabits: float, measured_s: float
) -> None:
    """Steps of 4.1 MB, measured by benchmarks.sync.slow_links at 95.6 % of the link."""
    layout, slow = Layout(("w",), ((1_026_497,),)), 0.956 * megabits * 1e6 / 8
    assert transfer_s("all-reduce", cohort(slow, slow), layout) == pytest.approx(
        measured_s, rel=0.03
    )


@pytest.mark.parametrize(
    ("strategy", "part"),
    [
        ("all-reduce-fp16", 1 / 2),
        ("all-reduce-int8", 1 / 4),
        ("chain(ErrorFeedback(Int4()), Reduce())", 0.133),
        ("chain(TopK(0.01), Reduce())", 0.04),
    ],
)
def test_compressed_payloads_are_priced_by_their_actual_bytes(strategy: str, part: float) -> None:
    members = cohort(1e6, 1e6, latency_s=0.0)
    assert transfer_s(strategy, members) == pytest.approx(
        part * transfer_s("all-reduce", members), rel=0.02
    )


def test_fragments_of_unequal_size_are_priced_separately() -> None:
    uneven = Layout(("table", "a", "b", "c"), ((900_000,), (1_000,), (1_000,), (1_000,)))
    members = cohort(1e6, 1e6, latency_s=0.0)
    whole = transfer_s("chain(Every(64), Reduce(), Outer(1.0))", members, uneven)
    parts = transfer_s("chain(Every(64, fragments=4), Reduce(), Outer(1.0))", members, uneven)
    assert parts == pytest.approx(whole / 4)


def test_codec_time_depends_on_codec_and_members() -> None:
    def codec(strategy: str, num_members: int) -> float:
        return codec_s(profile_of(parse(strategy), MEGABYTES), num_members)

    assert codec("all-reduce", 4) == codec("all-reduce-int8", 1) == 0.0
    assert codec("all-reduce-fp16", 4) < codec("all-reduce-int8", 4) < codec("sparse-loco(8)", 4)
    assert codec("all-reduce-int8", 64) < codec("all-reduce-int8", 3)
    assert codec("sparse-loco(8)", 64) > 10 * codec("sparse-loco(8)", 3)


def test_compression_waits_for_the_member_with_the_fewest_cores() -> None:
    def pair(cores: float) -> World:
        devices = (Device("a", 0.01, 0.001, 512, cores=cores), Device("b", 0.01, 0.001, 512))
        return World(devices, (Link("a", "b", 1e-4, 1e9),), 64, 10_000)

    def without_core_wait_s(strategy: str, cores: float) -> float:
        world, shares, parsed = pair(cores), {"a": 32, "b": 32}, parse(strategy)
        wait_s = core_wait_s(profile_of(parsed, MEGABYTES), cohort_of(world, shares))
        return predict(world, MEGABYTES, parsed, shares).exchange_s - wait_s

    assert without_core_wait_s("all-reduce", 0.25) == pytest.approx(
        without_core_wait_s("all-reduce", 8.0)
    )
    packing_s = codec_s(profile_of(parse("all-reduce-int8"), MEGABYTES), 2)
    more_s = without_core_wait_s("all-reduce-int8", 0.25) - without_core_wait_s(
        "all-reduce-int8", 8.0
    )
    assert more_s == pytest.approx(3 * packing_s)


def finished_s(num: int, sum_s: float, backward_s: float) -> float:
    """Seconds since the start of the backward pass, if each bucket is summed when it is ready."""
    free_s = 0.0
    for bucket in range(1, num + 1):
        free_s = max(free_s, bucket / num * backward_s) + sum_s / num
    return free_s


@given(st.floats(1e-3, 10.0), st.floats(1e-3, 10.0))
def test_gradients_are_summed_in_buckets_during_the_backward_pass(
    sum_s: float, one_step_s: float
) -> None:
    strategy, backward_s = (
        profile_of(recipes.all_reduce(), MEGABYTES),
        BACKWARD_FRACTION * one_step_s,
    )
    assert strategy.num_buckets == 8
    unhidden_s = backward_s + sum_s - hidden_s(strategy, [sum_s], one_step_s)
    assert unhidden_s == pytest.approx(finished_s(8, sum_s, backward_s))


@pytest.mark.parametrize("strategy", ["all-reduce-fp16", "local-sgd(8)", "parameter-server"])
def test_only_streamed_gradients_overlap(strategy: str) -> None:
    assert hidden_s(profile_of(parse(strategy), MEGABYTES), [1.0], 1.0) == 0.0
    assert hidden_s(profile_of(recipes.all_reduce(), SMALL), [1.0], 1.0) == 0.0  # one bucket


def test_overlap_shortens_a_round() -> None:
    members = cohort(4e6, 4e6)
    option = predict(members.world, MEGABYTES, parse("streaming-diloco(64, 4, 8)"), members.shares)
    still = predict(members.world, MEGABYTES, parse("streaming-diloco(64, 4, 0)"), members.shares)
    assert 0 < option.hidden_s < option.exchange_s == still.exchange_s
    assert still.round_s - option.round_s == pytest.approx(option.hidden_s)


def test_measured_extra_time_applies_inside_fast_link_groups_too() -> None:
    members = cohort()
    tiers = profile_of(parse('hierarchical(8, (("a1", "a2"), ("b1", "b2")))'), SMALL)
    dear = replace(members, world=replace(members.world, meeting_s=0.5))
    assert step_s(tiers, dear) == pytest.approx(step_s(tiers, members) + 0.5)


def test_fast_link_groups_average_at_each_step_and_synchronise_through_their_first_members() -> (
    None
):
    members, groups = cohort(fast=1e9, slow=1e5), '(("a1", "a2"), ("b1", "b2"))'
    tiers = profile_of(parse(f"hierarchical(32, {groups})"), MEGABYTES)
    inside_s = recipes.all_reduce().price(MEGABYTES, 2, members.world.subset(("a1", "a2")).links)
    assert step_s(tiers, members) == pytest.approx(members.step_s + inside_s)
    between_s = recipes.all_reduce_int8().price(
        MEGABYTES, 2, members.world.subset(("a1", "b1")).links
    )
    assert between_s < transfer_times_s(tiers, members)[0] < between_s + 2 * inside_s + 0.01
    flat = profile_of(recipes.diloco_int8(32), MEGABYTES)
    assert transfer_times_s(tiers, members)[0] < transfer_times_s(flat, members)[0]


def test_a_single_member_transfers_nothing_and_unlinked_members_are_refused() -> None:
    alone = cohort_of(cohort().world, {"a1": 64})
    for name in ("all-reduce", "streaming-diloco(8, 4, 1)", 'hierarchical(8, (("a1", "a2"),))'):
        assert transfer_s(name, alone) == 0.0
    nowhere = World(cohort().world.devices, (), 64, 100)
    with pytest.raises(JobError, match="of 4 agents"):
        cohort_of(nowhere, exact_shares(64, nowhere.devices))


def granted(members: Cohort, **cores: float) -> Cohort:
    """The same members with other numbers of cores."""
    devices = tuple(replace(d, cores=cores.get(d.name, d.cores)) for d in members.world.devices)
    return cohort_of(replace(members.world, devices=devices), members.shares)


def test_all_wait_for_the_member_with_the_fewest_cores() -> None:
    strategy = profile_of(recipes.all_reduce(), MEGABYTES)
    assert core_wait_s(strategy, granted(cohort(), a1=4.0)) == 0.0
    half, fifth = (core_wait_s(strategy, granted(cohort(), a1=c, a2=0.5)) for c in (0.5, 0.2))
    assert fifth == pytest.approx(4 * half)
    assert half == pytest.approx(9e-3 + 1.5e-9 * 35.2e6)


def test_a_single_member_never_waits_for_a_core() -> None:
    alone = cohort_of(granted(cohort(), a1=0.1).world, {"a1": 16})
    assert core_wait_s(profile_of(recipes.all_reduce(), MEGABYTES), alone) == 0.0


def test_sums_inside_a_group_wait_for_a_core_at_every_step() -> None:
    tiers = profile_of(parse("hierarchical(32, (('a1', 'a2'), ('b1', 'b2')))"), SMALL)
    whole, scarce = cohort(), granted(cohort(), a1=0.1)
    assert step_s(tiers, scarce) - step_s(tiers, whole) == pytest.approx(9 * (9e-3 + 6e-6))
