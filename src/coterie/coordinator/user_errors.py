"""Decides whether an exception in the user's code stops one agent or the whole run.

If two agents raise the same exception, the task is at fault, and the run ends with a final
checkpoint.
Until then the machine may be at fault, so the other agents continue.
"""

from __future__ import annotations

from coterie.config.job import Job
from coterie.coordinator.rounds.standby import find_successor
from coterie.coordinator.state.run_state import Run
from coterie.transport.control.messages import OUT_OF_MEMORY, CodeRaised, Stop


def handle_raised(run: Run, name: str, raised: CodeRaised) -> None:
    """Stop the agent that raised an exception, or end the run."""
    if run.final_failure or name not in run.membership.members:
        return  # the run is already ending, or the agent has left
    raised_by: tuple[str, ...] = (name,)
    is_certain = False
    if not run.is_remote(name):  # a remote agent must not be able to end the run
        number = run.progress.ledger.committed
        raised_by = run.raised_errors.add(name, raised.place, run.now_s, number)
        # Before the first round, an agent that fails repeatedly would keep all others waiting.
        is_certain = raised.is_certain_elsewhere or (
            not run.has_begun and raised_by.count(name) > 1
        )
    agents = sorted(set(raised_by))
    if len(agents) == 1 and not is_certain and _can_others_continue(run, name):
        run.outbox.send(name, Stop(reason=raised.reason, at_once=True))
        return
    text = failure_text(run.job, " and ".join(agents), raised)
    run.fail_after_saving(text, raised.traceback)


def _can_others_continue(run: Run, name: str) -> bool:
    """Return whether the run can continue without an agent, if necessary from a checkpoint."""
    membership = run.membership
    if run.is_remote(name):
        return len(membership.members) > 1
    if not run.has_begun:
        return run.num_agents > 1
    others = membership.up_to_date & membership.members.keys() - {name}
    return bool(others) or find_successor(run, without=name) is not None


def failure_text(job: Job, agents: str, raised: CodeRaised) -> str:
    """Explain why a run ends after an exception on these agents, and what to do about it."""
    if raised.place == OUT_OF_MEMORY:
        return f"Memory ran out on {agents}. {_batch_advice(job, raised.fitting_fraction)}"
    remedy = raised.remedy.rstrip(".") or "Fix the error, then resume the run"
    return f"{agents}: {raised.reason.rstrip('.')}. {remedy[0].upper()}{remedy[1:]}."


def _batch_advice(job: Job, fitting_fraction: float | None) -> str:
    """Suggest a batch size that fits into memory, based on an agent's measurement."""
    batch = job.batch
    if fitting_fraction is None or batch < 2:
        return "Free some memory, or use a smaller model."
    where = "the loader's batch_size" if job.script else "batch"
    if not fitting_fraction:
        return f"Lower {where} from {batch:,} to {batch // 2:,} or less."
    fitting = max(1, min(batch - 1, int(batch * fitting_fraction)))
    return f"Lower {where} from {batch:,} to {fitting:,}, which fits according to the measurements."
