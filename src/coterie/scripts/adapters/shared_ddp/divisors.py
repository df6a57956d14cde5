"""Checks the meaning that names suggest for the divisors of a reduced metric against their values.

A value cannot decide alone, because a count may equal the world size by chance. So the name
decides, and a warning names the variable wherever its value does not confirm that.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator, Sequence, Sized
from types import FrameType

from coterie.scripts.adapters.shared_ddp.call_sites import Divisor, Usage, value_of, variables_in

UNCONFIRMED_WARNING = (
    "The script divides the values that it reduces at {place} by `{name}`. Coterie takes that for "
    "{meaning} because of its name, but its value does not confirm this, so the result may be "
    "wrong. If it is {meaning}, write `{spelling}`. Otherwise, rename it."
)
UNRECOGNISED_WARNING = (
    "The script divides the values that it reduces at {place} by `{name}`, which equals {meaning}. "
    "Coterie treats that as a coincidence. If you mean {meaning}, write `{spelling}`, or the "
    "result may be wrong."
)
WORLD_SIZE = {"meaning": "the world size", "spelling": "dist.get_world_size()"}
RANK_SIZE = {"meaning": "the number of one rank's samples", "spelling": "len(loader.sampler)"}
_ASKS_FOR_WORLD_SIZE = re.compile(r"get_world_size\(|'WORLD_SIZE'")


def divisor_names(usage: Usage) -> str:
    """Return the divisors that contain variables, for a message."""
    nodes = (each.node for each in usage.divisors if any(variables_in(each.node)))
    return " and ".join(sorted({f"`{ast.unparse(node)}`" for node in nodes}))


class RankSizes:
    """The world size, and the number of samples that one rank draws from each sampler."""

    def __init__(self, num_ranks: int) -> None:
        self._num_ranks = num_ranks
        self._lengths = set[int]()
        self.accumulation_name = ""  # every step confirms what this variable means

    def note_sampler(self, sampler: object) -> None:
        """Record a sampler that is divided among ranks."""
        if isinstance(sampler, Sized):
            self._lengths.add(len(sampler))

    def doubts(
        self, usage: Usage, operation: str, frames: Sequence[FrameType], place: str
    ) -> Iterator[str]:
        """Yield a warning for each divisor whose name and value disagree."""
        for divisor in usage.divisors:
            values = [value_of(each, frames[divisor.depth]) for each in variables_in(divisor.node)]
            readings = []
            if operation == "sum" and (divisor.is_world_size or not usage.averaged):
                is_measured = self._is_world_size(divisor, values)
                readings.append((divisor.is_world_size, is_measured, WORLD_SIZE))
            if operation == "avg" or usage.averaged:
                is_measured = any(map(self._is_rank_size, values))
                is_other = divisor.is_world_size and not divisor.is_rank_size
                readings.append((divisor.is_rank_size, is_measured and not is_other, RANK_SIZE))
            for is_named, is_measured, words in readings:
                if is_named != is_measured:
                    text = UNCONFIRMED_WARNING if is_named else UNRECOGNISED_WARNING
                    yield text.format(place=place, name=ast.unparse(divisor.node), **words)

    def _is_world_size(self, divisor: Divisor, values: Sequence[object]) -> bool:
        if _ASKS_FOR_WORLD_SIZE.search(ast.unparse(divisor.node)):
            return True
        if ast.unparse(divisor.node) == self.accumulation_name:
            return False
        if divisor.is_alias and any(value is None for value in values):  # it is assigned later
            return True
        return any(type(value) in (int, float) and value == self._num_ranks for value in values)

    def _is_rank_size(self, value: object) -> bool:
        return value in self._lengths if type(value) is int else hasattr(value, "num_replicas")
