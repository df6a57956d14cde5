"""Keeps a copy of the model while one agent trains alone, so that an idle agent can take over.

The copy stays in the coordinator's memory, and is sent only when it is needed. Steps since the copy
are lost and are trained again.
"""

from __future__ import annotations

from coterie.coordinator.rounds.evaluate_and_save import checkpoint_meta, request_checkpoint
from coterie.coordinator.rounds.frozen_weights import send_files
from coterie.coordinator.state.run_report import log_final
from coterie.coordinator.state.run_state import Run
from coterie.coordinator.state.sample_ledger import SampleLedger
from coterie.coordinator.state_cost import estimate_copy_cost
from coterie.runs import events
from coterie.runs.checkpoint_writer import CheckpointData

COPY_INTERVAL_S = 2.0
MAX_COPYING_FRACTION = 0.02  # limits the time spent on copies, and overrides the interval


def is_copy_due(run: Run) -> bool:
    """Return whether an agent trains alone beside idle ones, and the last copy is outdated."""
    results, membership = run.results, run.membership
    is_alone = len(membership.group.members) == len(membership.up_to_date) == 1
    if not is_alone or results.partial_checkpoint is not None or not _idle_agents(run):
        return False
    if (copy := results.standby_copy) is None:
        return True
    interval_s = max(COPY_INTERVAL_S, results.copy_took_s / MAX_COPYING_FRACTION)
    has_news = run.progress.ledger.next_round - 1 > copy.meta["round"]
    return has_news and run.now_s >= results.last_copied_s + interval_s


def request_copy(run: Run) -> None:
    """Request the state after the issued rounds, without pausing training."""
    results = run.results
    results.last_copied_s = run.now_s
    if run.resume is None and run.progress.ledger.next_round == 1:
        # Training has not started, so idle agents already have this state.
        results.standby_copy = CheckpointData(0, {}, checkpoint_meta(run, 0))
        results.copy_took_s = sum(estimate_copy_cost(run))
    else:
        request_checkpoint(run, is_standby=True)


def _idle_agents(run: Run) -> list[str]:
    """Return the connected agents that could train alone, fastest first."""
    membership = run.membership
    idle = membership.members.keys() - set(membership.group.members)
    devices = [device for name in idle if (device := membership.members[name].device) is not None]
    able = [device for device in devices if device.max_batch > 0]
    return [device.name for device in sorted(able, key=lambda d: (d.per_sample_s, d.name))]


def find_successor(run: Run, without: str = "") -> str | None:
    """Return the idle agent that can continue from the copy, or None."""
    idle = [name for name in _idle_agents(run) if name != without]
    return idle[0] if idle and run.results.standby_copy is not None else None


def continue_from_copy(run: Run) -> list[str]:
    """Send the copy to an idle agent, and return the new group, which may be empty."""
    copy, successor = run.results.standby_copy, find_successor(run)
    if copy is None or successor is None:
        return []
    progress, results, number = run.progress, run.results, copy.meta["round"]
    lost_members, num_lost = run.membership.group.members, progress.ledger.num_steps
    progress.ledger.commit_up_to(number)  # their results are in the copy
    log_final(run)
    num_samples = progress.ledger.num_samples
    progress.ledger = SampleLedger.from_checkpoint(copy.meta, progress.ledger.num_train)
    progress.ledger.num_samples = num_samples  # throughput is measured from its growth
    progress.reported_rounds.clear()
    for name in lost_members:  # if they return, their state is obsolete
        run.membership.last_pids.pop(name, None)
    results.scores = None
    results.last_scored_epoch = min(results.last_scored_epoch, progress.ledger.num_epochs)
    results.last_saved_round = min(results.last_saved_round, number)
    num_steps = max(0, num_lost - copy.meta["num_steps"])
    text = (
        f"{successor} resumes from step {copy.meta['num_steps']:,}, and {num_steps:,} steps are "
        "lost"
    )
    run.outbox.log(events.Takeover(member=successor, resumed_round=number, text=text))
    send_files(run, successor, number, copy.files)
    return [successor]
