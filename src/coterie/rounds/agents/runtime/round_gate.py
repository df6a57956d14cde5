"""Lets the coordinator end an agent's blocks early. See the coordinator's `cut_blocks.py`."""

from __future__ import annotations

import threading
from collections.abc import Callable

from coterie.cluster.transport.control.messages import (
    Block,
    EndBlocks,
    HoldRounds,
    Membership,
    RoundsHeld,
    Stop,
    WhoAreYou,
    WireMessage,
)


class RoundGate:
    """Decides whether the worker may begin a round.

    It replies from the control channel's thread, because the worker may be waiting for a peer.
    """

    def __init__(
        self,
        send: Callable[[WireMessage], None],
        intercept_others: Callable[[object], bool] = lambda message: False,
    ) -> None:
        self._send = send
        self._intercept_others = intercept_others
        self._changed = threading.Condition()
        self._is_held = False
        self._begun_round = 0
        self._last_round: int | None = None  # of the blocks that have been ended
        self._later_blocks: list[Block] = []

    def intercept(self, message: object) -> bool:
        """Note a message on its arrival, and return whether to keep it from the worker."""
        with self._changed:
            match message:
                case HoldRounds(group_version=version):
                    self._is_held = True
                    self._send(RoundsHeld(group_version=version, last_round=self._begun_round))
                case EndBlocks(last_round=last_round):
                    self._is_held = False
                    self._last_round = last_round
                    self._later_blocks = []
                case Membership(at_once=True) | Stop(at_once=True) | WhoAreYou():
                    self._is_held = False  # After a failure, no `EndBlocks` follows.
                case Block() if self._last_round is not None:
                    self._later_blocks.append(message)
            self._changed.notify_all()
        return isinstance(message, HoldRounds | EndBlocks) or self._intercept_others(message)

    def may_begin(self, block: Block, round_number: int) -> bool:
        """Wait while rounds are held, and return whether this one is still wanted."""
        with self._changed:
            self._changed.wait_for(lambda: not self._is_held)
            is_cut = self._last_round is not None and round_number > self._last_round
            if is_cut and not any(block is each for each in self._later_blocks):
                return False
            self._begun_round = round_number
            return True
