"""The progress of a script whose framework has stated how it counts steps."""

import pytest

from coterie.cluster.transport.control.messages import BatchDivision, Block, ScriptSteps
from coterie.rounds.coordinator.state.run_report import progress_report
from tests.support.coordinator_harness import SCRIPT_JOB, CoordinatorHarness


@pytest.mark.parametrize(
    ("first", "until", "epochs", "fraction"),
    [(0, {}, 2.0, 0.25), (40, {}, 6.0, 0.5), (0, {"steps": 40}, 2.0, 0.5)],
)
def test_epochs_and_percentage_follow_the_framework(first, until, epochs, fraction):
    """The script uses only half of its loader, which has 20 batches."""
    harness = CoordinatorHarness(1, **SCRIPT_JOB | {"until": until})
    steps = ScriptSteps(first=first, total=80, per_epoch=10)
    harness.send_hello("a")
    harness.send("a", harness.task_ready().model_copy(update={"script_steps": steps}))
    harness.run.progress.ledger.num_steps = 20
    progress = progress_report(harness.run)
    assert (progress.epochs, progress.fraction) == (epochs, fraction)
    assert not harness.run.reached_limit()


@pytest.mark.parametrize("stable_shares", [True, False])
def test_the_screen_says_when_one_agent_computes_each_step(stable_shares):
    harness = CoordinatorHarness(2, **SCRIPT_JOB, exact=True)
    harness.num_script_epochs = 30
    stated = {
        "division": BatchDivision(cuts="untested", num_parts=1),
        "stable_shares": stable_shares,
    }
    for name in harness.names:
        harness.send_hello(name)
        harness.send(name, harness.task_ready().model_copy(update=stated))
    harness.run_until_sent(Block)
    assert len(harness.run.planning.plan.shares) == 2
    harness.send("a", BatchDivision(cuts="never", num_parts=1))
    harness.run_until(lambda: harness.run.progress.ledger.num_epochs > 20)
    notes = [each["text"] for each in harness.events if "stay whole" in each.get("text", "")]
    is_plan_right = sum(map(bool, harness.run.planning.plan.shares.values())) == 1
    assert [each.endswith(": a 32.") for each in notes] == ([] if is_plan_right else [True])
    assert is_plan_right != stable_shares
