"""Decides which of a framework's steps a round covers, and which samples each agent trains."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import accumulate

from coterie.leases import Lease
from coterie.scripts.user_loop.steps.micro_batches import whole_batches


@dataclass(frozen=True)
class Share:
    """An agent's part of a step, from `start / total` up to `stop / total` of its samples."""

    start: int = 0
    stop: int = 0
    total: int = 1
    keeps_whole: bool = field(default=False, repr=False)  # whether no batch may be cut

    @property
    def fraction(self) -> float:
        """The size of this share in relation to the whole step."""
        return (self.stop - self.start) / self.total

    def slices(self, batch_sizes: Sequence[int]) -> list[slice]:
        """Return this agent's samples in each batch of a step. Few batches are cut in two.

        >>> [(part.start, part.stop) for part in Share(2, 6, 10).slices([4, 4, 2])]
        [(2, 4), (0, 2), (0, 0)]
        """
        if self.keeps_whole:
            own = whole_batches(self.start, self.stop, self.total, len(batch_sizes))
            return [slice(0, size if at in own else 0) for at, size in enumerate(batch_sizes)]
        start, stop = (edge * sum(batch_sizes) // self.total for edge in (self.start, self.stop))
        return [
            slice(min(size, max(0, start - offset)), min(size, max(0, stop - offset)))
            for size, offset in zip(batch_sizes, accumulate(batch_sizes, initial=0), strict=False)
        ]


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
