"""A script in a group fails if its loss has diverged, but not if it is merely unusual."""

import pytest

from tests.support.coordinator_harness import SCRIPT_JOB


def run_script(harness, loss_at, num_agents=2):
    """Run a script whose loss is a function of the step, and return the run."""
    h = harness(num_agents, **SCRIPT_JOB | {"until": {"epochs": 40.0}})
    h.num_script_epochs = 40
    h.connect()

    def has_ended():
        h.loss = loss_at(h.run.progress.ledger.num_steps)
        return h.run.is_done

    try:
        h.run_until(has_ended)
    except AssertionError:
        assert h.run.failure
    return h.run


def diverging(step):
    return 2.0 if step < 50 else 900.0


def test_a_script_in_a_group_fails_if_its_loss_stays_far_above_the_first(harness):
    assert "Training has diverged" in run_script(harness, diverging).failure


def test_a_script_on_one_agent_answers_for_its_own_loss(harness):
    assert run_script(harness, diverging, num_agents=1).failure == ""


@pytest.mark.slow
@pytest.mark.parametrize(
    "loss_at",
    [
        lambda step: 1e-6 if step < 50 else 900.0,
        lambda step: -2.0 if step < 50 else 900.0,
        lambda step: 2.0 if step < 30 else -5.0 if step < 60 else 900.0,
        lambda step: 1.0 + step**2 / 100,
    ],
    ids=["from zero", "from below zero", "through zero", "growing like a critic's"],
)
def test_a_healthy_script_is_not_stopped(harness, loss_at):
    run = run_script(harness, loss_at)
    assert run.failure == ""
    assert run.progress.ledger.num_steps > 200
