"""Finds the cause of a failed attempt, and decides whether another attempt can succeed.

When one rank ends, the collectives of all others fail too. Their errors are only consequences.
"""

from __future__ import annotations

from dataclasses import dataclass

from coterie.cluster.transport.control.rank_messages import RankExit
from coterie.machine.processes.child_process import describe_exit
from coterie.planner.listing import format_names
from coterie.scripts.ranks.coordinator.run_state import Attempt, RanksRun

NETWORK_REMEDY = (
    "Real ranks must all call the same collectives, and need direct connections between their "
    "machines. If a firewall prevents those, use `me.prepare` in place of `torch.distributed`."
)
MEMORY_REMEDY = "Lower --ranks or the script's batch size, or add a machine."
REMOTE_REMEDY = (
    "Every machine needs the script's packages and data. To send files, name them with --input. To "
    "send only samples, use `coterie.shared_dataset`."
)


@dataclass(frozen=True)
class Failure:
    """Why an attempt has failed, and what the user can do if the run ends for that reason."""

    cause: str
    may_retry: bool = True
    remedy: str = ""
    is_from_skipping: bool = False  # the finished steps of a checkpoint
    is_from_own_checkpoint: bool = False  # of the script, in place of which Coterie's may work
    is_from_network: bool = False
    is_consequence: bool = False  # of another rank's normal end
    full_agent: str = ""  # has run out of memory
    unfit_agent: str = ""  # cannot run the script, although other agents can
    is_mismatch: bool = False  # whether that agent's files or libraries are not the run's


def find_failure(run: RanksRun, attempt: Attempt) -> Failure:
    """Return the first cause among an attempt's lost agents and ended ranks."""
    if attempt.lost_agents:
        return Failure(f"The run has lost {format_names(attempt.lost_agents)}.")
    failed = [(rank, end) for rank, end in attempt.exits.items() if end.code]
    rank, end = min(failed, key=lambda each: _is_consequence(each[1]))
    agent = attempt.agent_of(rank)
    what = f"failed: {end.error}" if end.error else describe_exit(end.code)
    cause = f"Rank {rank} on {agent} {'was ' * (end.code < 0 and not end.error)}{what.rstrip('.')}."
    if end.fault == "network":
        if finished := [number for number, each in attempt.exits.items() if not each.code]:
            remedy = "Give all ranks the same number of batches and collectives."
            return Failure(
                f"{cause} Rank {finished[0]} had already ended.", False, remedy, is_consequence=True
            )
        return Failure(cause, remedy=NETWORK_REMEDY, is_from_network=True)
    if end.fault == "memory":
        can_move = len(run.statuses) > 1 and attempt.ranks[agent] != [0]
        return Failure(cause, can_move, MEMORY_REMEDY, full_agent=agent)
    if end.fault == "skipping":
        return Failure(cause, is_from_skipping=True)
    if end.fault == "checkpoint":
        has_other = run.snapshot is not None and run.restore_from == "auto"
        return Failure(cause, has_other, is_from_own_checkpoint=True)
    if end.fault == "mismatch":
        return Failure(
            cause, bool(run.statuses.keys() - {agent}), unfit_agent=agent, is_mismatch=True
        )
    if end.fault == "machine":
        return Failure(cause)
    if not run.is_remote(agent) or agent in run.proven:
        return Failure(cause, may_retry=False)
    can_leave = bool(run.proven & run.statuses.keys())
    return Failure(cause, can_leave, REMOTE_REMEDY, unfit_agent=agent)


def _is_consequence(end: RankExit) -> tuple[bool, bool]:
    """Order exits by how likely another rank has caused them. No rank sends SIGKILL to another."""
    return end.fault == "network", end.code != -9
