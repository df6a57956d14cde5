"""A checkpoint waits for every machine's large optimizer state only while it is of use."""

from dataclasses import replace

import pytest

from coterie.rounds.coordinator import state_cost
from coterie.rounds.coordinator.group.evaluate_and_save import request_checkpoint
from tests.support.coordinator_harness import SCRIPT_JOB

TIMED = "chain(Timed(2, scaled=True), Reduce(), Outer(1.0))"


@pytest.mark.parametrize(("has_ended", "savers"), [(False, ["a", "b", "c"]), (True, ["a"])])
def test_a_script_that_has_ended_saves_one_state(harness, monkeypatch, has_ended, savers):
    monkeypatch.setattr(state_cost, "LARGE_STATE_BYTES", 0)
    h = harness(3, **SCRIPT_JOB)
    h.num_script_epochs, h.allows_timed = 40, True
    run = h.run_until_training().run
    run.job = run.job.model_copy(update={"strategy": "auto"})
    run.planning.plan = replace(run.planning.plan, strategy=TIMED)
    run.own_agents = {"a"}
    run.progress.script_end_reason = "the script of a ended" if has_ended else ""
    request_checkpoint(run, is_final=has_ended)
    assert run.results.partial_checkpoint.meta["members"] == savers
