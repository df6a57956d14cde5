"""The splitter, which chooses the held-out samples of tables, images, chats and prompts.

A sample is known by a hash of its content, and groups are held out in the order of their hashes, so
the order of the data does not matter. The run's record keeps earlier choices when the data changes.
Machines compare their splits, so neither the hashes nor the order may change within a version.

Shape suffixes: S is the number of samples, G the number of groups, and K the number of classes.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from coterie.data.samples.split import choose_latest
from coterie.data.samples.split_record import (
    Hashes,
    SplitRecord,
    add_to_record,
    contains,
    current_record,
)
from coterie.errors import JobError

Mask = NDArray[np.bool_]
ALL_TRAINED = (
    "The model has already been trained on all samples that could be held out, so they cannot "
    "score it. Add new samples, or name other data with --validation."
)


class AllTrained(JobError):
    """No sample is left that could score the model."""


@dataclass(frozen=True)
class Samples:
    """The identities of some samples. Those of one group stay on one side of a split.

    A group counts as trained on if its own hash or that of any of its samples is recorded. Equal
    keys must therefore belong to the same group.
    """

    keys_S: Hashes
    groups_S: Hashes
    classes_S: NDArray[Any] | None = None  # indices, if each class is to get its share

    @classmethod
    def of(cls, contents: Iterable[bytes], classes_S: NDArray[Any] | None = None) -> Samples:
        """Identify samples by their inputs, so that only duplicates form groups."""
        keys_S = hash_all(contents)
        return cls(keys_S, keys_S, classes_S)

    def grouped(self, first_S: NDArray[Any]) -> Samples:
        """Form larger groups. Each is known by its content, so that it can be renamed."""
        lowest_S = self.groups_S.copy()
        np.minimum.at(lowest_S, first_S, self.groups_S)
        return replace(self, groups_S=lowest_S[first_S])

    def are_in(self, sorted_hashes: Hashes) -> Mask:
        """Return whether each sample or its group has one of these hashes."""
        is_found_S = contains(sorted_hashes, self.groups_S)
        own = np.flatnonzero(self.keys_S != self.groups_S)
        is_found_S[own] |= contains(sorted_hashes, self.keys_S[own])
        return is_found_S

    def hashes(self, is_chosen_S: Mask) -> Hashes:
        """Return the hashes of some samples and of their groups."""
        has_own_S = is_chosen_S & (self.keys_S != self.groups_S)
        return np.concatenate([self.groups_S[is_chosen_S], self.keys_S[has_own_S]])


def hash_all(contents: Iterable[bytes]) -> Hashes:
    """Return a hash of each content, which is the same on every machine."""
    digests = b"".join(hashlib.blake2b(each, digest_size=8).digest() for each in contents)
    return np.frombuffer(digests, "<u8").astype(np.uint64)


def hold_out(samples: Samples, fraction: float, min_per_class: int = 0) -> Mask:
    """Hold out a fraction of each class's groups, and at least one group unless it is the only one.

    No recorded training sample is chosen. Recorded held-out samples stay held out unless the
    fraction has been lowered, and new samples fill up the shares.

    >>> hold_out(Samples.of([b"a", b"b", b"a"]), 0.5).tolist()
    [False, True, False]
    """
    return remember(samples, choose(samples, fraction, current_record(), min_per_class), fraction)


def choose(samples: Samples, fraction: float, record: SplitRecord, min_per_class: int = 0) -> Mask:
    """Return the choice of `hold_out` under a record that the caller keeps."""
    _, group_S, sizes_G = np.unique(samples.groups_S, return_inverse=True, return_counts=True)

    def any_of_group(is_true_S: Mask) -> Mask:
        return np.bincount(group_S[is_true_S], minlength=len(sizes_G)) > 0

    is_free_G = ~any_of_group(samples.are_in(record.trained))
    was_held_G = is_free_G & any_of_group(samples.are_in(record.held))
    classes_G = np.zeros(len(sizes_G), np.int64)
    if samples.classes_S is not None:
        np.maximum.at(classes_G, group_S, samples.classes_S)
    # A group that is larger than the whole share would take too much away from training.
    is_large_G = sizes_G > max(1, fraction * len(group_S))
    ranks_G = np.where(was_held_G, 0, 1 + is_large_G)
    free = np.flatnonzero(is_free_G)
    free = free[np.argsort(3 * classes_G[free] + ranks_G[free], kind="stable")]
    counts_K = np.bincount(classes_G[free], minlength=classes_G.max(initial=0) + 1)
    places = np.arange(len(free)) - np.repeat(counts_K.cumsum() - counts_K, counts_K)
    shares_K = _shares(np.bincount(classes_G), fraction, min_per_class)
    is_held_G = was_held_G & (fraction >= record.fraction)
    free_classes = classes_G[free]
    is_chosen = places < shares_K[free_classes]
    is_held_G[free[is_chosen]] = True
    if not is_held_G.any() and len(sizes_G) > 1:
        if not len(free):
            raise AllTrained(ALL_TRAINED)
        is_held_G[free[ranks_G[free].argmin()]] = True
    if is_held_G.all() and len(sizes_G):  # All training samples have been removed from the data.
        is_held_G[free[~is_chosen]] = False
    is_held_S: Mask = is_held_G[group_S]
    return is_held_S


def _shares(sizes_K: NDArray[Any], fraction: float, min_per_class: int) -> NDArray[Any]:
    """Round the shares of the classes so that their sum is right. Each class keeps a group."""
    totals_K = np.round(sizes_K.cumsum() * fraction)
    shares_K = np.diff(totals_K, prepend=0)
    wanted_K = np.maximum(shares_K, min_per_class)
    possible_K: NDArray[Any] = np.minimum(wanted_K, sizes_K - 1)
    return possible_K


def hold_out_latest(samples: Samples, times_S: NDArray[Any], fraction: float, name: str) -> Mask:
    """Hold out the latest samples, all of which are later than any recorded training sample.

    The samples of a group must have the same time.
    """
    trained = current_record().trained
    is_held_S = choose_latest(times_S, fraction, name)
    # Equal inputs at a later time are a new observation, so keys count only if no time is known.
    if not (is_trained_S := contains(trained, samples.groups_S)).any():
        is_trained_S = samples.are_in(trained)
    is_held_S &= times_S > times_S[is_trained_S].max(initial=-np.inf)
    if not is_held_S.any():
        raise AllTrained(ALL_TRAINED)
    return remember(samples, is_held_S, fraction)


def unseen(train: Samples, test: Samples) -> Mask:
    """Record training samples, and return which of a separate set of test samples are to be scored.

    These are the ones that have never been trained on. If there is none, the user has chosen to
    evaluate on training data, and all are scored.
    """
    split = SplitRecord(train.hashes(np.ones(len(train.keys_S), bool)))
    is_new_S = ~test.are_in(current_record().updated(split).trained)
    add_to_record(SplitRecord(split.trained, test.hashes(is_new_S)))
    return is_new_S if is_new_S.any() else ~is_new_S


def note_left_out(is_scored_S: Mask, noun: str) -> list[str]:
    """Say how many of the validation samples are not scored."""
    note = (
        f"{(~is_scored_S).sum():,} of {len(is_scored_S):,} validation {noun} are left out of the "
        "score, because they are also trained on."
    )
    return [] if is_scored_S.all() else [note]


def note_overlap(is_trained_S: Sequence[bool], noun: str) -> list[str]:
    """Warn if samples that are trained on are also scored.

    That happens only if the user names the training data for validation, or with `split_version` 1.
    """
    note = (
        f"{sum(is_trained_S):,} of {len(is_trained_S):,} validation {noun} are also trained on, so "
        "the score is too optimistic. Hold out other data in a new run."
    )
    return [note] if any(is_trained_S) else []


def remember(samples: Samples, is_held_S: Mask, fraction: float = 0.0) -> Mask:
    """Add a split to the record of the run, and return `is_held_S`."""
    add_to_record(SplitRecord(samples.hashes(~is_held_S), samples.hashes(is_held_S), fraction))
    return is_held_S
