"""The remedy with which a failed run ends."""

import pytest

from coterie.cluster.transport.control.messages import CodeRaised
from coterie.rounds.coordinator.failure_text import failure_text
from tests.support.coordinator_harness import make_job


@pytest.mark.parametrize("remedy", ["", "then resume"])
def test_a_queued_job_is_not_told_to_resume_its_frozen_code(remedy):
    job = make_job()
    job = job.model_copy(update={"agents": job.agents.model_copy(update={"in_pool": True})})
    raised = CodeRaised(reason="KeyError", remedy=remedy, traceback="", place="")
    assert failure_text(job, "a", raised).endswith("hen submit the job again.")
