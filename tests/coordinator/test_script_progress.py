"""The progress of a script whose framework has stated how it counts steps."""

import pytest

from coterie.coordinator.state.run_report import progress_report
from coterie.transport.control.messages import ScriptSteps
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
