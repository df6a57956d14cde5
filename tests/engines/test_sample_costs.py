"""Agents swap samples of unequal cost within a step, which changes neither batches nor audits."""

from __future__ import annotations

import pytest
import torch

from coterie.engines.simulation.faults import Fault
from coterie.leases import epoch_order
from coterie.training.learner import ModelLearner
from tests.engines.conftest import NUM_TRAIN, PACE, Played, finished_epochs, world

COSTS = tuple(1 + n * n % 97 for n in range(NUM_TRAIN))


def report_costs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ModelLearner, "sample_costs", COSTS)


def waiting_time(run: Played) -> float:
    """The time of all rounds, if each sample took as long as its cost says."""
    total = 0.0
    for event in run.of("committed"):
        order = epoch_order(NUM_TRAIN, 0, event["data_epoch"])
        total += max(
            PACE[name] * sum(COSTS[order[at]] for span in spans for at in range(*span))
            for name, spans in event["leases"].items()
        )
    return total


def test_balanced_steps_end_sooner_with_the_same_weights(played, monkeypatch) -> None:
    plain = played("all-reduce", num_epochs=2.0)
    report_costs(monkeypatch)
    balanced = played("all-reduce", num_epochs=2.0)
    assert waiting_time(balanced) < 0.9 * waiting_time(plain)
    torch.testing.assert_close(balanced.agreed[0], plain.agreed[0])


def test_long_samples_do_not_make_an_agent_seem_slow(played, monkeypatch) -> None:
    # The simulated time stays the same, so twice the work means twice the speed.
    monkeypatch.setattr(ModelLearner, "excess_cost", lambda self, batches: sum(map(len, batches)))
    pace = played("all-reduce", num_epochs=8.0).of("pace")[-1]
    simulated_s = world().device(pace["member"]).step_s(pace["batch"])
    assert pace["step_s"] == pytest.approx(simulated_s / 2, rel=0.05)


def test_each_sample_is_still_used_once_when_an_agent_dies(played, witness, monkeypatch) -> None:
    report_costs(monkeypatch)
    with witness() as seen:
        run = played("all-reduce", [Fault("b", 2.3, 0.5)])
    assert len(run.of("term")) > 1
    assert finished_epochs(run.audit) == finished_epochs(run.audit_of(seen)) == (0, 1, 2, 3)
