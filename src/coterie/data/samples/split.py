"""Groups duplicates, and chooses samples by position or time, in the same way on every machine.

Separate tasks, runs with `split_version` 1, and federations with record-level privacy or a split by
position use these functions. Other runs use `held_out.py`.

Duplicates form a group, which stays on one side. `first_S` is the first sample of each sample's
group. Stored runs resume with their split, so the order in which a function chooses never changes.

Shape suffixes: S is the number of samples, and G the number of groups.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from coterie.errors import JobError

FEW_REPEATS = 0.1  # Keeping this share of the samples with their equals costs nothing.
MAX_CONFLICTS = 0.1  # If more of the repeats have another label, they are not copies.
MIN_DISTINCT_ROWS = 10


def find_groups(keys: Iterable[Hashable]) -> NDArray[np.int64]:
    """Return for each key the position of the first one that equals it.

    >>> find_groups("abab")
    array([0, 1, 0, 1])
    """
    firsts: dict[Hashable, int] = {}
    return np.array([firsts.setdefault(key, n) for n, key in enumerate(keys)], np.int64)


def join_groups(first_S: NDArray[Any], names: Sequence[str]) -> NDArray[np.int64]:
    """Merge the groups whose samples share a name. An empty name joins nothing.

    >>> join_groups(find_groups("aabcd"), ["", "x", "x", "", ""])
    array([0, 0, 0, 3, 4])
    """
    parents = first_S.tolist()  # Importing the graphs of SciPy would take longer than this search.

    def root(number: int) -> int:
        while parents[number] != number:
            parents[number] = parents[parents[number]]
            number = parents[number]
        return number

    firsts: dict[str, int] = {}
    for number, name in enumerate(names):
        if name:
            low, high = sorted((root(number), root(firsts.setdefault(name, number))))
            parents[high] = low
    return np.array([*map(root, range(len(names)))], np.int64)


def are_observations(
    first_S: NDArray[Any], targets_S: NDArray[Any], count_chance_repeats: Callable[[], int]
) -> bool:
    """Return whether equal inputs are separate observations, as in a table of a few categories.

    New data will have these inputs too, so the model has to train on each of them.
    """
    num_repeats = (first_S != np.arange(len(first_S))).sum()
    num_conflicts = (targets_S != targets_S[first_S]).sum()
    return bool(
        num_repeats > FEW_REPEATS * len(first_S)
        and (
            num_conflicts > MAX_CONFLICTS * num_repeats or 2 * count_chance_repeats() > num_repeats
        )
    )


def choose_in_order(first_S: NDArray[Any], order_S: Sequence[int], size: int) -> NDArray[np.bool_]:
    """Choose the groups that fit into `size` samples, or else the smallest one.

    The groups are tried in the order in which `order_S` has their first samples.

    >>> choose_in_order(find_groups("aabc"), [3, 0, 1, 2], 2).tolist()
    [False, False, True, True]
    """
    sizes_S = np.bincount(first_S, minlength=len(first_S)).tolist()
    firsts_G = [first for first in order_S if sizes_S[first]]
    chosen = []
    for first in firsts_G:
        if sizes_S[first] <= size:
            size -= sizes_S[first]
            chosen.append(first)
    return np.isin(first_S, chosen or [min(firsts_G, key=sizes_S.__getitem__)])


def choose_by_content(keys: Iterable[bytes], fraction: float) -> NDArray[np.bool_]:
    """Choose about a fraction of the keys. No key influences the choice of another.

    >>> choose_by_content([b"a", b"b", b"a"], 0.5).tolist()
    [False, True, False]
    """
    draws = (int.from_bytes(hashlib.sha256(key).digest()[:8]) for key in keys)
    return np.array([draw < fraction * 2**64 for draw in draws], bool)


def choose_held_out(targets_S: NDArray[Any], fraction: float) -> NDArray[np.bool_]:
    """Choose the same rows on every machine, with an equal share of each class.

    >>> targets_S = np.arange(20) // 15
    >>> targets_S[choose_held_out(targets_S, 0.2)]
    array([0, 0, 0, 1])
    """
    return checked_rows(_stratified(targets_S, fraction), fraction)


def checked_rows(is_chosen_S: NDArray[np.bool_], fraction: float) -> NDArray[np.bool_]:
    """Return a split of single rows, unless a side has fewer than two."""
    if min(is_chosen_S.sum(), (~is_chosen_S).sum()) < 2:
        raise JobError(
            f"{len(is_chosen_S)} labelled rows are too few to hold out {fraction:.0%} of them "
            "and train on the rest. Add more rows."
        )
    return is_chosen_S


def _stratified(targets_S: NDArray[Any], fraction: float) -> NDArray[np.bool_]:
    order_S = np.random.RandomState(0).permutation(len(targets_S))  # Its stream never changes.
    if targets_S.dtype.kind == "i":
        order_S = order_S[np.argsort(targets_S[order_S], kind="stable")]
    is_chosen_S = np.empty(len(targets_S), bool)
    num_due = np.arange(len(order_S) + 1) * fraction
    num_chosen = np.floor(num_due + 0.5)
    is_chosen_S[order_S] = np.diff(num_chosen) > 0
    return is_chosen_S


def choose_groups(
    first_S: NDArray[Any], targets_S: NDArray[Any], fraction: float, name: str
) -> NDArray[np.bool_]:
    """Choose a fraction of the groups, with an equal share of each class."""
    firsts_G = np.flatnonzero(first_S == np.arange(len(first_S)))
    is_chosen_S = np.zeros(len(first_S), bool)
    is_chosen_S[firsts_G] = _stratified(targets_S[firsts_G], max(fraction, 1 / len(firsts_G)))
    return checked_split(is_chosen_S[first_S], name)


def choose_latest(times_S: NDArray[Any], fraction: float, name: str) -> NDArray[np.bool_]:
    """Choose the latest samples, and keep equal times on one side.

    >>> choose_latest(np.array([3, 1, 2, 3, 1]), 0.2, "day").tolist()
    [True, False, False, True, False]
    """
    times_G, counts_G = np.unique(times_S, return_counts=True)
    misses = np.abs(counts_G.cumsum()[:-1] - (1 - fraction) * len(times_S))
    return checked_split(times_S > times_G[misses.argmin() if len(misses) else 0], name)


def checked_split(is_chosen_S: NDArray[np.bool_], name: str) -> NDArray[np.bool_]:
    """Return a split by the values of `name`, unless a side has fewer than two rows."""
    if min(is_chosen_S.sum(), (~is_chosen_S).sum()) < 2:
        raise JobError(
            f"There are too few different values of {name} to hold out some rows and train on the "
            "rest. Add more rows, or choose another split."
        )
    return is_chosen_S
