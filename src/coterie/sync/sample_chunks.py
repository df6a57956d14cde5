"""Leases each agent that receives its data the samples that it keeps, so that they travel once.

The order of the anchor epoch is cut into chunks, each of which is a random draw from the dataset.
Later epochs shuffle the chunks, and the samples within each one. A receiving agent keeps slightly
more chunks than its share needs. The agents that have all the data train on whatever is left, so
they absorb small changes of the shares.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from coterie.leases import (
    Span,
    apportion,
    count_positions,
    intersect_spans,
    split_spans,
    subtract_spans,
)

KEPT_PERCENT = 115  # of the samples that an agent's share needs
MIN_KEPT_FRACTION = 0.9  # of that; an agent that keeps fewer is assigned more chunks

KeptChunks = Mapping[str, tuple[int, ...]]  # by agent, in the order in which it fetches them


def assign_chunks(
    kept: KeptChunks, shares: Mapping[str, int], batch: int, num_chunks: int
) -> dict[str, tuple[int, ...]]:
    """Give more chunks to the receiving agents whose shares have outgrown theirs.

    A chunk has at most one owner, and changes its owner only if no other chunk is left.

    >>> assign_chunks({"b": (0, 1, 2, 3, 4, 5)}, {"b": 1, "c": 1}, batch=3, num_chunks=8)
    {'b': (0, 1, 2, 3, 4), 'c': (7, 6, 5)}
    """
    num_needed = -(-num_chunks * KEPT_PERCENT * sum(shares.values()) // (100 * batch))
    wanted = apportion(min(num_chunks, num_needed), shares)
    assigned = dict(kept)
    unowned = sorted(set(range(num_chunks)).difference(*kept.values()))
    growing = [n for n in sorted(wanted) if len(kept.get(n, ())) < MIN_KEPT_FRACTION * wanted[n]]
    # The agents take turns from the end of the anchor epoch, whose start may be trained already.
    while growing := [name for name in growing if len(assigned.get(name, ())) < wanted[name]]:
        for name in growing:
            if not unowned:
                donor = max(sorted(assigned), key=lambda n: len(assigned[n]) - wanted.get(n, 0))
                unowned.append(assigned[donor][-1])
                assigned[donor] = assigned[donor][:-1]
            assigned[name] = (*assigned.get(name, ()), unowned.pop())
    return assigned


def deal(
    pool: Sequence[Span],
    sizes: Mapping[str, int],
    kept: Mapping[str, Sequence[Span]],
    num_saved: Mapping[str, int],
) -> dict[str, tuple[Span, ...]]:
    """Give each agent as many of the pool's positions as `sizes` says, beginning with its own.

    Args:
        pool: The free positions.
        sizes: The number of positions for each agent.
        kept: The positions that each receiving agent keeps, in the order in which it uses them.
        num_saved: How many of those to leave in the pool, because it will need them later.

    >>> deal([(0, 12)], {"a": 4, "b": 2}, {"b": [(6, 12)]}, {"b": 4})
    {'a': ((0, 4),), 'b': ((6, 8),)}
    >>> deal([(0, 12)], {"a": 8, "b": 4}, {"b": [(6, 12)]}, {})
    {'a': ((0, 6), (10, 12)), 'b': ((6, 10),)}
    """
    dealt: dict[str, tuple[Span, ...]] = dict.fromkeys(sizes, ())
    surpluses = []
    for name in sorted(kept):
        taken, rest = split_spans(intersect_spans(kept[name], pool), sizes.get(name, 0))
        if name in sizes:
            dealt[name] = taken
        surpluses.append(split_spans(rest, num_saved.get(name, 0))[1])
    unowned = subtract_spans(pool, [span for spans in kept.values() for span in spans])
    num_missing = sum(sizes.values()) - sum(map(count_positions, dealt.values()))
    if not num_missing:
        return dealt
    available = dict(enumerate(map(count_positions, (unowned, *surpluses))))
    num_unowned, *nums = apportion(num_missing, available).values()
    # The end of a surplus arrives last. It is trained last too, so its owner can still take it.
    ends = (
        split_spans(spans, count_positions(spans) - num)[1]
        for spans, num in zip(surpluses, nums, strict=True)
    )
    shared = split_spans(unowned, num_unowned)[0], tuple(sorted(sum(ends, ())))
    for spans in shared:
        gaps = {name: size - count_positions(dealt[name]) for name, size in sizes.items()}
        for name, num in apportion(count_positions(spans), gaps).items() if spans else ():
            taken, spans = split_spans(spans, num)
            dealt[name] += taken
    return dealt
