"""Splits a dataset among simulated guests, and into training and held-out data.

Shape suffixes: S is the number of samples.
"""

from __future__ import annotations

import copy
import math
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray
from torch.utils.data import Subset, TensorDataset

from coterie.config.job import Job
from coterie.config.table_spec import TableSpec
from coterie.data.samples.held_out import AllTrained, Mask, choose, hash_all
from coterie.data.samples.split import (
    choose_by_content,
    choose_in_order,
    find_groups,
)
from coterie.data.samples.split_record import Hashes, SplitRecord, contains
from coterie.errors import JobError
from coterie.federation.identities import Identities
from coterie.federation.split_history import SplitHistory
from coterie.tasks.datasets.sample_keys import Key
from coterie.tasks.datasets.samples import MapStyle

GuestData = tuple[MapStyle, MapStyle | None]  # training data and held-out data
Note = Callable[[str], object]

MAX_COMBINATIONS = 1000  # of a table's categories, up to which equal inputs are to be expected
NOT_COMPARED = (
    "Duplicates may be on both sides of the split, because the samples cannot be compared. They "
    "hold unknown objects, or change when they are read again. If you have duplicates, set `test`."
)
UNRECOGNISED_ERROR = (
    "The samples hold unknown objects, or change when they are read again, so a continued run "
    "could not tell which ones were trained on. Give the guest its own test data, or set `holdout` "
    "to 0."
)
RAISED_ERROR = (
    "With record-level privacy, `holdout` can be at most {fraction:g} after the earlier rounds, "
    "because trained records would be scored. Lower it, or give the guest new test data."
)
TRAINED_TEST_ERROR = (
    "The model has been trained on {num:,} of your test samples in earlier rounds, such as number "
    "{first:,}. Remove them from `test`."
)


class PublicSizes(NamedTuple):
    """The sizes that a guest reports and computes with, if the real ones depend on its records."""

    num_train: int
    num_test: int


def split_among(
    dataset: MapStyle,
    num_guests: int,
    dirichlet: float | None,
    seed: int,
    first_S: NDArray[Any] | None = None,
) -> list[list[int]]:
    """Partition a dataset evenly or by a Dirichlet split, with at least one sample for each guest.

    Return the indices of each guest. With `first_S`, duplicates go to the same guest if there are
    enough distinct samples.
    Hsu et al. 2019, Measuring the Effects of Non-Identical Data Distribution.

    >>> [len(part) for part in split_among(range(10), 3, None, seed=0)]
    [4, 3, 3]
    """
    if len(dataset) < num_guests:
        raise JobError(
            f"{len(dataset):,} samples are too few for {num_guests:,} guests. Simulate fewer "
            "guests."
        )
    generator = np.random.default_rng(seed)
    if first_S is None or len(np.unique(first_S)) < num_guests:
        first_S = np.arange(len(dataset))
    is_first_S = first_S == np.arange(len(dataset))
    order = generator.permutation(np.flatnonzero(is_first_S))
    owners = np.arange(len(order)) % num_guests
    if dirichlet is not None:
        classes = _classes_of(dataset)[order[num_guests:]]
        for each in np.unique(classes):
            shares = generator.dirichlet([dirichlet] * num_guests)
            places = num_guests + np.flatnonzero(classes == each)
            owners[places] = generator.choice(num_guests, len(places), p=shares)
    owners_S = np.empty(len(dataset), int)
    owners_S[order] = owners
    order = np.concatenate([order, np.flatnonzero(~is_first_S)])
    owners = owners_S[first_S[order]]
    return [order[owners == guest].tolist() for guest in range(num_guests)]


def keeps_duplicates(job: Job | None) -> bool:
    """Return whether a federation keeps duplicates on one side of its splits."""
    return bool(job and job.federation and job.federation.split in ("content", "distinct"))


def splits_by_content(job: Job | None) -> bool:
    """Return whether the order of the samples has no effect on the split."""
    return bool(job and job.federation and job.federation.split == "content")


def splits_by_record(job: Job | None) -> bool:
    """Return whether a record's side must not depend on any other record."""
    return keeps_duplicates(job) and bool(job and job.privacy and job.privacy.protects_records)


def hold_out(
    dataset: MapStyle,
    fraction: float,
    job: Job | None = None,
    note: Note | None = None,
    history: SplitHistory | None = None,
    known: Identities | None = None,
) -> GuestData:
    """Split off a fraction of a dataset. The held-out part is None if it would be empty.

    No sample that `history` has trained on is held out, and the split is added to it. `note` is
    told about duplicates. `known` identifies the samples if that has been done already.

    >>> [len(part) for part in hold_out(range(10), 0.2)]
    [8, 2]
    """
    history = history or SplitHistory()
    known = known or (Identities.of(dataset, job) if job else None)
    keys = known.keys if known else None
    is_private = splits_by_record(job)
    if not (num := int(len(dataset) * fraction)):
        record_split(history, known, np.zeros(len(dataset), bool), fraction * is_private)
        if job and is_private:
            unsplit = _unsplit_hashes(_private_keys(keys, len(dataset), job))
            history.splits.append(SplitRecord(unsplit, fraction=fraction))
        return dataset, None
    if known is None and splits_by_content(job):
        raise JobError(UNRECOGNISED_ERROR)
    order_S = np.random.default_rng(0).permutation(len(dataset))
    if job and is_private:
        is_held_S = _choose_by_record(_private_keys(keys, len(dataset), job), fraction, history)
    elif known and splits_by_content(job):
        is_held_S = choose_untrained(known, fraction, history)
    else:
        first_S = known.first_S if known else np.arange(len(dataset))
        is_held_S = choose_in_order(first_S, order_S.tolist(), num)
        if known:
            is_held_S &= ~known.samples.are_in(history.earlier.trained)
    if is_held_S.all():
        raise JobError(
            "There are too few different samples to hold some out and train on the rest. Add "
            "samples, or set `holdout` to 0."
        )
    record_split(history, known, is_held_S, fraction if is_private else 0.0)
    if note and (text := _describe(keys, is_held_S) if keys else NOT_COMPARED):
        note(text)
    train, test = (subset(dataset, order_S[is_held_S[order_S] == side].tolist()) for side in (0, 1))
    if is_private:
        vars(train)["public_sizes"] = PublicSizes(len(dataset) - num, num)
    return train, test if is_held_S.any() else None


def choose_untrained(known: Identities, fraction: float, history: SplitHistory) -> Mask:
    """Choose held-out samples by their content. There are none if all have been trained on."""
    try:
        # The fraction may be another party's. With 1, earlier choices come first within the share.
        return choose(known.samples, fraction, replace(history.earlier, fraction=1.0))
    except AllTrained:
        return np.zeros(len(known.keys), bool)


def _choose_by_record(keys: Sequence[bytes], fraction: float, history: SplitHistory) -> Mask:
    """Choose each record alone. The same keys stay on their sides unless the fraction rises."""
    if fraction > history.earlier.fraction:
        raise JobError(RAISED_ERROR.format(fraction=history.earlier.fraction))
    was_unsplit_S = contains(history.earlier.trained, _unsplit_hashes(keys))
    return choose_by_content(keys, fraction) & ~was_unsplit_S


def _unsplit_hashes(keys: Sequence[bytes]) -> Hashes:
    """Return the marks of records that were trained on while there were too few to hold any out."""
    return hash_all(b"unsplit" + key for key in keys)


def record_split(
    history: SplitHistory, known: Identities | None, is_held_S: Mask, private_fraction: float = 0.0
) -> None:
    """Add a split to a history. `private_fraction` is that of a split record by record."""
    split = SplitRecord(fraction=private_fraction)
    if known is not None:
        sides = map(known.samples.hashes, (~is_held_S, is_held_S))
        split = SplitRecord(next(sides), next(sides), private_fraction)
    history.splits.append(split)


def with_own_test(train: MapStyle, test: MapStyle, job: Job, history: SplitHistory) -> GuestData:
    """Record a guest's training data, and leave out test samples that have been moved from it."""
    known = Identities.of(train, job)
    record_split(history, known, np.zeros(len(train), bool))
    if not (known and len(history.earlier.trained) and (tested := Identities.of(test, job))):
        return train, test
    removed = np.setdiff1d(history.earlier.trained, history.splits[-1].trained)
    if not (is_moved_S := tested.samples.are_in(removed)).any():
        return train, test
    if is_moved_S.all() or (job.privacy and job.privacy.protects_records):  # Its size is public.
        first = is_moved_S.argmax() + 1
        raise JobError(TRAINED_TEST_ERROR.format(num=is_moved_S.sum(), first=first))
    return train, subset(test, np.flatnonzero(~is_moved_S).tolist())


def public_sizes(train: MapStyle) -> PublicSizes | None:
    """Return the sizes to report for training data from `hold_out`, or None for the real ones."""
    sizes: PublicSizes | None = getattr(train, "public_sizes", None)
    return sizes


def _private_keys(keys: Sequence[Key] | None, num_samples: int, job: Job) -> list[bytes]:
    """Return what decides the side of each record. Only the job may choose how that is done.

    A record's inputs decide, so that adding or removing it moves no other record. Equal inputs are
    separate observations only in a table whose categories have few combinations. For other data
    with few distinct inputs, a job sets `federation.split: random`.
    """
    if keys is None:
        return [b"%d" % position for position in range(num_samples)]
    columns = job.task.inputs if isinstance(job.task, TableSpec) else ()
    sizes = [len(each.categories) if each.categories else math.inf for each in columns]
    if not sizes or math.prod(sizes) > MAX_COMBINATIONS:
        return [key.inputs for key in keys]
    # Identical records are interchangeable, so removing any of them removes the last number.
    counts = Counter[Key]()
    numbered = []
    for key in keys:
        counts[key] += 1
        numbered.append(b"%b%b%d" % (*key, counts[key]))
    return numbered


def _describe(keys: Sequence[Key], is_held_S: NDArray[np.bool_]) -> str:
    first_S = find_groups(key.inputs for key in keys)
    if num_seen := np.isin(first_S[is_held_S], first_S[~is_held_S]).sum():
        return (
            f"The inputs of {num_seen:,} of {is_held_S.sum():,} held-out samples also occur in "
            "training. If these are duplicates and not separate observations, remove them."
        )
    if not (num := len(keys) - len(np.unique(first_S))):
        return ""
    return f"Duplicates stay on one side of the split. {num:,} of {len(keys):,} samples repeat."


def subset(dataset: Any, indices: Sequence[int]) -> MapStyle:
    """Return some samples of a dataset."""
    if type(dataset) is TensorDataset:  # its batches are gathered ten times as fast
        part = copy.copy(dataset)  # with the names of its classes and columns
        part.tensors = tuple(tensor[list(indices)] for tensor in dataset.tensors)
        return part
    return Subset(dataset, indices)


def _classes_of(dataset: MapStyle) -> np.ndarray[Any, Any]:
    try:
        return np.array([int(dataset[index][1]) for index in range(len(dataset))])
    except TypeError, ValueError, LookupError, RuntimeError:
        raise JobError(
            "`simulation.dirichlet` needs samples of the form (input, class). Remove it, or "
            "split the data yourself with `simulation.data`."
        ) from None
