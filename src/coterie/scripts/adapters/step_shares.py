"""Decides which of a framework's steps a round covers, and which samples each agent trains."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from coterie.leases import Lease
from coterie.scripts.user_loop.steps.step_share import Share


def round_shares(leases: Mapping[str, Lease], name: str) -> list[Share]:
    """Return an agent's share of each step in a round.

    An agent with fewer local steps than the others leaves out the first ones, so that all scripts
    are at the same step when they synchronise.

    >>> round_shares({"a": Lease(((0, 8),), 4), "b": Lease(((8, 10),), 2)}, "b")
    [Share(start=4, stop=4, total=4), Share(start=4, stop=6, total=6)]
    """
    shares = []
    for num_left in range(max(lease.num_steps for lease in leases.values()), 0, -1):
        sizes = {
            owner: lease.samples_in_step(lease.num_steps - num_left)
            for owner, lease in leases.items()
            if lease.num_steps >= num_left
        }
        start = sum(size for owner, size in sizes.items() if owner < name)
        shares.append(Share(start, start + sizes.get(name, 0), sum(sizes.values())))
    return shares


@dataclass(frozen=True)
class RoundSteps:
    """The framework's steps from `start` up to `stop`, which one round of the run trains."""

    round: int
    start: int
    stop: int

    def followed_by(self, round_number: int, num_steps: int) -> RoundSteps:
        """Return the steps of the round that begins next, which may repeat this one.

        >>> RoundSteps(3, 8, 12).followed_by(4, 2), RoundSteps(3, 8, 9).followed_by(3, 1)
        (RoundSteps(round=4, start=12, stop=14), RoundSteps(round=3, start=8, stop=9))
        """
        start = self.stop if round_number > self.round else self.start
        return RoundSteps(round_number, start, start + num_steps)
