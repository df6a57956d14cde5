"""Estimates follow reports: changes at once, and noise hardly ever."""

from __future__ import annotations

import math
import random
from collections.abc import Callable
from dataclasses import replace
from itertools import pairwise

import pytest

from coterie.cluster.transport.control import messages
from coterie.planner.partition.batch_shares import exact_shares, step_s
from coterie.rounds.coordinator.decisions.measurements import (
    MIN_REPORTS,
    awaits_more_jumps,
    can_probe_links,
    has_sudden_change,
    max_step_time_noise,
    update_estimates,
)
from coterie.rounds.coordinator.state.progress import AwaitedBest
from tests.support.coordinator_harness import BATCH
from tests.support.reports import ENDLESS, feed


def test_estimates_follow_after_a_few_reports(harness):
    h = harness(until=ENDLESS).run_until_training()
    believed = h.run.membership.members["a"].device
    run = h.run
    for _ in range(MIN_REPORTS - 1):
        feed(h, "a", step_s=0.012)
    update_estimates(run)
    assert run.membership.members["a"].device == believed
    feed(h, "a", step_s=0.012)
    update_estimates(run)
    assert believed.step_s(8) < run.membership.members["a"].device.step_s(8) < 0.012
    assert "a" not in run.measurements.member_timings


@pytest.mark.parametrize(("step_s", "expected_s"), [(2.6, 2.55), (9.0, 2.0)])
def test_one_long_round_corrects_all_estimates_or_none(harness, step_s, expected_s):
    h = harness(until=ENDLESS).run_until_training()
    members = h.run.membership.members
    for name, member in members.items():
        member.device = replace(member.device, overhead_s=0.0, per_sample_s=0.25)
        feed(h, name, step_s if name == "b" else 2.6, num_steps=4)
    update_estimates(h.run)
    assert members["a"].device.step_s(8) == pytest.approx(expected_s, abs=0.05)


def test_agreeing_reports_change_an_estimate_at_once(harness):
    h = harness(until=ENDLESS).run_until_training()
    for seconds in (0.1, 0.01, 0.1):
        feed(h, "a", seconds)
    assert not has_sudden_change(h.run)
    feed(h, "a", 0.1)
    assert has_sudden_change(h.run)
    update_estimates(h.run)
    assert h.run.membership.members["a"].device.step_s(8) == pytest.approx(0.1)


@pytest.mark.parametrize(
    ("own_agents", "frozen_bytes", "is_change"),
    [(["a"], 1 << 28, False), ([], 1 << 28, True), (["a"], 0, True)],
)
def test_steps_beside_the_transfer_of_large_weights_on_one_machine_are_no_change(
    harness, own_agents, frozen_bytes, is_change
):
    h = harness(until=ENDLESS).run_until_training()
    h.run.own_agents, h.run.results.awaited_best = own_agents, AwaitedBest("a", 1, 0.5)
    for member in h.run.membership.members.values():
        member.frozen_digest, member.frozen_bytes = "digest", frozen_bytes
    for _ in range(2):
        feed(h, "a", 0.1)
    assert has_sudden_change(h.run) == is_change


@pytest.mark.parametrize(("saved_round", "is_change"), [(9_999, False), (9_998, True)])
def test_one_round_after_a_checkpoint_cannot_confirm_a_change(harness, saved_round, is_change):
    h = harness(until=ENDLESS).run_until_training()
    h.run.results.last_saved_round = saved_round
    feed(h, "a", 0.1, num_steps=2, compute_timings=((8, 1, 0.1), (8, 1, 0.1)))
    assert has_sudden_change(h.run) == is_change


@pytest.mark.parametrize("is_one_machine", [True, False])
def test_agents_on_one_machine_sum_exactly_although_their_links_are_slow(harness, is_one_machine):
    h = harness(2, strategy="auto", until=ENDLESS)
    h.bytes_per_s[frozenset("ab")] = 2e7
    for port, name in enumerate(h.names, 1):
        h.send_hello(name, f"here:{port}" if is_one_machine else "")
        h.send(name, h.task_ready(shape=(70_000,)))
    h.default_sample_s = 0.002
    h.run_until_sent(messages.Block)
    assert (h.run.planning.plan.strategy == "chain(Reduce())") == is_one_machine
    assert can_probe_links(h.run) != is_one_machine


def test_a_script_is_planned_anew_once_all_its_first_estimates_are_corrected(harness):
    h = harness(until=ENDLESS).run_until_training()
    h.run.job = h.run.job.model_copy(update={"script": object()})
    for name in "aba":
        feed(h, name, 0.5)
    assert awaits_more_jumps(h.run)
    feed(h, "b", 0.5)
    assert not awaits_more_jumps(h.run)


def test_half_the_cores_halve_the_estimated_speed_until_steps_differ(harness):
    h = harness(until=ENDLESS).run_until_training()
    before_s = h.run.membership.members["a"].device.step_s(8)
    for cores in (2.0, 1.96):  # that is no other grant
        feed(h, "a", step_s=before_s, cores=cores)
    assert not has_sudden_change(h.run)
    feed(h, "a", step_s=before_s, cores=1.0)
    assert has_sudden_change(h.run)
    assert h.run.membership.members["a"].device.step_s(8) == pytest.approx(2 * before_s)
    update_estimates(h.run)
    for _ in range(2):  # more cores than it had used
        feed(h, "a", step_s=before_s, cores=1.0)
    update_estimates(h.run)
    assert h.run.membership.members["a"].device.step_s(8) == pytest.approx(before_s)


@pytest.mark.parametrize("cores", [None, 0.0])
def test_impossible_core_grants_are_ignored(harness, cores):
    h = harness(until=ENDLESS).run_until_training()
    believed = h.run.membership.members["a"].device
    for result in (1.0, cores):
        feed(h, "a", step_s=0.01, cores=result)
    assert h.run.membership.members["a"].device == believed


def test_the_last_steps_of_one_report_show_a_change_that_its_mean_hides(harness):
    h = harness(until=ENDLESS).run_until_training()
    step_s = h.run.membership.members["a"].device.step_s(8)
    feed(h, "a", 1.2 * step_s, compute_timings=((8, 1, 3 * step_s), (8, 1, 3.1 * step_s)))
    assert has_sudden_change(h.run)
    update_estimates(h.run)
    assert h.run.membership.members["a"].device.step_s(8) == pytest.approx(3.05 * step_s)


def test_pipeline_stages_do_not_change_step_times_directly(harness):
    h = harness(until=ENDLESS, strategy="pipeline(2, ('1',), ('b', 'a'))").run_until_training()
    believed = h.run.membership.members["a"].device
    for _ in range(2 * MIN_REPORTS):
        feed(h, "a", step_s=0.1)
    update_estimates(h.run)
    assert not has_sudden_change(h.run)
    assert h.run.membership.members["a"].device == believed


@pytest.mark.parametrize(("factor", "jumps"), [(3.0, True), (1.0, False)])
def test_a_slower_stage_is_attributed_to_its_device(harness, factor, jumps):
    layers = tuple((str(at), 1.0, 1_000, 100, 100) for at in range(4))
    h = harness(until=ENDLESS, strategy="pipeline(2, ('1',), ('b', 'a'))")
    h.model_layers = layers
    h.run_until_training()
    believed_s = h.run.membership.members["a"].device.step_s(BATCH)
    stage_s = (
        2 * 0.75 * h.run.membership.members["a"].device.step_s(BATCH)
    )  # layers are known roughly
    for seconds in (5 * stage_s, stage_s, stage_s, *3 * [factor * stage_s]):
        feed(h, "a", step_s=9.0, compute_timings=((BATCH, 1, seconds),))
    assert has_sudden_change(h.run) == jumps
    update_estimates(h.run)
    assert h.run.membership.members["a"].device.step_s(BATCH) == pytest.approx(
        factor * believed_s, rel=0.01
    )


# Devices: reports, estimates and shares in a loop


NOISE: dict[str, Callable[[random.Random], float]] = {
    "a few per cent": lambda r: r.lognormvariate(0.0, 0.05),
    "a loaded machine": lambda r: r.lognormvariate(0.0, 0.12),
    "one in twenty takes far longer": lambda r: r.uniform(1.7, 5) if r.random() < 0.05 else 1.0,
    "a quota in whole periods": lambda r: 1 + 0.2 * math.floor(r.uniform(0.0, 2.0)),
    "now and then collecting garbage": lambda r: 1 + (r.random() < 0.1) * r.expovariate(2.0),
}


def stationary(
    harness, noise: Callable[[random.Random], float], num_rounds: int, slow_at: int = -1
):
    """Rounds of 0.6 s of three unequal members; the fastest is slowed threefold at some round.

    The shares after each round.
    """
    generator = random.Random(11)
    h = harness(until={"steps": 1e9}, batch=448)
    h.num_train = 448_000
    h.sample_s = {"a": 0.002, "b": 0.004, "c": 0.008}
    h.run_until_training()
    shares = []
    walk_s = h.local_steps_s

    def noisy(name, leases):
        seconds = walk_s(name, leases)
        key = (h.run.progress.ledger.committed, name)
        return seconds * factor.setdefault(key, noise(generator)) if seconds else 0.0

    factor: dict[tuple[int, str], float] = {}
    h.local_steps_s = noisy
    for number in range(num_rounds):
        if number == slow_at:
            h.sample_s["a"] *= 3
        done = h.run.progress.ledger.committed
        h.run_until(lambda done=done: h.run.progress.ledger.committed > done)
        shares.append(dict(h.run.planning.plan.shares))
    return h, shares


@pytest.mark.slow
@pytest.mark.parametrize("kind", NOISE)
def test_shares_change_at_most_twice_in_a_hundred_stationary_rounds(harness, kind):
    _, shares = stationary(harness, NOISE[kind], num_rounds=300)
    changes = sum(before != after for before, after in pairwise(shares))
    assert changes <= 6


@pytest.mark.slow
def test_noisy_steps_do_not_keep_shares_far_from_the_best(harness):
    h, shares = stationary(harness, NOISE["a loaded machine"], num_rounds=300)
    devices = h.run.world.devices
    true = [replace(d, overhead_s=0.002, per_sample_s=h.sample_s[d.name]) for d in devices]
    mean_s = sum(step_s(each, true) for each in shares) / len(shares)
    assert mean_s <= 1.04 * step_s(exact_shares(448, true), true)


@pytest.mark.parametrize("factor", [0.7, 1.4])
def test_shares_by_a_wrong_probe_are_corrected_within_four_long_rounds(harness, factor):
    h = harness(until={"steps": 1e9}, batch=448, strategy="local-sgd(4)")
    h.num_train = 448_000
    h.sample_s = {"a": 0.003, "b": 0.006, "c": 0.012}
    h.run_until_training()
    h.sample_s["a"] *= factor
    first = h.run.progress.ledger.committed
    h.run_until(lambda: h.run.progress.ledger.committed >= first + 4)
    devices = h.run.world.devices
    true = [replace(d, overhead_s=0.002, per_sample_s=h.sample_s[d.name]) for d in devices]
    assert step_s(h.run.planning.plan.shares, true) <= 1.05 * step_s(exact_shares(448, true), true)


def test_shares_are_near_the_new_optimum_five_rounds_after_a_threefold_slowdown(harness):
    h, shares = stationary(harness, NOISE["a few per cent"], num_rounds=40, slow_at=30)
    devices = h.run.world.devices
    true = [replace(d, overhead_s=0.002, per_sample_s=h.sample_s[d.name]) for d in devices]
    best_s = step_s(exact_shares(448, true), true)
    assert step_s(shares[35], true) <= 1.1 * best_s
    assert step_s(shares[29], true) > 1.5 * best_s


# Failures


def test_a_lost_member_has_a_higher_failure_rate(harness):
    h = harness(until=ENDLESS).run_until_training()
    before = h.run.world.device("b").failures_per_s
    for _ in range(3):
        h.wait(2.0)
        h.kill("c")
        h.run_until(lambda: not h.run.membership.is_aborted)
        h.connect("c").run_until(lambda: "c" in h.run.membership.group.members)
    watched_s = h.run.membership.at_work_s["c"]
    world = h.run.world
    assert world.device("c").failures_per_s == pytest.approx(4 / (86_400 + watched_s))
    assert world.device("b").failures_per_s <= before == pytest.approx(1 / 86_400, rel=1e-3)
    assert h.run.membership.at_work_s["b"] > watched_s


@pytest.mark.parametrize("drifting", ["abc", "a"])
def test_a_drift_of_all_members_alike_is_no_noise(harness, drifting):
    h = harness(until=ENDLESS).run_until_training()
    for factor in [1.1, 0.9] * 10:
        for _ in range(MIN_REPORTS):
            for name in "abc":
                feed(h, name, step_s=0.013 * (factor if name in drifting else 1.0))
        update_estimates(h.run)
    assert (max_step_time_noise(h.run.membership) > 0.05) is (drifting == "a")
