"""An agent's share of one step."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import accumulate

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
