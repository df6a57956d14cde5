"""Decides how a run uses simulators: whether agents share rollouts, who evaluates, when to stop."""

from __future__ import annotations

from coterie.rounds.coordinator.state.run_state import Run
from coterie.runs.limits import ROLLOUT_GRACE_S, evaluation_time_s


def has_adaptive_evaluation(run: Run) -> bool:
    """Return whether the agents decide when an evaluation is worth its steps."""
    is_regular = run.job.has_patience or run.job.score_every > 1 or run.schedule_follows == "scores"
    return bool(run.simulator and run.simulator.has_adaptive_evaluation) and not is_regular


def trusted_players(run: Run) -> tuple[str, ...]:
    """Return the agents whose episodes may count in the run's metrics."""
    agents = run.job.agents
    trusts_all = agents.in_pool if agents.share_evaluation is None else agents.share_evaluation
    return tuple(n for n in run.membership.group.members if trusts_all or run.speaks_for_all(n))


def evaluation_players(run: Run) -> tuple[str, ...]:
    """Return the agents that play an evaluation for which training waits. The first one leads."""
    planning = run.planning
    may_lag = planning.strategy is not None and planning.strategy.exchange.quorum
    is_alone = may_lag or run.job.deterministic or not run.rounds.pauses_to_evaluate
    return trusted_players(run)[: 1 if is_alone else None]


def evaluation_limit_s(run: Run) -> float | None:
    """Return how long an evaluation may take, if it starts at once and the run has a time limit."""
    if "minutes" not in run.job.until or not run.progress.ledger.is_idle:
        return None
    return max(ROLLOUT_GRACE_S, evaluation_time_s(run.job.until, run.done()["minutes"]))


def must_end_rollouts(run: Run) -> bool:
    """Return whether unfinished rollouts are given up, because a run or an agent has to stop."""
    if run.simulator is None or not run.rounds.steps_in_lockstep:
        return False
    return bool(_is_stopped(run) or _is_time_up(run) or run.reached_goal())


def end_rollouts_if_due(run: Run) -> None:
    """Abort the rollouts or the evaluation that keep a run from stopping."""
    membership = run.membership
    progress = run.progress
    if not (run.has_begun and must_end_rollouts(run)):
        progress.stopping_since_s = run.now_s
        return
    is_forming = len(membership.group_acks) < len(membership.group.members)
    if membership.is_aborted or (is_forming and membership.group.discards_work):
        return
    if run.now_s < progress.stopping_since_s + ROLLOUT_GRACE_S and not run.reached_goal():
        return
    order = run.results.awaited_evaluation
    is_overdue = order and (_is_stopped(run) or (_is_time_up(run) and order.max_s is None))
    if is_overdue or not progress.ledger.is_idle:
        membership.abort("a rollout was ended early")


def _is_stopped(run: Run) -> bool:
    # After a limit, a leaving agent stays for the last evaluation.
    return bool(run.stop_reason or (run.membership.leaving_names and not run.reached_limit()))


def _is_time_up(run: Run) -> bool:
    return bool(run.limits.reached({"minutes": run.done()["minutes"]}))
