"""Takes back the rounds that a stopped script has not begun, so that it is interrupted promptly.

A script's steps may become much slower than those from which a block was sized. So each agent holds
back its next round and names the last one that it has begun. All then end with the latest of these
rounds, and no agent waits for a peer that has already stopped.
"""

from __future__ import annotations

from coterie.cluster.transport.control import messages
from coterie.rounds.coordinator.state.progress import BlockCut
from coterie.rounds.coordinator.state.run_report import log_ledger
from coterie.rounds.coordinator.state.run_state import Run
from coterie.runs.limits import INTERRUPTED


def hold_rounds(run: Run) -> None:
    """Ask the agents of an interrupted script to begin no further round."""
    progress = run.progress
    if run.job.script is None or run.stop_reason != INTERRUPTED or progress.block_cut:
        return
    if not (progress.ledger.is_idle or run.membership.is_aborted):
        version = run.membership.group.version
        progress.block_cut = BlockCut(version, progress.ledger.next_round - 1)
        run.send_to_group(messages.HoldRounds(group_version=version))


def note_held_rounds(run: Run, name: str, reply: messages.RoundsHeld) -> None:
    """End the blocks once all agents have replied. A new group ends them by itself."""
    cut = run.progress.block_cut
    group = run.membership.group
    if cut is None or cut.group_version != reply.group_version or name in cut.begun_rounds:
        return
    cut.begun_rounds[name] = reply.last_round
    if run.membership.is_aborted or not cut.begun_rounds.keys() >= set(group.members):
        return
    ledger = run.progress.ledger
    last_round = ledger.next_round - 1
    if (cut.group_version, cut.last_issued_round) == (group.version, last_round):
        last_round = min(last_round, max(_last_needed_round(run), *cut.begun_rounds.values()))
        ledger.cancel_after(last_round)
        log_ledger(run)
    run.send_to_all(messages.EndBlocks(last_round=last_round))


def _last_needed_round(run: Run) -> int:
    """Return the last round that is committed, or that an order for the agents has to follow."""
    membership = run.membership
    checkpoint = run.results.partial_checkpoint
    return max(
        run.progress.ledger.committed,
        0 if membership.group.at_once else membership.group.last_issued_round,
        membership.checks.realigned_round,
        checkpoint.meta["round"] if checkpoint else 0,
    )
