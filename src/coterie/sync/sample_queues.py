"""Divides the samples of a block of timed rounds among the agents while they train.

Each agent trains from the front of its own queue. After a round, the agents tell each other what
they did, and all of them compute the same new queues, in which faster agents have taken samples
from the back of the slower ones' queues. The last round empties the queues, so a block always
trains exactly its own samples.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from coterie.leases import (
    MIN_MEMBER_SAMPLES,
    Span,
    apportion,
    count_positions,
    intersect_spans,
    split_spans,
)
from coterie.sync.sample_chunks import deal

LAST_ROUND_LENGTH = 0.5  # It cannot adapt to a change of speed, so it is shorter than the others.

Queues = Mapping[str, tuple[Span, ...]]


class Tally(NamedTuple):
    """What an agent tells the others about its round."""

    num_trained: int
    num_reserved: int  # samples that it may train on before it knows the new queues
    samples_per_s: float
    ended_s: float  # since a moment that all agents have observed


class KeptSamples(NamedTuple):
    """The positions that agents keep if they receive their data, with one span for each chunk."""

    spans: Queues
    num_usable: Mapping[str, int]  # see `Block`


def round_fraction(num_rounds_left: int) -> float:
    """Return the next round's fraction of the remaining time of a block.

    >>> round_fraction(3), round_fraction(1)
    (0.4, 1.0)
    """
    return 1 / max(1.0, num_rounds_left - 1 + LAST_ROUND_LENGTH)


def next_batch_size(num_left: int, share: int) -> int:
    """Return the size of the next batch. The last two are equal, so that neither is tiny.

    >>> [next_batch_size(num, share=8) for num in (20, 9, 4)]
    [8, 5, 4]
    """
    if num_left >= 2 * share:
        return share
    is_divisible = num_left > share and num_left >= 2 * MIN_MEMBER_SAMPLES
    return -(-num_left // 2) if is_divisible else num_left


def num_to_reserve(num_wanted: float, num_left: int, share: int) -> int:
    """Return how many samples an agent keeps to train on while an exchange is running.

    It keeps whole batches, or all samples if less than one batch would remain.

    >>> num_to_reserve(20.0, 100, share=8), num_to_reserve(20.0, 21, share=8)
    (16, 21)
    """
    num = share * max(1, int(num_wanted / share))
    return num if num + share <= num_left else num_left


def mean_end_s(tallies: Mapping[str, Tally]) -> float:
    """Return when the group ended its round, with each agent weighted by its speed."""
    weighted_s = sum(tally.samples_per_s * tally.ended_s for tally in tallies.values())
    return weighted_s / sum(tally.samples_per_s for tally in tallies.values())


def settle(
    queues: Queues,
    tallies: Mapping[str, Tally],
    shares: Mapping[str, int],
    kept: KeptSamples | None = None,
) -> tuple[Queues, Queues]:
    """Return the samples that a round has trained, and queues that will run out together.

    >>> queues = {"fast": ((0, 40),), "slow": ((40, 80),)}
    >>> tallies = {"fast": Tally(12, 4, 3.0, 4.0), "slow": Tally(4, 4, 1.0, 4.0)}
    >>> settle(queues, tallies, {"fast": 4, "slow": 4})[1]
    {'fast': ((12, 16), (16, 40), (60, 80)), 'slow': ((44, 48), (48, 60))}
    """
    trained = {}
    reserved = {}
    movable = {}
    for name, tally in tallies.items():
        trained[name], rest = split_spans(queues[name], tally.num_trained)
        reserved[name], movable[name] = split_spans(rest, tally.num_reserved)
    pool = [span for spans in movable.values() for span in spans]
    if kept is not None:
        sizes = _arrived_sizes(pool, tallies, shares, kept)
        dealt = deal(pool, sizes, kept.spans, num_saved={})
        return trained, {name: reserved[name] + dealt[name] for name in tallies}
    sizes = _movable_sizes(count_positions(pool), tallies, shares)
    spare: tuple[Span, ...] = ()
    for name, size in sizes.items():
        movable[name], surplus = split_spans(movable[name], size)
        spare += surplus
    for name, size in sizes.items():
        drawn, spare = split_spans(spare, size - count_positions(movable[name]))
        movable[name] += drawn
    return trained, {name: reserved[name] + movable[name] for name in tallies}


def _arrived_sizes(
    pool: Sequence[Span], tallies: Mapping[str, Tally], shares: Mapping[str, int], kept: KeptSamples
) -> dict[str, int]:
    """Divide the pool like `_movable_sizes`, but give no agent samples that would arrive late."""
    limits = {
        name: count_positions(intersect_spans(kept.spans[name][:num], pool))
        for name, num in kept.num_usable.items()
    }
    limited: dict[str, int] = {}
    while True:
        others = {name: tally for name, tally in tallies.items() if name not in limited}
        sizes = _movable_sizes(count_positions(pool) - sum(limited.values()), others, shares)
        late = [name for name, size in sizes.items() if size > limits.get(name, size)]
        if not late or len(late) == len(others):
            return sizes | limited
        limited |= {n: limits[n] if limits[n] >= MIN_MEMBER_SAMPLES else 0 for n in late}


def _movable_sizes(
    num_movable: int, tallies: Mapping[str, Tally], shares: Mapping[str, int]
) -> dict[str, int]:
    """Return how many samples each agent gets beyond its reserve.

    Only integers are summed, because Python versions round sums of floats differently, and all
    agents must reach the same result.
    """
    fastest = max(tallies, key=lambda name: tallies[name].samples_per_s)
    top_per_s = tallies[fastest].samples_per_s
    first_s = min(t.ended_s for t in tallies.values())
    speeds = {name: round(1e6 * t.samples_per_s / top_per_s) for name, t in tallies.items()}
    busy = {  # An agent that ended its round late has less time left.
        name: t.num_reserved + round(t.samples_per_s * (t.ended_s - first_s))
        for name, t in tallies.items()
    }
    while True:
        totals = apportion(num_movable + sum(busy[name] for name in speeds), speeds)
        sizes = {name: total - busy[name] for name, total in totals.items()}
        largest = max(sizes, key=lambda name: (sizes[name], speeds[name]))
        too_few = {n for n in sizes if sizes[n] < max(MIN_MEMBER_SAMPLES, shares[n] // 4)}
        if too_few <= {largest}:
            return {name: sizes.get(name, 0) for name in tallies}
        speeds = {n: speed for n, speed in speeds.items() if n == largest or n not in too_few}
