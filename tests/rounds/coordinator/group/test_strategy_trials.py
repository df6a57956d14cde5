"""Trials find faster strategies than predictions do, in a few per cent of the time."""

from __future__ import annotations

import pytest

from coterie.planner.explain import describe_decisions, explain
from coterie.rounds.coordinator.group.strategy_trials import MAX_TRIAL_FRACTION

ENDLESS = {"epochs": 1e5}


def tried(harness, factors, until_s):
    """A run whose steps are slower by these factors with some strategies."""
    h = harness(until=ENDLESS, strategy="auto")
    h.default_sample_s, h.num_train = 0.05, 3_200
    learn, step_s = h._train, h.step_s

    def learn_by_sentence(name, block):
        h.step_s = lambda *asked: factors.get(block.strategy, 1.0) * step_s(*asked)
        return learn(name, block)

    h._train = learn_by_sentence
    h.run_until_training()
    h.run_until(lambda: h.now_s > until_s)
    return h


@pytest.mark.slow
def test_a_trial_finds_a_strategy_that_is_faster_than_predicted(harness):
    first = tried(harness, {}, until_s=1.0).run.planning.plan.strategy
    h = tried(harness, {"chain(Fp16(), Reduce())": 0.8}, until_s=170.0)
    assert first == "chain(Reduce())"
    assert h.run.planning.plan.strategy == "chain(Fp16(), Reduce())"
    causes = [decision["cause"] for decision in h.events_of("decision")]
    assert "chain(Fp16(), Reduce()) did better in a trial" in causes
    (trial, *_) = h.events_of("trial")
    assert 0.1 < trial["gain"] < 0.4


@pytest.mark.slow
def test_trials_take_a_limited_part_of_the_time_and_are_logged(harness):
    h = tried(harness, {}, until_s=170.0)
    assert h.events_of("trial")
    assert h.events_of("trial")[0]["seconds"] > 0
    assert h.run.measurements.total_trial_s <= MAX_TRIAL_FRACTION * h.run.elapsed_s
    assert len(h.events_of("decision")) == 1  # none of them was better
    assert "- chain(Fp16(), Reduce()) reached " in " ".join(describe_decisions(explain(h.events)))


def test_a_short_run_tries_nothing(harness):
    h = tried(harness, {}, until_s=50.0)
    assert h.events_of("trial") == []


@pytest.mark.slow
def test_a_requested_strategy_prevents_trials(harness):
    h = harness(until=ENDLESS, strategy="local-sgd(4)")
    h.default_sample_s = 0.02
    h.run_until_training()
    h.run_until(lambda: h.now_s > 150)
    assert h.events_of("trial") == []
