"""Splits the samples of an epoch into rounds, and each round into one lease for each agent.

A position is an index into the sample order of one data epoch. A block names the positions of its
rounds. All agents and the coordinator split it with the same functions, so each position has
exactly one owner without further messages.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache
from itertools import accumulate, groupby, pairwise
from typing import TYPE_CHECKING, Any

from coterie.errors import CheckpointError, JobError

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import NDArray

MIN_MEMBER_SAMPLES = 2  # of a round, if another agent can give one or take one
ABSORB_RATIO = 10  # a share this large takes one more sample in about the same time
MAX_CHUNKS = 256  # of an epoch; checkpoints with an anchor epoch depend on this number
Span = tuple[int, int]  # positions start..stop, stop excluded
PoolKey = tuple[int, str]  # the index of a part of an epoch, and an owner in it


@lru_cache(maxsize=4)  # a returned lease keeps two epochs open at once
def epoch_order(
    num_train: int,
    seed: int,
    data_epoch: int,
    part_stops: tuple[int, ...] = (),
    anchor_epoch: int | None = None,
) -> NDArray[np.int64]:
    """Return the sample at each position of an epoch. Each part keeps its own samples.

    After the anchor epoch, the samples stay in the chunks that they have formed in that epoch.

    >>> start, stop = chunk_spans(768, seed=0, data_epoch=5, anchor_epoch=2)[0]
    >>> set(epoch_order(768, 0, 5, (), 2)[start:stop]) == set(epoch_order(768, 0, 2)[:3])
    True
    """
    import numpy as np  # Most coordinators never need it.

    order = np.random.default_rng([seed, data_epoch]).permutation(num_train)
    if anchor_epoch is not None and data_epoch > anchor_epoch:
        starts = np.array(chunk_spans(num_train, seed, data_epoch, anchor_epoch))[:, 0]
        by_chunk = np.argsort(starts[order // chunk_size(num_train)], kind="stable")
        anchor = np.random.default_rng([seed, anchor_epoch]).permutation(num_train)
        return anchor[order[by_chunk]]
    if not part_stops:
        return order
    return order[np.argsort(np.searchsorted(part_stops, order, side="right"), kind="stable")]


def chunk_size(num_train: int) -> int:
    """Return the number of samples in a chunk. The last chunk may have fewer."""
    return -(-num_train // MAX_CHUNKS)


@lru_cache(maxsize=4)
def chunk_spans(num_train: int, seed: int, data_epoch: int, anchor_epoch: int) -> tuple[Span, ...]:
    """Return the positions of each chunk in the anchor epoch or a later one.

    >>> chunk_spans(3, seed=0, data_epoch=1, anchor_epoch=1)
    ((0, 1), (1, 2), (2, 3))
    """
    import numpy as np

    size = chunk_size(num_train)
    sizes = [min(size, num_train - start) for start in range(0, num_train, size)]
    sequence = list(range(len(sizes)))
    if data_epoch > anchor_epoch:
        sequence = np.random.default_rng([seed, data_epoch, 1]).permutation(len(sizes)).tolist()
    spans = pairwise(accumulate((sizes[chunk] for chunk in sequence), initial=0))
    return tuple(span for _, span in sorted(zip(sequence, spans, strict=True)))


def count_positions(spans: Sequence[Span]) -> int:
    """Return the number of positions in the spans.

    >>> count_positions([(0, 3), (10, 12)])
    5
    """
    return sum(stop - start for start, stop in spans)


def count_steps(num_samples: int, batch: int) -> int:
    """Return the number of batches that some samples fill, including a partial one."""
    return -(-num_samples // batch)


def split_spans(spans: Sequence[Span], num: int) -> tuple[tuple[Span, ...], tuple[Span, ...]]:
    """Split spans after their first `num` positions, and return both parts.

    >>> split_spans([(0, 3), (10, 12)], 4)
    (((0, 3), (10, 11)), ((11, 12),))
    """
    taken: list[Span] = []
    rest: list[Span] = []
    for start, stop in spans:
        cut = min(stop, start + num)
        num -= cut - start
        if cut > start:
            taken.append((start, cut))
        if stop > cut:
            rest.append((cut, stop))
    return tuple(taken), tuple(rest)


def split_at_grid(spans: Sequence[Span], grid: int) -> Iterator[tuple[Span, ...]]:
    """Group positions by the batch of `grid` positions to which they belong.

    >>> list(split_at_grid([(1, 2), (3, 9)], 4))
    [((1, 2), (3, 4)), ((4, 8),), ((8, 9),)]
    """
    pieces = (
        (max(start, first), min(stop, first + grid))
        for start, stop in spans
        for first in range(start - start % grid, stop, grid)
    )
    return (tuple(batch) for _, batch in groupby(pieces, lambda span: span[0] // grid))


def merge_spans(spans: Sequence[Span]) -> tuple[Span, ...]:
    """Sort spans, and join adjacent ones.

    >>> merge_spans([(4, 6), (0, 2), (2, 4)])
    ((0, 6),)
    """
    return _join_adjacent(sorted(spans))


def subtract_spans(spans: Sequence[Span], removed: Sequence[Span]) -> tuple[Span, ...]:
    """Return the positions of `spans` that are not in `removed`.

    >>> subtract_spans([(0, 10)], [(2, 4), (8, 12)])
    ((0, 2), (4, 8))
    """
    gaps = []
    end = 0
    for start, stop in sorted(removed):
        if start < stop:
            gaps.append((end, start))
            end = max(end, stop)
    gaps.append((end, max((stop for _, stop in spans), default=0)))
    return intersect_spans(spans, gaps)


def intersect_spans(spans: Sequence[Span], others: Sequence[Span]) -> tuple[Span, ...]:
    """Return the positions of `spans` that are also in the disjoint `others`, in the same order.

    >>> intersect_spans([(8, 12), (0, 4)], [(2, 9)])
    ((8, 9), (2, 4))
    """
    return intersect_sorted(spans, sorted(span for span in others if span[0] < span[1]))


def intersect_sorted(spans: Sequence[Span], ordered: Sequence[Span]) -> tuple[Span, ...]:
    """Return the positions of `spans` that are also in the sorted, disjoint spans `ordered`."""
    common: list[Span] = []
    for start, stop in spans:
        first = bisect_right(ordered, start, key=lambda span: span[1])
        last = bisect_right(ordered, stop, key=lambda span: span[0])
        common += clip_spans(ordered[first:last], start, stop)
    return tuple(common)


def apportion[K: (str, int, PoolKey)](total: int, weights: Mapping[K, int]) -> dict[K, int]:
    """Divide `total` in proportion to integer weights by largest remainder (Hamilton 1792).

    >>> apportion(10, {"a": 4, "b": 2, "c": 1})
    {'a': 6, 'b': 3, 'c': 1}
    """
    total_weight = sum(weights.values())
    parts = {name: total * weight // total_weight for name, weight in weights.items()}
    by_remainder = sorted(weights, key=lambda name: (-(total * weights[name] % total_weight), name))
    for name in by_remainder[: total - sum(parts.values())]:
        parts[name] += 1
    return parts


def samples_per_member(total: int, shares: Mapping[str, int]) -> dict[str, int]:
    """Divide the samples of a round among agents in proportion to their shares.

    An agent with a larger share never gets a single sample, since batch normalisation needs two:
    the agent with the most samples gives it one more, or takes the single one over.

    >>> samples_per_member(10, {"a": 60, "b": 4}), samples_per_member(3, {"a": 60, "b": 40})
    ({'a': 8, 'b': 2}, {'a': 3, 'b': 0})
    """
    samples = apportion(total, shares)
    for name in sorted(samples, key=lambda name: (shares[name], name)):
        others = samples.keys() - {name}
        if total == 1 or samples[name] != 1 or shares[name] == 1 or not others:
            continue
        largest = max(others, key=lambda other: (samples[other], shares[other], other))
        moved = 1 if samples[largest] > 2 else -1
        if samples[largest] - moved <= shares[largest]:
            samples[largest] -= moved
            samples[name] += moved
    return samples


def absorb_single_samples(shares: Mapping[str, int]) -> dict[str, int]:
    """Add shares of one sample to the largest share, if that hardly changes its time.

    >>> absorb_single_samples({"a": 61, "b": 2, "c": 1}), absorb_single_samples({"a": 3, "b": 1})
    ({'a': 62, 'b': 2, 'c': 0}, {'a': 3, 'b': 1})
    """
    largest = max(shares, key=lambda name: shares[name])
    singles = [name for name, share in shares.items() if share == 1]
    if shares[largest] < ABSORB_RATIO * len(singles):
        return dict(shares)
    return {**shares, **dict.fromkeys(singles, 0), largest: shares[largest] + len(singles)}


def num_to_take(num: int, total: int, batch: int, num_members: int = 1) -> int:
    """Return how many of `total` samples to take when `num` are due.

    Fewer are taken if less than two per agent would remain, unless the batch is too small for
    that.

    >>> num_to_take(64, 65, batch=64), num_to_take(64, 69, batch=64, num_members=4)
    (63, 61)
    >>> num_to_take(2, 3, batch=2)
    2
    """
    min_left = 2 * num_members
    num_left = total - num
    shortfall = min_left - num_left
    return num - shortfall if 0 < num_left < min_left <= batch - shortfall and num >= batch else num


def min_round_members(shares: Mapping[str, int], min_samples: int) -> int:
    """Return the number of agents that need samples in the last round of an epoch.

    With `min_samples=1`, the aggregation rule needs a contribution from every agent.

    >>> [min_round_members({"a": 8, "b": 8}, num) for num in (MIN_MEMBER_SAMPLES, 1)]
    [1, 2]
    """
    return len(shares) if min_samples == 1 else 1


@dataclass(frozen=True)
class EpochPart:
    """A part of an epoch, from the end of the previous part up to `stop`, and its owners' shares.

    Used where agents own tasks: each part holds the samples of some tasks.
    """

    stop: int
    shares: Mapping[str, int]


def have_distinct_owners(parts: Sequence[EpochPart]) -> bool:
    """Return whether the parts have different owners. Only then is an epoch split into parts.

    >>> have_distinct_owners([EpochPart(4, {"a": 1}), EpochPart(6, {"a": 2})])
    False
    """
    return len({frozenset(name for name, num in part.shares.items() if num) for part in parts}) > 1


@dataclass(frozen=True)
class Lease:
    """One agent's samples of one round, and its batch size.

    `part_stops` are the ends of the epoch's parts; empty if all positions are shuffled together.
    With a `grid`, each step takes the positions between two of its multiples. See `epoch_order` for
    `anchor_epoch`.
    """

    spans: tuple[Span, ...]
    batch: int
    part_stops: tuple[int, ...] = ()
    grid: int = 0
    anchor_epoch: int | None = None

    @cached_property
    def _step_stops(self) -> tuple[int, ...]:
        return (0, *accumulate(map(count_positions, split_at_grid(self.spans, self.grid))))

    @cached_property
    def num_samples(self) -> int:
        return count_positions(self.spans)

    @cached_property
    def num_steps(self) -> int:
        """The number of optimizer steps in this lease."""
        if self.grid:
            return len(self._step_stops) - 1
        return -(-self.num_samples // self.batch) if self.num_samples else 0

    def samples_in_step(self, step: int) -> int:
        """Return the number of samples in a step, counted from 0, or 0 after the last step."""
        return self.samples_before_step(step + 1) - self.samples_before_step(step)

    def samples_before_step(self, step: int) -> int:
        """Return the number of samples in all earlier steps."""
        if self.grid:
            return self._step_stops[min(step, self.num_steps)]
        due = min(step * self.batch, self.num_samples)
        return num_to_take(due, self.num_samples, self.batch)


def cut_round(
    spans: Sequence[Span],
    shares: Mapping[str, int],
    batch: int | None = None,
    min_samples: int = MIN_MEMBER_SAMPLES,
) -> dict[str, Lease]:
    """Split the positions of one round among agents, in proportion to their shares.

    A step takes the agent's share, or the same `batch` for all agents: slow agents then take
    fewer steps. With `min_samples=1` a lease may hold a single sample, for aggregation rules that
    need as many contributions as possible.

    >>> leases = cut_round([(0, 7)], {"a": 4, "b": 2, "c": 1})
    >>> leases["a"].spans, leases["c"].spans
    (((0, 4),), ((6, 7),))
    """
    num_by_member = (samples_per_member if min_samples > 1 else apportion)(
        count_positions(spans), shares
    )
    rest = tuple(spans)
    leases = {}
    for member, num in num_by_member.items():
        taken, rest = split_spans(rest, num)
        leases[member] = Lease(taken, max(1, batch or shares[member]))
    return leases


def cut_block(
    spans: Sequence[Span],
    shares: Mapping[str, int],
    steps_per_sync: int,
    batch: int | None = None,
    parts: Sequence[EpochPart] = (),
    min_samples: int = MIN_MEMBER_SAMPLES,
    grid: int = 0,
) -> tuple[dict[str, Lease], ...]:
    """Split a block into rounds of `steps_per_sync` steps on `sum(shares)` samples.

    The last round is shorter. If the epoch has parts, agents get the samples they own, and each
    step takes the same fraction of what each owner has left. With a `grid`, every step divides
    one batch of that many positions, or what is left of it.

    >>> [sum(k.num_samples for k in r.values()) for r in cut_block([(0, 20)], {"a": 3, "b": 1}, 2)]
    [8, 8, 4]
    >>> parts = [EpochPart(6, {"a": 1}), EpochPart(10, {"b": 1})]
    >>> [k.spans for k in cut_block([(0, 10)], {"a": 3, "b": 2}, 1, parts=parts)[0].values()]
    [((0, 3),), ((6, 8),)]
    """
    if grid:
        return _cut_batches(spans, shares, steps_per_sync, grid)
    if parts:
        return _cut_parts(spans, shares, steps_per_sync, batch, parts)
    rounds = []
    rest = tuple(spans)
    samples_per_round = sum(shares.values()) * steps_per_sync
    while rest:
        taken, rest = split_spans(
            rest,
            num_to_take(
                samples_per_round,
                count_positions(rest),
                samples_per_round,
                min_round_members(shares, min_samples),
            ),
        )
        rounds.append(cut_round(taken, shares, batch, min_samples))
    return tuple(rounds)


def _cut_batches(
    spans: Sequence[Span], shares: Mapping[str, int], steps_per_sync: int, grid: int
) -> tuple[dict[str, Lease], ...]:
    steps = [cut_round(batch, shares) for batch in split_at_grid(spans, grid)]

    def lease(name: str, first: int) -> Lease:
        own = [span for step in steps[first : first + steps_per_sync] for span in step[name].spans]
        return Lease(_join_adjacent(own), shares[name], grid=grid)

    firsts = range(0, len(steps), steps_per_sync)
    return tuple({name: lease(name, first) for name in shares} for first in firsts)


def clip_spans(spans: Sequence[Span], start: int, stop: int) -> tuple[Span, ...]:
    """Return the positions of `spans` from `start` up to `stop`.

    >>> clip_spans([(0, 3), (5, 9)], 2, 6)
    ((2, 3), (5, 6))
    """
    return tuple((max(a, start), min(b, stop)) for a, b in spans if max(a, start) < min(b, stop))


def split_spans_evenly(
    spans: Sequence[Span], num: int, parts: Sequence[EpochPart]
) -> tuple[tuple[Span, ...], tuple[Span, ...]]:
    """Split off `num` positions, taking the same fraction from each part of the epoch.

    >>> split_spans_evenly([(0, 6), (8, 10)], 4, [EpochPart(8, {"a": 1}), EpochPart(10, {"b": 1})])
    (((0, 3), (8, 9)), ((3, 6), (9, 10)))
    """
    if not parts:
        return split_spans(spans, num)
    taken, rest = _take_proportionally(dict(enumerate(_spans_by_part(spans, parts))), num)
    return merge_spans(sum(taken.values(), ())), merge_spans(sum(rest.values(), ()))


def _spans_by_part(spans: Sequence[Span], parts: Sequence[EpochPart]) -> list[tuple[Span, ...]]:
    starts = (0, *(part.stop for part in parts))
    return [clip_spans(spans, start, stop) for start, stop in pairwise(starts)]


def _take_proportionally[K: (str, int, PoolKey)](
    pools: Mapping[K, tuple[Span, ...]], num: int
) -> tuple[dict[K, tuple[Span, ...]], dict[K, tuple[Span, ...]]]:
    """Split off `num` positions from the pools, in proportion to their sizes."""
    sizes = {key: count_positions(spans) for key, spans in pools.items() if spans}
    wanted = apportion(min(num, sum(sizes.values())), sizes) if sizes else {}
    cuts = {key: split_spans(pools[key], num) for key, num in wanted.items()}
    taken = {key: cut[0] for key, cut in cuts.items()}
    return taken, {key: cut[1] for key, cut in cuts.items() if cut[1]}


def _cut_parts(
    spans: Sequence[Span],
    shares: Mapping[str, int],
    steps_per_sync: int,
    batch: int | None,
    parts: Sequence[EpochPart],
) -> tuple[dict[str, Lease], ...]:
    """Split a block into rounds in which each agent trains on the samples that it owns."""
    part_stops = tuple(part.stop for part in parts)
    pools: dict[PoolKey, tuple[Span, ...]] = {}
    for number, (part, part_spans) in enumerate(
        zip(parts, _spans_by_part(spans, parts), strict=True)
    ):
        for owner, lease in cut_round(part_spans, part.shares).items():
            if lease.spans:
                pools[number, owner] = lease.spans
    rounds = []
    while pools:
        spans_by_owner: dict[str, list[Span]] = {name: [] for name in shares}
        num_steps = 0
        while pools and num_steps < steps_per_sync:
            taken, pools = _take_proportionally(pools, sum(shares.values()))
            for (_, owner), drawn in taken.items():
                spans_by_owner.setdefault(owner, []).extend(drawn)
            num_steps += 1
        rounds.append(
            {
                name: Lease(
                    _join_adjacent(owned),
                    batch or max(1, -(-count_positions(owned) // num_steps)),
                    part_stops,
                )
                for name, owned in spans_by_owner.items()
            }
        )
    return tuple(rounds)


def _join_adjacent(spans: Sequence[Span]) -> tuple[Span, ...]:
    """Join adjacent spans, and keep their order."""
    joined: list[Span] = []
    for start, stop in spans:
        if joined and joined[-1][1] == start:
            joined[-1] = (joined[-1][0], stop)
        elif stop > start:
            joined.append((start, stop))
    return tuple(joined)


def check_batch(batch: int, num_train: int) -> None:
    """Raise JobError if a batch is larger than the training set.

    >>> check_batch(64, num_train=48)
    Traceback (most recent call last):
    coterie.errors.JobError: The batch size 64 is larger than the training set of 48 samples. \
Lower `batch`, or add data.
    """
    if batch > num_train:
        raise JobError(
            f"The batch size {batch:,} is larger than the training set of {num_train:,} samples. "
            "Lower `batch`, or add data."
        )


def epoch_progress(
    meta: Mapping[str, Any], num_train: int
) -> tuple[int, dict[int, tuple[Span, ...]]]:
    """Read the number of complete epochs and the remaining samples from a checkpoint's metadata.

    Raises CheckpointError if the dataset had another size.

    >>> epoch_progress({"num_train": 9, "num_epochs": 2, "free": {"2": [[4, 9]]}}, 9)
    (2, {2: ((4, 9),)})
    """
    if meta["num_train"] != num_train:
        raise CheckpointError(
            f"The checkpoint was trained on {meta['num_train']} samples, but the dataset has "
            f"{num_train}. Resume with the same dataset, or start a new run with --from."
        )
    remaining = {
        int(epoch): merge_spans([(a, b) for a, b in spans]) for epoch, spans in meta["free"].items()
    }
    return meta["num_epochs"], {epoch: spans for epoch, spans in remaining.items() if spans}
