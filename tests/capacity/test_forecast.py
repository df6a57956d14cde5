"""Forecasts follow their formulas, and variants equal a decision on the other cluster."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from coterie.capacity.forecast import (
    Forecast,
    JobOutline,
    describe_forecast,
    forecast,
    forecast_world,
)
from coterie.config.cluster import Cluster, ClusterLinks, LinkSpec, MachineSpec, validate_cluster
from coterie.errors import JobError
from coterie.planner.decide import decide
from coterie.sync.parser import parse
from coterie.types import Layout
from coterie.world import World
from tests.support.coordinator_harness import CoordinatorHarness

LAYOUT = Layout(("w",), ((100_000,),))
FAST, SLOW = LinkSpec(mbit_per_s=1000, latency_ms=0.1), LinkSpec(mbit_per_s=10, latency_ms=5)
PC = MachineSpec(name="pc", count=2, overhead_ms=10, per_sample_ms=1)
PI = MachineSpec(name="pi", overhead_ms=20, per_sample_ms=4, uplink=SLOW)
CLUSTER = Cluster(machines=[PC, PI], links=ClusterLinks(default=FAST))
OUTLINE = JobOutline(LAYOUT, {"epochs": 3.0}, None)


def world(cluster: Cluster) -> World:
    return cluster.world(batch=128, num_train=12_800, num_values=LAYOUT.size)


def plan(cluster: Cluster = CLUSTER, outline: JobOutline = OUTLINE) -> Forecast:
    return forecast(cluster, world, outline)


def test_times_follow_the_formulas_and_metrics_have_none() -> None:
    until = {"epochs": 3.0, "steps": 64.0, "minutes": 2.0, "accuracy": 0.9}
    found = plan(outline=replace(OUTLINE, until=until, requested_strategy=parse("local-sgd(16)")))
    chosen = found.decision.chosen
    assert found.epoch_s == pytest.approx(12_800 / chosen.throughput_per_s)
    assert found.until_s == {
        "epochs": pytest.approx(3 * found.epoch_s),
        "steps": pytest.approx(4 * chosen.round_s),
        "minutes": 120.0,
        "accuracy": None,
    }


def test_a_variant_equals_the_decision_with_one_more_machine() -> None:
    found = plan()
    change = next(change for change in found.machine_variants if change.what == "one more pc")
    bigger = Cluster(
        machines=[PC.model_copy(update={"count": 3}), PI], links=ClusterLinks(default=FAST)
    )
    best = plan(bigger).decision.chosen
    assert change.value == pytest.approx(best.goodput_per_s)
    assert change.gain == pytest.approx(
        best.goodput_per_s / found.decision.chosen.goodput_per_s - 1
    )


def test_a_cluster_without_machines_is_impossible() -> None:
    alone = Cluster(machines=[MachineSpec(name="pc", overhead_ms=10, per_sample_ms=1)])
    found = plan(alone)
    assert (found.link_variants, found.bottleneck) == ((), None)
    assert (found.machine_variants[0].gain or 0.0) > 0.5
    assert "One more pc (assuming a link of 1,000 Mbit/s and 0.5 ms): " in (
        "\n".join(describe_forecast(found))
    )
    assert found.machine_variants[-1].refused == "no machine would be left"
    assert "One pc less: impossible: no machine would be left." in list(describe_forecast(found))


def test_the_bottleneck_is_the_link_with_the_highest_gain() -> None:
    slow = Cluster(machines=[PC], links=ClusterLinks(default=SLOW))
    outline = replace(OUTLINE, requested_strategy=parse("all-reduce"))
    worst = plan(slow, outline).bottleneck
    assert worst is not None
    assert worst.what == "links.default"
    swift = dict(slow.with_faster_links(10))["links.default"]
    best = decide(
        world(swift), LAYOUT, 1, "", outline.requested_strategy and (outline.requested_strategy,)
    ).chosen
    assert worst.value == pytest.approx(best.goodput_per_s)
    free = ClusterLinks(default=LinkSpec(mbit_per_s=100_000))
    assert plan(Cluster(machines=[PC], links=free)).bottleneck is None


def test_a_cluster_that_cannot_hold_the_batch_is_refused() -> None:
    tiny = MachineSpec(name="pc", overhead_ms=1, per_sample_ms=1)
    with pytest.raises(JobError, match="memory for only 4"):
        forecast(
            Cluster(machines=[tiny]),
            lambda cluster: replace(
                world(cluster), devices=(replace(world(cluster).devices[0], max_batch=4),)
            ),
            OUTLINE,
        )


def test_a_machine_that_is_too_small_for_the_model_is_left_out() -> None:
    small = PI.model_copy(update={"memory_gb": 1e-3})
    found = plan(Cluster(machines=[PC, small], links=ClusterLinks(default=FAST)))
    assert found.decision.chosen.shares.keys() == {"pc-1", "pc-2"}
    assert any("pi is left out: there is not enough memory" in w for w in describe_forecast(found))


def test_a_plan_is_what_a_run_begins_with(harness: type[CoordinatorHarness]) -> None:
    """Alone is about as fast as together: a run begins with one, and so does its plan."""
    h = harness(2, strategy="auto")
    h.sample_s["b"] = 20 * h.default_sample_s
    h.connect().run_until(lambda: h.run.planning.decisions)
    (begun,) = h.run.planning.decisions
    assert h.run.layout is not None
    best = decide(begun.world, h.run.layout, 1, "").chosen
    planned = forecast_world(begun.world, JobOutline(h.run.layout, {}, None)).decision.chosen
    assert (best.shares.keys(), begun.chosen.shares.keys()) == ({"a", "b"}, {"a"})
    assert planned == begun.chosen


def test_a_thousand_machines_fit_on_a_screen() -> None:
    kinds = [
        MachineSpec(name="pc", count=600, overhead_ms=10, per_sample_ms=50),
        MachineSpec(name="pi", count=400, overhead_ms=20, per_sample_ms=200),
    ]
    many = Cluster(machines=kinds, links=ClusterLinks(default=FAST))
    words = list(
        describe_forecast(
            forecast(many, lambda c: c.world(batch=4_000, num_train=40_000, num_values=10), OUTLINE)
        )
    )
    assert len(words) < 40
    assert max(map(len, words)) < 400
    assert any("pc-001, pc-002, pc-003 and 597 others" in line for line in words)


ANY = st.sampled_from([1e-300, 1e-6, 0.01, 1.0, 50.0, 1e15])


@settings(max_examples=12, deadline=None)
@given(st.data())
def test_any_cluster_gives_a_forecast_or_a_job_error(data: st.DataObject) -> None:
    draw = data.draw
    described = {
        "machines": [
            {"name": name, "count": draw(st.integers(1, 2)), "fails_every_h": draw(ANY),
             "memory_gb": draw(ANY), "overhead_ms": draw(ANY), "per_sample_ms": draw(ANY)}
            for name in "ab"
        ],
        "links": {"default": {"mbit_per_s": draw(ANY), "latency_ms": draw(ANY)}},
    }  # fmt: skip
    batch, num_train, num_values = (draw(st.sampled_from([1, 64, 10**6])) for _ in range(3))
    asked = draw(st.sampled_from([None, parse("all-reduce"), parse("diloco(8)")]))
    outline = JobOutline(Layout(("w",), ((num_values,),)), {"steps": 9.0, "epochs": 2.0}, asked)
    try:
        here = validate_cluster(described, "cluster.yaml")
        found = forecast(here, lambda c: c.world(batch, num_train, num_values), outline)
    except JobError:  # and nothing else
        return
    assert found.decision.chosen.goodput_per_s > 0
    assert "nan" not in " ".join(describe_forecast(found))


def test_a_dead_link_means_a_single_device() -> None:
    links = ClusterLinks(default=LinkSpec(mbit_per_s=1e-300))
    found = plan(Cluster(machines=[PC], links=links))
    assert len(found.decision.chosen.shares) == 1
