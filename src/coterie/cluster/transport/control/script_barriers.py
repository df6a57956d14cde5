"""Describes the steps after which a script needs the global weights under timed rounds."""

from __future__ import annotations

from typing import Literal

from coterie.cluster.transport.control.message_base import Count, PositiveCount, WireMessage


class ScriptBarriers(WireMessage):
    """Where a framework's loop evaluates, saves or ends, and what rules out timed rounds."""

    kind: Literal["script-barriers"] = "script-barriers"
    epoch_steps: PositiveCount
    interval_steps: tuple[PositiveCount, ...] = ()  # between evaluations, and between checkpoints
    last_step: Count = 0  # if it is known
    is_complete: bool = True  # False until a whole epoch of a hand-written loop was observed
    is_hand_written: bool = False  # whether the script's own code runs in every step
    obstacle: str = ""  # a clause that follows "because"
    needs_fixed_rounds: bool = False  # whether the obstacle also ends timed rounds that have begun
    position: tuple[Count, bool] = (0, False)  # the loop's step, and whether it has begun that step
    is_waiting: bool = False  # for a barrier at that position

    def around(self, step: int) -> range:
        """Return all steps between the same two barriers as this one. Steps count from 0.

        >>> barriers = ScriptBarriers(epoch_steps=10, interval_steps=(4,), last_step=15)
        >>> barriers.around(9), barriers.around(10), barriers.around(13)
        (range(8, 10), range(10, 12), range(12, 15))
        """
        periods = [self.epoch_steps, *self.interval_steps, self.last_step or self.epoch_steps]
        start = max(step - step % period for period in periods)
        return range(start, min(step - step % period + period for period in periods))
