"""Chooses the round protocol of a strategy."""

from __future__ import annotations

from coterie.rounds.coordinator.protocols.asynchronous import AsynchronousRounds
from coterie.rounds.coordinator.protocols.fixed import FixedRounds
from coterie.rounds.coordinator.protocols.timed import TimedRounds
from coterie.rounds.coordinator.state.rounds import Rounds
from coterie.rounds.coordinator.state.run_state import Run
from coterie.sync.strategy import Strategy


def make_rounds(run: Run, strategy: Strategy | None) -> Rounds:
    """Return the protocol that drives a strategy. A run without a plan has fixed rounds."""
    if strategy is None:
        return FixedRounds(run)
    if strategy.exchange.asynchronous:
        return AsynchronousRounds(run)
    if strategy.is_timed:
        return TimedRounds(run)
    return FixedRounds(run)
