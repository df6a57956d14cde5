"""Decides whether a job can use rounds that end by the clock."""

from __future__ import annotations

from coterie.config.support import unsupported
from coterie.config.task_specs import MultiSpec
from coterie.coordinator.state.run_state import Run


def timed_refusal(run: Run) -> str:
    """Return the message that explains why the job needs fixed rounds, or "" if it does not."""
    job = run.job
    ready = [each.ready for each in run.membership.members.values() if each.ready]
    if job.script is not None:
        return unsupported("timed/script")
    if isinstance(job.task, MultiSpec) and job.task.place != "everywhere":
        return unsupported("timed/place")
    return next((unsupported(f"timed/{r.fixed_rounds}") for r in ready if r.fixed_rounds), "")
