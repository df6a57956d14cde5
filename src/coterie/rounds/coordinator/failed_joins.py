"""Ends the wait for an invited machine that has come, but could not run the job."""

from __future__ import annotations

from coterie.rounds.coordinator.state.base_run import BaseRun
from coterie.runs.log import events

RETRY_WAIT_S = 60.0  # in which its owner can correct the command and join again


def stop_awaiting_failed(run: BaseRun) -> None:
    """Begin without the machines that have left again, or fail if the run needs them.

    An invitation waits for a day, and a paired machine would repeat its failure for all that time.
    """
    job = run.job
    if not job.agents.invited or job.agents.in_pool or run.is_auto_resumed:
        return
    for name in sorted(run.visitors - run.membership.members.keys()):
        left_s = run.first_left_s.setdefault(name, run.now_s)
        is_missed = len({*run.membership.members, *(run.own_agents or ())}) < run.num_agents
        if run.now_s < left_s + RETRY_WAIT_S or not is_missed or name in run.unawaited:
            continue
        run.unawaited.add(name)
        problem = f"{name} has left before training began, and has not returned."
        if run.num_agents == 1 or job.deterministic or job.backup_on:
            run.fail(f"{problem} Correct the problem that it has reported, and start again.")
            return
        run.num_agents -= 1
        text = f"{problem} The run no longer waits for it, but it can still join."
        run.outbox.log(events.RunWarning(text=text))
