"""Pipelines are chosen only where they are predicted to win."""

from __future__ import annotations

import math
import random
from dataclasses import replace
from itertools import combinations

import pytest

from coterie.errors import JobError
from coterie.planner.cost.goodput import predict, shares_for
from coterie.planner.cost.statistical_efficiency import PRIOR_UNCERTAINTY
from coterie.planner.decide import decide
from coterie.planner.partition.pipeline_split import quickest_split
from coterie.planner.partition.pipelines import (
    pipeline_candidates,
    pipeline_shares,
    pipeline_step_s,
)
from coterie.rounds.coordinator.decisions.preferences import prefer_current, refine_first_decision
from coterie.sync.groups import Pipeline
from coterie.sync.parser import parse
from coterie.types import Layout
from coterie.world import Decision, Device, Layer, Link, World

MBIT = 125_000
PARAMETERS = 25_000_000
SMALL_AND_LARGE = (430_000_000, 650_000_000, 650_000_000)


def world(
    bytes_per_s: float = 10 * MBIT,
    sent_bytes: float = 1_000,
    per_sample_s: tuple[float, ...] = (0.01, 0.01),
    batch: int = 32,
    memory_bytes: int | None = None,
) -> World:
    """Ten layers of 10 MB on devices that need 0.32 s alone for a step on the batch."""
    devices = tuple(
        Device(f"d{i}", 0.0, c, 64, memory_bytes=memory_bytes) for i, c in enumerate(per_sample_s)
    )
    links = tuple(Link(a.name, b.name, 0.001, bytes_per_s) for a, b in combinations(devices, 2))
    layers = tuple(Layer(f"{i}", 1.0, 4 * PARAMETERS // 10, 10_000, sent_bytes) for i in range(10))
    return World(devices, links, batch, 500_000, chain=layers)


def choose(asked: World) -> Decision:
    return decide(asked, Layout(("w",), ((PARAMETERS,),)), 1, "start")


def grouping(decision: Decision) -> object:
    return parse(decision.chosen.strategy).worker_grouping


def test_large_layers_with_small_activations_on_slow_links_are_split():
    decision = choose(replace(world(), allows_timed=False))
    cut = grouping(decision)
    assert isinstance(cut, Pipeline)
    assert (cut.cuts, set(cut.crew)) == (("5",), {"d0", "d1"})
    assert decision.chosen.efficiency == 1.0
    assert any(reason.startswith("Stages: ") for reason in decision.reasons)
    assert any("Pipeline" not in option.strategy for option in decision.rejected)


def test_a_faster_device_gets_more_layers():
    cut = grouping(
        choose(replace(world(100 * MBIT, per_sample_s=(0.04, 0.01)), allows_timed=False))
    )
    assert isinstance(cut, Pipeline)
    assert cut.cuts == (("8",) if cut.crew[0] == "d1" else ("2",))


@pytest.mark.parametrize(
    "asked",
    [
        world(bytes_per_s=1e11),
        world(sent_bytes=1e6),
        replace(world(), chain=()),
        replace(world(), chain=world().chain[:1]),
        world(per_sample_s=(0.01,)),
    ],
    ids=["fast links", "large activations", "no chain", "one layer", "one device"],
)
def test_whole_models_are_used_otherwise(asked):
    assert grouping(choose(asked)) is None


def test_a_pipeline_is_among_the_rejected_options():
    rejected = [o for o in choose(world(bytes_per_s=1e10)).rejected if "Pipeline" in o.strategy]
    assert rejected[0].round_s > 0


def test_a_strategy_takes_as_long_as_its_split():
    generator = random.Random(0)
    for _ in range(40):
        speeds = tuple(generator.uniform(0.001, 0.1) for _ in range(generator.randint(2, 4)))
        asked = world(10 ** generator.uniform(5, 8), 10 ** generator.uniform(2, 5), speeds)
        layers = (replace(layer, per_sample_s=generator.random()) for layer in asked.chain)
        asked = replace(asked, chain=tuple(layers))
        found = quickest_split(asked, m := generator.randint(1, 9), min_stages=2)
        cut = Pipeline(found.cuts, micro_batches=m, crew=found.devices)
        shares = pipeline_shares(asked.batch, found.devices)
        taken_s = pipeline_step_s(cut, shares, asked.subset(found.devices))
        assert taken_s == pytest.approx(found.step_s, rel=1e-9)


def test_two_pipelines_have_the_efficiency_of_two_replicas():
    asked = world(per_sample_s=(0.01,) * 4)
    two = parse("chain(Every(8), Pipeline(('5',), crew=('d3', 'd0')), Reduce(), Outer(1.0))")
    layout = Layout(("w",), ((100,),))
    option = predict(asked, layout, two, shares_for(asked, layout, two))
    kept = two.efficiency_prior.efficiency(2.0)
    assert option.efficiency == kept * math.exp(-PRIOR_UNCERTAINTY * (1 - kept)) < 1
    alone_s = predict(
        asked, Layout(("w",), ((100,),)), two, pipeline_shares(32, ("d3", "d0"))
    ).round_s
    assert option.round_s == pytest.approx(alone_s / 2, rel=0.1)


@pytest.mark.parametrize(
    "asked",
    [
        world(memory_bytes=PARAMETERS * 4),
        replace(world(), links=()),
        world(batch=1),
        replace(world(), chain=(*world().chain[1:], Layer("x", float("nan"), 1, 1, 1))),
    ],
    ids=["no memory", "no link", "a single sample", "garbage"],
)
def test_impossible_pipelines_are_not_offered(asked):
    assert pipeline_candidates(asked, Layout(("w",), ((PARAMETERS,),))) == {}


def test_a_pipeline_is_offered_if_its_stages_fit_into_memory():
    # Beside four vectors of 100 MB, 10 layers with their optimizer need 400 MB.
    (first, *_) = pipeline_candidates(
        world(memory_bytes=650_000_000), Layout(("w",), ((PARAMETERS,),))
    )
    assert first.worker_grouping is not None
    assert first.worker_grouping.min_members == 2
    assert (
        pipeline_candidates(world(memory_bytes=550_000_000), Layout(("w",), ((PARAMETERS,),))) == {}
    )


def test_shares_of_a_pipeline_are_even():
    assert pipeline_shares(7, ("b", "a")) == {"b": 4, "a": 3}


def narrow() -> World:
    """No device holds half of the batch, as whole models need it; stages do."""
    asked = world(bytes_per_s=1e11, memory_bytes=650_000_000)
    devices = tuple(replace(device, max_batch=8) for device in asked.devices)
    return replace(asked, devices=devices)


def test_a_pipeline_is_used_if_whole_models_do_not_hold_the_batch():
    decision = choose(narrow())
    assert isinstance(grouping(decision), Pipeline)
    assert not any(option.refused for option in (decision.chosen, *decision.rejected))
    with pytest.raises(JobError, match="memory for only 16"):
        choose(replace(narrow(), chain=()))


def test_a_requested_pipeline_is_refused_only_if_its_stages_do_not_fit():
    layout, here = Layout(("w",), ((PARAMETERS,),)), narrow()
    fits, uneven = (parse(f"pipeline(8, ('{at}',))") for at in (5, 9))
    decision = decide(here, layout, 1, "start", (fits,))
    assert decision.chosen.shares == {"d0": 16, "d1": 16}
    assert any(reason.startswith("Stages: d0 before '5'") for reason in decision.reasons)
    with pytest.raises(JobError, match="has stages that may not fit"):
        decide(here, layout, 1, "start", (uneven,))


def mixed(*memory_bytes: int) -> World:
    """The same with devices of unlike memory, of which the largest alone have room for stages."""
    asked = world(bytes_per_s=1e11, per_sample_s=(0.01,) * len(memory_bytes))
    pairs = zip(asked.devices, memory_bytes, strict=True)
    devices = tuple(replace(d, max_batch=4, memory_bytes=num) for d, num in pairs)
    return replace(asked, devices=devices)


def test_a_device_too_small_for_its_stage_is_left_out():
    layout, asked = Layout(("w",), ((PARAMETERS,),)), parse("pipeline(8, ('5',))")
    decision = decide(mixed(*SMALL_AND_LARGE), layout, 1, "start", (asked,))
    assert decision.chosen.shares == {"d1": 16, "d2": 16}
    assert "d0 is left out: " in (reason := decision.reasons[-1])
    assert "has stages that may not fit" in reason
    assert refine_first_decision(decision, layout, asked) == decision


def test_a_device_joins_a_pipeline_only_if_a_stage_fits():
    layout, here = Layout(("w",), ((PARAMETERS,),)), mixed(*SMALL_AND_LARGE, SMALL_AND_LARGE[0])
    decision = decide(here, layout, 2, "speeds have changed")
    assert decision.chosen.shares.keys() == {"d1", "d2"}
    under_way = parse(decision.chosen.strategy)
    whole = predict(here, layout, under_way, shares_for(here, layout, under_way))
    assert whole.goodput_per_s > decision.chosen.goodput_per_s  # would it fit
    assert prefer_current(decision, layout, under_way) == decision


def test_a_newcomer_too_small_for_its_stage_ends_no_pipeline(harness):
    h = harness(2, strategy="pipeline(2, ('2',))", until={"epochs": 1e4})
    h.memory_bytes = {"a": 12_500, "b": 12_500, "A": 400}  # whose name comes first
    h.model_layers = tuple((str(at), 1.0, 10, 100, 100) for at in range(4))
    h.run_until_training()
    h.connect("A")
    h.run_until(lambda: h.events_of("decision", cause="A joined"))
    h.run_until(lambda: h.run.membership.group.members == ("a", "b"))
    assert h.run.planning.left_out == {"A"}
    assert h.run.planning.waiting_reason == ""


def test_a_run_learns_by_the_pipeline_that_alone_holds_its_batch(harness):
    h = harness(2, strategy="auto", until={"epochs": 3.0}, baselines=["equal"])
    h.memory_bytes = dict.fromkeys("ab", 12_500)  # ten samples each
    h.model_layers = tuple((str(at), 1.0, 10, 100, 100) for at in range(4))
    h.connect().run_to_end()
    assert h.run.failure == ""
    assert "Pipeline" in h.events_of("decision")[0]["chosen"]["strategy"]
    assert h.times_trained() == {0: {1}, 1: {1}, 2: {1}}
