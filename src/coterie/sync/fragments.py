"""Splits a flat vector into fragments, gradient buckets and slices.

Shape suffixes: N values of the whole vector, K those of a part.
"""

from __future__ import annotations

import math
from functools import lru_cache
from typing import TYPE_CHECKING

from coterie.types import Layout

if TYPE_CHECKING:
    from torch import Tensor

BUCKET_BYTES = 1 << 22  # small enough to start early, large enough that calls cost little
LARGE_VALUES = 1 << 23  # 32 MiB of float32, above which a copy costs more than extra messages
NUM_SLICES = 16  # more slices save memory, but each one costs a link's latency
ALIGNMENT = 64  # values, so that vectorised arithmetic rounds a slice exactly like the whole


@lru_cache(maxsize=64)
def split(layout: Layout, num: int) -> tuple[Layout, ...]:
    """Split a layout into `num` fragments of whole parameters with about equal sizes.

    >>> layout = Layout(("a", "b", "c"), ((4,), (3,), (2,)))
    >>> [part.names for part in split(layout, 2)]
    [('a',), ('b', 'c')]
    """
    if num == 1:
        return (layout,)
    sizes = {name: math.prod(s) for name, s in zip(layout.names, layout.shapes, strict=True)}
    bins: list[list[str]] = [[] for _ in range(num)]
    for name in sorted(sizes, key=lambda n: -sizes[n]):
        lightest = min(bins, key=lambda names: sum(sizes[n] for n in names))
        lightest.append(name)
    return tuple(_select(layout, frozenset(names)) for names in bins)


def buckets(layout: Layout, value_bytes: int) -> list[tuple[int, slice]]:
    """Split a vector into buckets, in the order in which the backward pass fills them.

    Returns:
        For each bucket, the number of parameters that must have a gradient, counted from the last
            one, and the bucket's slice of the vector.

    >>> buckets(Layout(("a", "b"), ((2,), (3,))), value_bytes=1 << 21)
    [(1, slice(2, 5, None)), (2, slice(0, 2, None))]
    """
    parts: list[tuple[int, slice]] = []
    slices = [where for _, where in layout.slices()]
    stop, start = layout.size, layout.size
    for num_parameters, where in enumerate(reversed(slices), start=1):
        start = where.start
        if (stop - start) * value_bytes >= BUCKET_BYTES or num_parameters == len(slices):
            parts.append((num_parameters, slice(start, stop)))
            stop = start
    return parts


def without(layout: Layout, part: Layout) -> Layout:
    """Return a layout without the parameters of `part`.

    >>> without(Layout(("a", "b"), ((2,), (3,))), Layout(("b",), ((3,),))).names
    ('a',)
    """
    return _select(layout, frozenset(layout.names) - frozenset(part.names))


def _select(layout: Layout, names: frozenset[str]) -> Layout:
    kept = [(n, s) for n, s in zip(layout.names, layout.shapes, strict=True) if n in names]
    return Layout(tuple(n for n, _ in kept), tuple(s for _, s in kept))


@lru_cache(maxsize=256)
def matching_slices(layout: Layout, part: Layout) -> tuple[tuple[slice, slice], ...]:
    """Return each contiguous run of a part as a pair of slices, in the whole and in the part.

    >>> matching_slices(Layout(("a", "b"), ((2,), (3,))), Layout(("b",), ((3,),)))
    ((slice(2, 5, None), slice(0, 3, None)),)
    """
    part_slices = dict(part.slices())
    runs: list[tuple[slice, slice]] = []
    for name, where in layout.slices():
        if name not in part_slices:
            continue
        inner = part_slices[name]
        if runs and runs[-1][0].stop == where.start and runs[-1][1].stop == inner.start:
            previous, previous_inner = runs.pop()
            where = slice(previous.start, where.stop)
            inner = slice(previous_inner.start, inner.stop)
        runs.append((where, inner))
    return tuple(runs)


def take(vector_N: Tensor, layout: Layout, part: Layout) -> Tensor:
    """Return the values of a part. If the part is the whole, this is the vector itself."""
    if part == layout:
        return vector_N
    part_K = vector_N.new_empty(part.size)
    for where, inner in matching_slices(layout, part):
        part_K[inner] = vector_N[where]
    return part_K


def put(vector_N: Tensor, part_K: Tensor, layout: Layout, part: Layout) -> Tensor:
    """Return a new vector in which the values of a part are replaced."""
    if part == layout:
        return part_K
    whole_N = vector_N.clone()
    for where, inner in matching_slices(layout, part):
        whole_N[where] = part_K[inner]
    return whole_N


def is_large(size: int) -> bool:
    """Return whether a vector of this size is large enough that copies should be avoided.

    >>> is_large(1_000_000), is_large(10_000_000)
    (False, True)
    """
    return size >= LARGE_VALUES


def slices(size: int, block: int = 1) -> list[slice]:
    """Split a large vector into about equal slices of whole blocks. A small one stays whole.

    >>> slices(1_000), len(slices(10_000_000, block=1024))
    ([slice(0, 1000, None)], 16)
    """
    if not is_large(size):
        return [slice(0, size)]
    grain = math.lcm(block, ALIGNMENT)
    width = -(-size // (NUM_SLICES * grain)) * grain
    return [slice(start, min(start + width, size)) for start in range(0, size, width)]
