"""Keeps a task's simulators open during a run, because starting one may be slow or licensed."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Sequence
from typing import Any, Protocol


class Lender(Protocol):
    """Training environments, which can give up copies and continue their episodes later."""

    def replay_costs(self) -> dict[int, int]:
        """Return the steps of the running episode in each open copy, by the copy's index."""

    def lend(self, index: int) -> Any:
        """Give up a copy, and return it."""


class OpenCopies:
    """The open copies of one environment, which training and evaluation share.

    Attributes:
        limit: The number of copies that a run may open, or 0 if copies are closed after each use.
        description: The spaces and settings that all copies have.
        before_step: A function that may raise Aborted to end a rollout.
        step_s: The time of the latest step of one copy.
    """

    def __init__(self, close_all: Callable[[Sequence[Any]], None]) -> None:
        self.limit = 0
        self.description: Any = None
        self.before_step: Callable[[], None] = lambda: None
        self.step_s = 0.0
        self._close_all = close_all
        self._free: list[Any] = []
        self._lenders = weakref.WeakKeyDictionary[Lender, None]()  # Unlike a set, it has an order.
        weakref.finalize(self, close_all, self._free)

    def __reduce__(self) -> tuple[Any, ...]:
        return OpenCopies, (self._close_all,)

    def add_lender(self, lender: Lender) -> None:
        self._lenders[lender] = None

    def take(self, num_held: int, may_borrow: bool) -> Any:
        """Return a copy for a caller that has `num_held` already, or None if it should open one."""
        if self._free:
            return self._free.pop()
        offers = [
            (cost, index, lender)
            for lender in self._lenders
            for index, cost in lender.replay_costs().items()
        ]
        if not (may_borrow and offers and 0 < self.limit <= len(offers) + num_held):
            return None
        # The last copies are those that rest when several agents share a rollout.
        _, index, lender = min(offers, key=lambda offer: (offer[0], -offer[1]))
        return lender.lend(index)

    def give_back(self, copies: list[Any]) -> None:
        """Take over the copies in this list, which may contain None."""
        self._free.extend(each for each in copies if each is not None)
        copies.clear()
        if not self.limit:
            self._close_all(self._free)
            self._free.clear()

    def close(self) -> None:
        """Close all copies, and keep none from now on."""
        self.limit = 0
        self.give_back([each.lend(at) for each in self._lenders for at in each.replay_costs()])
