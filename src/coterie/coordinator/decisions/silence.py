"""Whether a silent member may keep its work for now, because nobody waits for it."""

from __future__ import annotations

from coterie.coordinator.state.run_state import Run
from coterie.transport.control.messages import SERVER

MAX_HARMLESS_SILENCE_S = 7.0  # after 8 s the control connection is closed, and orders are lost


def is_silence_harmless(run: Run, name: str, silence_s: float) -> bool:
    """Where a server merges fragments: for one cycle of them, while all others have work.

    Suspecting the member would void its rounds, and cost it a copy of the parameters.
    """
    plan, strategy, membership = run.planning.plan, run.planning.strategy, run.membership
    if plan is None or strategy is None or not strategy.exchange.merges_fragments:
        return False
    if silence_s > min(MAX_HARMLESS_SILENCE_S, strategy.num_fragments * plan.round_s):
        return False
    others = set(membership.group.members) - {name}
    return SERVER in membership.group_acks and all(map(run.progress.ledger.has_leases, others))
