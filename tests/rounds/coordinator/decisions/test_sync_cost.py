"""What synchronising costs is learned from reports, and links are probed where they matter."""

from __future__ import annotations

from dataclasses import replace

import pytest

from coterie.rounds.coordinator.decisions.measurements import (
    MIN_REPORTS,
    has_sudden_change,
    should_probe_links,
    update_estimates,
    update_sync_cost,
)
from coterie.rounds.coordinator.state.progress import AwaitedBest
from coterie.sync.exchange import P2P_BANDWIDTH_SHARE
from coterie.types import Layout
from coterie.world import FIRST_SYNC_OVERHEAD_S
from tests.support.reports import ENDLESS, feed


def test_synchronisation_cost_is_learned_from_the_last_member_to_arrive(harness):
    h = harness(until=ENDLESS).run_until_training()
    priced_s = h.run.planning.plan.exchange_s
    for _ in range(12):
        for _ in range(MIN_REPORTS):
            for name, waits_s in (("a", 0.9), ("b", 0.4), ("c", 0.03)):
                feed(h, name, step_s=0.02, meeting_s=waits_s)
        update_estimates(h.run)
    assert h.run.measurements.sync_overhead_s == pytest.approx(0.03 - priced_s, rel=1e-2)


def test_the_first_plan_for_short_steps_expects_that_synchronising_takes_time(harness):
    h = harness(2, strategy="auto", until=ENDLESS, trade_quality=True)
    h.run.measurements.first_sync_overhead_s = FIRST_SYNC_OVERHEAD_S
    h.default_sample_s = 0.0006  # steps of 12 ms
    h.run_until_training()
    assert h.run.planning.strategy.has_local_steps
    h.run_until(lambda: h.events_of("pace"))
    assert h.run.measurements.sync_overhead_s < 0.001  # as measured


def test_a_learned_synchronisation_cost_holds_for_the_next_plan(harness):
    h = harness(until=ENDLESS)
    h.default_sample_s = 0.01
    h.run_until_training()
    h.sync_s = 0.02
    h.run_until(lambda: len(h.events_of("pace")) > 24)
    assert h.run.measurements.sync_overhead_s == pytest.approx(0.02, rel=0.1)
    learned_s = h.run.measurements.sync_overhead_s
    h.kill("c")  # decides again, with the synchronisation cost as learned
    h.run_until(lambda: len(h.events_of("pace")) > 48)
    assert h.run.planning.plan.exchange_s > 0.018
    assert h.run.measurements.sync_overhead_s == pytest.approx(learned_s, rel=0.1)


def test_links_are_not_doubted_where_more_is_saved_than_they_take(harness):
    h = harness(until=ENDLESS).run_until_training()
    h.run.membership.members["c"].granted_cores = 0.1  # 81 ms are expected for it
    h.run.measurements.next_link_probe_s = 0.0
    for sync_s in (0.08, 0.02):
        update_sync_cost(h.run, sync_s)
    assert not h.run.measurements.has_doubtful_links
    update_sync_cost(h.run, 0.3)
    assert h.run.measurements.has_doubtful_links


def test_links_are_not_probed_while_the_best_weights_are_sent_over_them(harness):
    h = harness(until=ENDLESS).run_until_training()
    h.run.measurements.next_link_probe_s, h.run.measurements.has_doubtful_links = 0.0, True
    assert should_probe_links(h.run)
    h.run.results.awaited_best = AwaitedBest("a", 1, 0.9)
    assert not should_probe_links(h.run)


def test_a_synchronisation_faster_than_predicted_has_no_overhead(harness):
    h = harness(until=ENDLESS).run_until_training()
    h.run.layout = Layout(("w",), ((1_000, 1_000),))
    h.run.measurements.links = {
        k: replace(v, bytes_per_s=1e6) for k, v in h.run.measurements.links.items()
    }
    for _ in range(MIN_REPORTS):
        for name in "abc":
            feed(h, name, step_s=0.02, meeting_s=0.01)
    update_estimates(h.run)
    assert h.run.measurements.sync_overhead_s == 0.0


# Roads: a constant, and what bytes take


def road(harness, megabytes: float, bytes_per_s: float = 1e6, strategy: str = "local-sgd(4)"):
    """A run of three members whose exchanges move this many megabytes over each link."""
    h = harness(until=ENDLESS, strategy=strategy).run_until_training()
    h.run.measurements.links = {
        k: replace(v, bytes_per_s=bytes_per_s) for k, v in h.run.measurements.links.items()
    }
    h.run.layout = Layout(("w",), ((int(megabytes * 1e6) // 4,),))
    return h


def price_s(h, megabytes: float) -> float:
    """Predicted seconds of such an exchange."""
    (bytes_per_s,) = {link.bytes_per_s for link in h.run.world.links}
    return 4 / 3 * megabytes * 1e6 / (P2P_BANDWIDTH_SHARE * bytes_per_s)


def test_exchanges_of_two_sizes_separate_bytes_from_overhead(harness):
    h = road(harness, 0.05)
    for _ in range(60):
        for megabytes in (0.05, 0.01):
            h.run.layout = Layout(("w",), ((int(megabytes * 1e6) // 4,),))
            update_sync_cost(h.run, 0.05 + 3.0 * 4 / 3 * megabytes)
    assert h.run.measurements.sync_overhead_s == pytest.approx(0.05, rel=0.1)
    assert price_s(h, 1.0) == pytest.approx(4.0, rel=0.05)


def test_longer_large_exchanges_are_attributed_to_bytes(harness):
    h = road(harness, 1.0)
    for _ in range(3):
        update_sync_cost(h.run, 10 * 4 / 3)
    assert price_s(h, 1.0) == pytest.approx(10 * 4 / 3, rel=0.1)
    assert h.run.measurements.sync_overhead_s < 0.1


def test_two_much_longer_synchronisations_in_a_row_change_the_links(harness):
    h = road(harness, 1.0)
    usual_s = h.run.membership.members["a"].device.step_s(8)
    for seconds in (4 / 3, 13.0):
        for _ in range(2):
            for name, waits_s in (("a", 0.9), ("b", 0.4), ("c", 0.0)):
                feed(h, name, step_s=usual_s, meeting_s=seconds + waits_s)
        if seconds < 2:
            update_sync_cost(h.run, seconds)
            assert not has_sudden_change(h.run)
    assert has_sudden_change(h.run)
    h.run.measurements.next_link_probe_s = 0.0
    update_estimates(h.run)
    assert h.run.measurements.has_doubtful_links


def test_delayed_overlapping_synchronisations_make_links_doubtful(harness):
    h = road(harness, 1.0, strategy="chain(Every(8, overlap=4), Reduce(), Outer(1.0))")
    h.run.measurements.next_link_probe_s = 0.0
    usual_s = h.run.membership.members["a"].device.step_s(8)
    for seconds in (1.3, 13.0):
        assert not has_sudden_change(h.run)
        for _ in range(2):
            for name, waits_s in (("a", 0.9), ("b", 0.4), ("c", 0.0)):
                feed(h, name, step_s=usual_s, meeting_s=seconds + waits_s)
    assert has_sudden_change(h.run)
    update_estimates(h.run)
    assert h.run.measurements.has_doubtful_links


def test_longer_small_exchanges_are_attributed_to_overhead(harness):
    h = road(harness, 1e-3)
    for _ in range(10):
        update_sync_cost(h.run, 0.05)
    assert h.run.measurements.sync_overhead_s == pytest.approx(0.05, rel=0.1)


def test_hidden_exchanges_do_not_make_links_faster(harness):
    h = road(harness, 1.0, strategy="all-reduce")
    for _ in range(20):
        update_sync_cost(h.run, 0.1)
    assert h.run.measurements.sync_cost.slope == 1.0


@pytest.mark.parametrize(("round_s", "is_doubted"), [(1.0, True), (10.0, False)])
def test_links_are_doubted_only_where_synchronising_matters(harness, round_s, is_doubted):
    run = harness(until=ENDLESS).run_until_training().run
    run.planning.plan = replace(run.planning.plan, round_s=round_s)
    run.measurements.next_link_probe_s = 0.0
    for sync_s in (run.planning.plan.exchange_s, 0.5):
        update_sync_cost(run, sync_s)
    assert run.measurements.has_doubtful_links == is_doubted


@pytest.mark.parametrize(
    ("usual_s", "waits_s", "is_doubted"),
    [
        (0.05, [(0.0, 0.3, 0.3), (0.3, 0.0, 0.3), (0.3, 0.3, 0.0)], False),  # late in turns
        (0.05, 3 * [(0.3, 0.3, 0.3)], True),
        (0.3, 3 * [(-0.25, -0.25, -0.25)], False),  # more than the fastest links could save
    ],
)
def test_waiting_for_one_another_is_no_reason_to_probe_links(harness, usual_s, waits_s, is_doubted):
    h = road(harness, 1e-3)
    for _ in range(20):
        update_sync_cost(h.run, usual_s)
    h.run.measurements.next_link_probe_s = 0.0
    h.run.measurements.member_timings.clear()
    step_s = h.run.membership.members["a"].device.step_s(8)
    for of_round in waits_s:
        for name, wait_s in zip("abc", of_round, strict=True):
            feed(h, name, step_s=step_s, meeting_s=usual_s + wait_s)
    update_estimates(h.run)
    assert h.run.measurements.has_doubtful_links == is_doubted


@pytest.mark.parametrize(("round_s", "is_probed"), [(10.0, True), (1_000.0, False)])
def test_links_that_seem_slower_are_probed_only_where_bytes_matter(harness, round_s, is_probed):
    run = road(harness, 1.0).run
    run.planning.plan = replace(run.planning.plan, round_s=round_s)
    run.measurements.sync_cost = replace(run.measurements.sync_cost, slope=3.0)
    run.measurements.next_link_probe_s = 0.0
    assert should_probe_links(run) == is_probed


def test_links_are_not_judged_by_a_plan_for_another_group(harness):
    run = road(harness, 1.0).run
    run.planning.plan = replace(run.planning.plan, shares={"a": 4, "returning": 4})
    run.measurements.sync_cost = replace(run.measurements.sync_cost, slope=3.0)
    run.measurements.next_link_probe_s = 0.0
    assert not should_probe_links(run)


def test_waits_within_steps_do_not_count_as_synchronisation(harness):
    class Gathering(harness):
        def _report(self, name):
            for report in super()._report(name):
                waits = {"exchange_s": report.exchange_s + 10.0, "in_steps_s": 10.0}
                yield report.model_copy(update=waits)

    h = Gathering(until=ENDLESS)
    h.default_sample_s = 0.01
    h.run_until_training()
    h.sync_s = 0.02
    h.run_until(lambda: len(h.events_of("pace")) > 24)
    assert h.run.measurements.sync_overhead_s == pytest.approx(0.02, rel=0.1)
