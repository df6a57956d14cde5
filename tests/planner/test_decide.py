"""Decisions are what an expert would choose, with their reasons, in milliseconds."""

from __future__ import annotations

import math
import re
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import replace
from itertools import combinations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from coterie.config.cluster import Cluster, LinkSpec, MachineSpec
from coterie.errors import JobError
from coterie.planner import decide as choices
from coterie.planner.candidates import candidate_strategies
from coterie.planner.cost.communication import cohort_of, profile_of
from coterie.planner.cost.goodput import predict, shares_for
from coterie.planner.cost.timed_rounds import keeps_quality
from coterie.planner.decide import decide
from coterie.planner.partition.batch_shares import exact_shares, step_s
from coterie.planner.reasons import MAX_REFUSED, MAX_REJECTED
from coterie.sync import recipes
from coterie.sync.groups import Islands
from coterie.sync.parser import parse
from coterie.sync.strategy import Strategy
from coterie.types import Layout
from coterie.world import Decision, Device, Link, World

SMALL = Layout(("w",), ((100, 100),))  # 40 kB
MIDDLE = Layout(("w",), ((1_000, 1_000),))  # 4 MB
BIG = Layout(("w",), ((25_000, 1_000),))  # 100 MB


def mesh(devices: Sequence[Device], bytes_per_s: float, latency_s: float = 1e-4) -> World:
    links = tuple(
        Link(a.name, b.name, latency_s, bytes_per_s)
        for i, a in enumerate(devices)
        for b in devices[i + 1 :]
    )
    return World(tuple(devices), links, batch=128, num_train=100_000)


def with_fixed_rounds(world: World) -> World:
    return replace(world, allows_timed=False, trades_quality=True)


def unequal(num: int = 3) -> list[Device]:
    return [Device(f"d{i}", 0.005, 0.0005 * 2**i, 512) for i in range(num)]


def choose(world: World, layout: Layout = MIDDLE) -> Decision:
    return decide(world, layout, 1, "start")


def steps_per_sync(decision: Decision) -> int:
    return parse(decision.chosen.strategy).steps_per_sync


def assert_shares_make_the_batch(decision: Decision) -> None:
    shares, batch = decision.chosen.shares.values(), decision.world.batch
    if own_batch := parse(decision.chosen.strategy).own_batch:
        assert max(shares) <= own_batch <= batch < sum(shares) + len(shares)
    else:
        assert sum(shares) == batch


def test_members_may_synchronise_once_an_epoch():
    world = replace(mesh(unequal(), 1e8), num_train=128 * 12)
    assert recipes.local_sgd(8) in candidate_strategies(with_fixed_rounds(world))
    assert steps_per_sync(choose(with_fixed_rounds(world))) == 12


def test_a_fast_network_means_few_local_steps_on_all_devices():
    decision = choose(with_fixed_rounds(mesh(unequal(), 1e10, latency_s=1e-5)))
    assert steps_per_sync(decision) <= 2
    assert set(decision.chosen.shares) == {"d0", "d1", "d2"}


def test_a_slow_network_means_many_local_steps():
    decision = choose(mesh([Device(f"d{i}", 0.002, 0.0005, 512) for i in range(3)], 1e6))
    assert decision.chosen.samples_per_round >= 64 * decision.world.batch
    assert len(decision.chosen.shares) == 3


def test_a_very_slow_network_and_a_large_model_mean_a_single_device():
    decision = choose(mesh(unequal(), 1e4), BIG)
    assert decision.chosen.shares == {"d0": 128}
    assert decision.chosen.exchange_s == 0
    assert steps_per_sync(decision) == 1


def test_a_device_a_hundred_times_slower_is_left_out():
    slow = Device("slow", 2.0, 0.05, 512)
    decision = choose(mesh([*unequal(2), slow], 1e9))
    assert set(decision.chosen.shares) == {"d0", "d1"}
    assert any("slow is left out" in reason for reason in decision.reasons)


def test_a_fast_device_behind_a_slow_link_is_left_out():
    world = mesh(unequal(), 1e9)
    far = Device("far", 0.005, 0.0005, 512)
    roads = tuple(Link("far", device.name, 0.2, 1e4) for device in world.devices)
    decision = choose(world.with_device(far).with_links(roads))
    assert set(decision.chosen.shares) == {"d0", "d1", "d2"}


def test_several_devices_behind_slow_links_are_all_left_out():
    world = mesh(unequal(4), 1e9)
    for name in ("far1", "far2"):
        roads = tuple(Link(name, device.name, 0.2, 1e4) for device in world.devices)
        world = world.with_device(Device(name, 0.005, 0.0008, 512)).with_links(roads)
    assert set(choose(world).chosen.shares) == {"d0", "d1", "d2", "d3"}


def test_a_slow_link_and_a_slow_processor_can_both_be_left_out():
    near = mesh([*unequal(2), Device("slow", 2.0, 0.05, 512)], 1e9)
    roads = tuple(Link("far", device.name, 0.2, 1e2) for device in near.devices)
    world = near.with_device(Device("far", 0.005, 0.0006, 512)).with_links(roads)
    assert set(choose(world).chosen.shares) == {"d0", "d1"}
    assert choose(world).chosen == choose(near).chosen


@pytest.mark.parametrize("which", [0, 2], ids=["the fastest", "the slowest"])
def test_an_unreliable_device_is_left_out_if_rounds_are_long(which):
    devices = unequal()
    devices[which] = replace(devices[which], failures_per_s=1.0)
    assert f"d{which}" not in choose(with_fixed_rounds(mesh(devices, 1e6))).chosen.shares
    assert f"d{which}" not in choose(mesh(devices, 2e5)).chosen.shares


def test_one_device_alone_works():
    decision = choose(mesh(unequal(1), 1e9))
    assert decision.chosen.strategy == "chain(Reduce())"
    assert decision.chosen.shares == {"d0": 128}
    assert decision.chosen.exchange_s == 0


worlds = st.builds(
    lambda rows, rate, batch: replace(
        mesh([Device(f"d{i}", a, c, 64) for i, (a, c) in enumerate(rows)], rate),
        batch=min(batch, 64 * len(rows)),
    ),
    st.lists(st.tuples(st.floats(0, 0.1), st.floats(1e-5, 0.1)), min_size=1, max_size=4),
    st.floats(1e3, 1e10),
    st.integers(1, 256),
)


def considered(world: World) -> list[Strategy]:
    """Scaled timed rounds count only if they keep the quality."""

    def suits(strategy: Strategy) -> bool:
        cohort = cohort_of(world, shares_for(world, MIDDLE, strategy))
        return keeps_quality(profile_of(strategy, MIDDLE), cohort)

    return [each for each in candidate_strategies(world) if not each.is_scaled or suits(each)]


@given(worlds)
@settings(max_examples=40, deadline=None)
def test_no_rejected_option_and_no_candidate_on_all_devices_is_better(world):
    decision = choose(world)
    best = decision.chosen.goodput_per_s
    assert_shares_make_the_batch(decision)
    assert all(o.goodput_per_s <= best for o in decision.rejected if not o.refused)
    for strategy in (s for s in considered(world) if not s.has_dynamic_steps):
        shares = shares_for(world, MIDDLE, strategy)
        assert predict(world, MIDDLE, strategy, shares).goodput_per_s <= best * (1 + 1e-12)


@given(worlds)
@settings(max_examples=40, deadline=None)
def test_a_decision_is_the_same_for_the_same_world(world):
    assert choose(world) == choose(world)


@given(worlds)
@settings(max_examples=40, deadline=None)
def test_there_are_two_to_five_reasons(world):
    reasons = choose(world).reasons
    assert 2 <= len(reasons) <= 5
    assert all(reason.endswith(".") and "nan" not in reason for reason in reasons)


def test_rejected_options_are_unique_and_sorted_by_goodput():
    decision = choose(mesh(unequal(), 1e7))
    goodputs = [option.goodput_per_s for option in decision.rejected]
    options = [(option.strategy, *option.shares) for option in decision.rejected]
    assert goodputs == sorted(goodputs, reverse=True)
    assert len(set(options)) == len(options) <= MAX_REJECTED
    assert any(strategy == "chain(Reduce())" for strategy, *_ in options)
    assert decision.chosen not in decision.rejected


@pytest.mark.parametrize("allows_timed", [True, False])
def test_reasons_compare_shares_and_other_numbers_of_local_steps(allows_timed):
    world = replace(mesh(unequal(), 2e7), allows_timed=allows_timed, trades_quality=True)
    decision = choose(world)
    text = " ".join(decision.reasons)
    assert steps_per_sync(decision) > 1
    assert "All-reduce would be " in text
    assert f"d0 {decision.chosen.shares['d0']}" in text
    assert re.search(rf"{2 * steps_per_sync(decision)} local steps[^.]* would save", text)
    assert "Training on d0 alone would be " in text


def test_reasons_mention_the_limit_of_an_epoch():
    decision = choose(
        replace(mesh(unequal(), 2e7), num_train=128 * 16, allows_timed=False, trades_quality=True)
    )
    assert steps_per_sync(decision) == 16
    assert any("32 local steps are too many" in reason for reason in decision.reasons)


def test_reasons_are_unique_if_a_device_gets_no_share():
    devices = [Device(f"d{i}", 0.0, c, 64) for i, c in enumerate((0.0625, 0.09375, 0.03125))]
    decision = choose(
        replace(mesh(devices, 2933282.0), batch=3, allows_timed=False, trades_quality=True)
    )
    assert "d1" not in decision.chosen.shares
    assert steps_per_sync(decision) > 1
    assert len(set(decision.reasons)) == len(decision.reasons) <= 5


def test_a_requested_strategy_is_used():
    asked = recipes.diloco(64)
    decision = decide(mesh(unequal(), 1e10), MIDDLE, 3, "start", candidates=(asked,))
    assert decision.chosen.strategy == repr(asked)
    assert {option.strategy for option in decision.rejected} == {repr(asked)}
    assert decision.reasons[0].startswith("As requested, ")


def test_a_choice_among_several_candidates_is_not_called_requested():
    world = mesh(unequal(), 1e10)
    narrowed = [strategy for strategy in candidate_strategies(world) if strategy.has_local_steps]
    decision = decide(world, MIDDLE, 1, "start", candidates=narrowed)
    assert parse(decision.chosen.strategy).has_local_steps
    assert not any("requested" in reason for reason in decision.reasons)


def test_number_cause_and_world_are_kept():
    world = mesh(unequal(), 1e9)
    decision = decide(world, SMALL, 7, "d2 was lost")
    assert (decision.number, decision.cause, decision.world) == (7, "d2 was lost", world)


def test_strategies_that_do_not_fit_into_memory_are_refused_with_a_reason():
    crowded = [replace(d, max_batch=64, spare_bytes=8 * 4 * MIDDLE.size) for d in unequal()]
    decision = choose(mesh(crowded, 1e7))
    refused = [option for option in decision.rejected if option.refused]
    assert steps_per_sync(choose(mesh(unequal(), 1e7))) > 1
    assert steps_per_sync(decision) == 1
    assert not decision.chosen.refused
    assert 1 <= len(refused) <= MAX_REFUSED
    assert all("MB beside the model, which leaves memory for" in o.refused for o in refused)


def test_a_device_short_of_memory_is_left_out_rather_than_local_steps():
    *roomy, last = unequal()
    small = replace(last, max_batch=8, spare_bytes=4 * MIDDLE.size)
    decision = choose(mesh([*roomy, small], 1e6))
    assert set(decision.chosen.shares) == {"d0", "d1"}
    assert steps_per_sync(decision) > 1


def test_a_requested_strategy_that_does_not_fit_is_an_error():
    (device,) = unequal(1)
    crowded = mesh([replace(device, max_batch=128, spare_bytes=4 * MIDDLE.size)], 1e9)
    with pytest.raises(JobError, match=r"fits these devices.*needs .* MB beside the model"):
        decide(crowded, MIDDLE, 1, "start", candidates=(recipes.diloco(16),))


def test_a_device_too_small_for_the_model_is_left_out():
    *roomy, last = unequal()
    decision = choose(mesh([*roomy, replace(last, max_batch=0, spare_bytes=0)], 1e9))
    assert set(decision.chosen.shares) == {"d0", "d1"}
    assert "d2 is left out: there is not enough memory" in " ".join(decision.reasons)


def test_memory_that_holds_the_batch_only_together_keeps_them_together():
    devices = [replace(device, max_batch=64) for device in unequal(2)]
    decision = choose(mesh(devices, 1e3))
    assert decision.chosen.shares == {"d0": 64, "d1": 64}


@pytest.mark.parametrize(
    ("world", "message"),
    [
        (World((), (), 8, 100), "no device"),
        (World((Device("a", 0.0, 0.1, 4),), (), 8, 100), "memory for only 4"),
        (World(tuple(unequal(2)), (), 8, 100), "of 2 agents"),
    ],
    ids=["no device", "no room", "no link"],
)
def test_an_impossible_world_is_refused(world, message):
    with pytest.raises(JobError, match=message):
        choose(world)


def test_an_empty_list_of_candidates_is_refused():
    with pytest.raises(JobError, match="no strategy"):
        decide(mesh(unequal(), 1e9), SMALL, 1, "start", candidates=())


def test_deciding_loads_neither_torch_nor_ray_nor_numpy():
    code = (
        "import sys; from coterie.planner import decide; from coterie.planner.cost import goodput; "
        "print({'torch', 'ray', 'numpy', 'scipy'} & set(sys.modules))"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == "set()"


@pytest.mark.parametrize(
    ("strategy", "needed"),
    [
        ("chain(Every(8), Reduce(Krum(1)), Outer(1.0))", 5),
        ("trimmed-mean(8, 2)", 5),
        ('pipeline(8, ("1", "2", "3"))', 4),
    ],
)
def test_a_strategy_that_needs_more_members_is_refused(strategy, needed):
    world = mesh(unequal(3), 1e9)
    with pytest.raises(JobError, match=f"needs {needed} agents, but has 3. Start more agents"):
        decide(world, MIDDLE, 1, "start", (parse(strategy),))


@pytest.mark.parametrize("strategy", ['pipeline(8, ("1", "2"))', "trimmed-mean(8, 1)"])
def test_a_refusal_counts_all_agents_even_if_fewer_would_be_faster(strategy):
    with pytest.raises(JobError, match="needs 3 agents, but has 2"):
        decide(mesh(unequal(2), 1e3), MIDDLE, 1, "start", (parse(strategy),))


def kinds_of_many(*kinds: tuple[str, int, float, float]) -> Cluster:
    """Machines by (name, count, ms a sample, Mbit/s of the uplink)."""
    machines = [
        MachineSpec(
            name=name, count=num, overhead_ms=5, per_sample_ms=ms, uplink=LinkSpec(mbit_per_s=rate)
        )
        for name, num, ms, rate in kinds
    ]
    return Cluster(machines=machines)


@pytest.mark.slow
@pytest.mark.parametrize(
    "kinds",
    [
        [("pc", 20, 0.5, 1000.0), ("pi", 20, 8.0, 1000.0), ("far", 20, 0.5, 2.0)],
        [("pc", 3, 0.1, 1000.0), ("pi", 40, 4.0, 1000.0), ("slow", 9, 30.0, 1000.0)],
        [("pc", 12, 1.0, 100.0), ("near", 1, 9.0, 100.0), ("far", 30, 1.0, 20.0)],
    ],
)
def test_the_best_kinds_of_many_machines_are_chosen(
    kinds: list[tuple[str, int, float, float]],
) -> None:
    cluster = kinds_of_many(*kinds)
    world = cluster.world(batch=1_024, num_train=100_000, num_values=SMALL.size)
    found = choose(world, SMALL).chosen.goodput_per_s
    for num in range(1, len(kinds) + 1):
        for some in combinations([kind[0] for kind in kinds], num):
            members = tuple(d.name for d in world.devices if d.name.split("-")[0] in some)
            cohort = replace(world.subset(members), links=cluster.links_among(members))
            best = max(
                predict(cohort, SMALL, s, exact_shares(1_024, cohort.devices)).goodput_per_s
                for s in candidate_strategies(world)
            )
            assert found >= best * 0.99  # an eighth at a time


def with_groups(
    between: float, names: Sequence[str] = ("a1", "a2", "b1", "b2", "c1", "c2")
) -> World:
    """Equal devices in groups by first letter, with fast links inside and slow ones between."""
    links = tuple(
        Link(a, b, 1e-4, 1e9 if a[0] == b[0] else between)
        for i, a in enumerate(names)
        for b in names[i + 1 :]
    )
    devices = tuple(Device(name, 0.01, 0.002, 512) for name in names)
    return World(devices, links, batch=128, num_train=128 * 40)


def test_fast_link_groups_are_used_and_explained():
    decision = choose(with_fixed_rounds(with_groups(between=1e6)))
    assert parse(decision.chosen.strategy).worker_grouping == Islands(
        (("a1", "a2"), ("b1", "b2"), ("c1", "c2"))
    )
    assert any(
        "3 groups with fast links (a1, a2; b1, b2; c1, c2)" in reason for reason in decision.reasons
    )
    assert parse(choose(with_groups(between=1e9)).chosen.strategy).worker_grouping is None


def test_the_overlap_is_reported_and_the_numbers_add_up():
    asked = parse("streaming-diloco(64, 4, 8)")
    decision = decide(mesh(unequal(), 2e6), MIDDLE, 1, "start", candidates=(asked,))
    option = decision.chosen
    work_s = 16 * step_s(option.shares, decision.world.devices)
    whole_s = work_s * option.samples_per_round / (16 * 128)
    assert option.round_s == pytest.approx(whole_s + option.exchange_s - option.hidden_s)
    assert "of communication with computing" in decision.reasons[0]


odd = st.sampled_from([0.0, -1.0, math.nan, math.inf, 1e-300, 1e300])
odd_worlds = st.builds(
    lambda devices, links, batch, num_train: World(
        tuple(
            Device(f"d{i}", *device, spare_bytes=spare_bytes)
            for i, (*device, spare_bytes) in enumerate(devices)
        ),
        tuple(Link(f"d{a}", f"d{b}", *pace) for a, b, pace in links),
        batch,
        num_train,
    ),
    st.lists(
        st.tuples(
            st.floats(0, 1) | odd,
            st.floats(1e-6, 1) | odd,
            st.integers(-1, 64),
            st.floats(0, 1) | odd,
            st.none() | st.integers(-1, 10**6),
        ),
        max_size=4,
    ),
    st.lists(
        st.tuples(
            st.integers(0, 4),
            st.integers(0, 4),
            st.tuples(st.floats(0, 1) | odd, st.floats(1, 1e9) | odd),
        ),
        max_size=6,
    ),
    st.integers(-1, 100),
    st.integers(-1, 1000),
)


@pytest.mark.slow
@given(odd_worlds)
@settings(max_examples=150, deadline=None)
def test_any_world_gives_a_decision_or_a_job_error(world):
    found = ""
    try:
        decision = choose(world, SMALL)
    except JobError as error:
        found = str(error)
    if found:
        assert found.endswith(".")
        assert found[0].isupper() or found[0] == "`"
    else:
        assert_shares_make_the_batch(decision)
        assert decision.chosen.goodput_per_s > 0


def test_requested_local_steps_are_not_avoided_by_using_a_single_device():
    devices = tuple(Device(name, 0.04, 0.001, 512) for name in ("a", "b"))
    shared = World(devices, (Link("a", "b", 1e-4, 1e9),), 20, 10_000)
    layout = Layout(("w",), ((1_000,),))
    asked = decide(shared, layout, 1, "", candidates=(recipes.local_sgd(8),)).chosen
    assert asked.shares.keys() == {"a", "b"}
    assert decide(shared, layout, 1, "").chosen.efficiency > asked.efficiency


def cut_off(num: int, bytes_per_s: float = 1e8) -> World:
    """All but the last two devices can connect to each other."""
    world = mesh(unequal(num), bytes_per_s)
    return replace(world, cut_off=((f"d{num - 2}", f"d{num - 1}"),))


def test_a_server_is_offered_if_two_members_cannot_connect():
    world = cut_off(3)
    strategies = candidate_strategies(world)
    assert recipes.parameter_server() in strategies
    assert recipes.parameter_server() not in candidate_strategies(mesh(unequal(), 1e8))
    assert all(
        s.local_steps is None or not s.local_steps.overlap
        for s in strategies
        if s.exchange.transport == "server"
    )
    decision = choose(world, SMALL)
    assert len(decision.chosen.shares) == 3
    assert parse(decision.chosen.strategy).exchange.transport == "server"
    assert any("cannot connect to each other (d1 and d2)" in reason for reason in decision.reasons)


def test_members_that_can_connect_need_no_server():
    near = cut_off(3).subset(("d0", "d1"))
    assert near.cut_off == ()
    assert parse(choose(near, SMALL).chosen.strategy).exchange.transport == "peer-to-peer"


def test_a_requested_strategy_uses_members_that_can_connect():
    decision = decide(cut_off(3), SMALL, 1, "start", [recipes.local_sgd(4)])
    assert set(decision.chosen.shares) in ({"d0", "d1"}, {"d0", "d2"})
    refused = [option for option in decision.rejected if option.refused]
    assert "connect to each other, but d1 and d2 cannot" in refused[0].refused


def test_the_advice_for_members_that_cannot_connect_is_a_server():
    devices = tuple(replace(device, max_batch=64) for device in unequal(2))  # both are needed
    world = replace(cut_off(2), devices=devices)
    with pytest.raises(JobError, match=r"d0 and d1 cannot. Use `strategy: auto`, or a .* server"):
        decide(world, SMALL, 1, "start", [recipes.local_sgd(4)])


def test_a_single_device_needs_no_server():
    decision = choose(cut_off(2, bytes_per_s=1e3), BIG)
    assert len(decision.chosen.shares) == 1
    assert parse(decision.chosen.strategy).exchange.transport == "peer-to-peer"


def far(num: int, latency_s: float) -> World:
    return mesh([Device(f"d{i}", 0.005, 0.0005, 512) for i in range(num)], 12.5e6, latency_s)


def test_many_members_with_high_latency_use_a_server():
    decision = choose(with_fixed_rounds(far(8, latency_s=0.05)), SMALL)
    strategy = parse(decision.chosen.strategy)
    assert strategy.exchange.transport == "server"
    (reason,) = [
        each for each in decision.reasons if each.startswith("The highest latency is 50.0")
    ]
    assert reason.endswith("twice through a parameter server, and 14 times peer to peer.")
    peer_to_peer = [
        o for o in decision.rejected if parse(o.strategy).exchange.transport == "peer-to-peer"
    ]
    assert all(o.goodput_per_s < decision.chosen.goodput_per_s for o in peer_to_peer)


@pytest.mark.parametrize(("num", "latency_s"), [(2, 0.5), (8, 1e-4), (3, 1e-3)])
def test_few_members_or_low_latencies_need_no_server(num, latency_s):
    world = far(num, latency_s)
    assert not [s for s in candidate_strategies(world) if s.exchange.transport == "server"]


def test_members_share_the_bandwidth_of_a_server():
    world, strategy = far(8, latency_s=0.05), recipes.parameter_server()
    shares = shares_for(world, SMALL, strategy)
    found_s = predict(world, SMALL, strategy, shares).exchange_s
    assert found_s == pytest.approx(2 * (0.05 + 0.0025 + 8 * 40_000 / 12.5e6))


def test_shares_are_computed_again_only_if_they_do_not_fit_beside_a_strategy(monkeypatch):
    """Strategies need different amounts of memory, which matters once a device may be full."""
    cut = []

    def counted(world, layout, strategy):
        if not (strategy.local_steps and strategy.local_steps.has_dynamic_steps):
            cut.append(
                (strategy.is_timed, strategy.own_batch, *(device.name for device in world.devices))
            )
        return shares_for(world, layout, strategy)

    monkeypatch.setattr(choices, "shares_for", counted)
    devices = [replace(each, max_batch=128, spare_bytes=10**9) for each in unequal()]
    choose(mesh(devices, 1e7))
    assert (False, 0, "d0", "d1", "d2") in cut
    fitting = [each for each in cut if each[1] < 128]  # The whole batch fills a device.
    assert len(fitting) == len(set(fitting))


@pytest.mark.parametrize("text", ["parameter-server(2)", "median(4)"])
def test_slow_devices_get_samples_if_the_strategy_needs_them(text):
    devices = [Device(f"d{at}", 0.01 * 2**at, 1e-6, 10_000) for at in range(3)]
    chosen = decide(mesh(devices, 1e9), SMALL, 1, "start", [parse(text)]).chosen
    assert len(chosen.shares) >= parse(text).min_members
