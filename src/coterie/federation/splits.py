"""Splits a dataset among simulated guests, and into training and held-out data.

Shape suffixes: S is the number of samples.
"""

from __future__ import annotations

import copy
import math
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray
from torch.utils.data import Subset, TensorDataset

from coterie.config.job import Job
from coterie.config.language_model import LanguageModelSpec
from coterie.config.table_spec import TableSpec
from coterie.data.samples.datasets import ImageFiles
from coterie.data.samples.split import (
    choose_by_content,
    choose_in_order,
    find_groups,
)
from coterie.errors import JobError
from coterie.tasks.datasets.sample_keys import Key, group_duplicates, sample_keys
from coterie.tasks.datasets.samples import MapStyle

GuestData = tuple[MapStyle, MapStyle | None]  # training data and held-out data
Note = Callable[[str], object]

MAX_COMBINATIONS = 1000  # of a table's categories, up to which equal inputs are to be expected
NOT_COMPARED = (
    "Duplicates may be on both sides of the split, because the samples cannot be compared. They "
    "hold unknown objects, or change when they are read again. If you have duplicates, set `test`."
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
) -> list[MapStyle]:
    """Partition a dataset evenly or by a Dirichlet split, with at least one sample for each guest.

    With `first_S`, duplicates go to the same guest if there are enough distinct samples.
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
    return [_subset(dataset, order[owners == guest].tolist()) for guest in range(num_guests)]


def keeps_duplicates(job: Job | None) -> bool:
    """Return whether a federation keeps duplicates on one side of its splits."""
    return bool(job and job.federation and job.federation.split == "distinct")


def splits_by_content(job: Job | None) -> bool:
    """Return whether a record's side must not depend on any other record."""
    return keeps_duplicates(job) and bool(job and job.privacy and job.privacy.protects_records)


def hold_out(
    dataset: MapStyle, fraction: float, job: Job | None = None, note: Note | None = None
) -> GuestData:
    """Split off a fraction of a dataset. The held-out part is None if it would be empty.

    `note` is told about duplicates. Without a `job`, the samples are split at random.

    >>> [len(part) for part in hold_out(range(10), 0.2)]
    [8, 2]
    """
    if not (num := int(len(dataset) * fraction)):
        return dataset, None
    is_private = splits_by_content(job)
    keys = _keys_of(dataset, job) if job and (note or keeps_duplicates(job)) else None
    order_S = np.random.default_rng(0).permutation(len(dataset))
    first_S = np.arange(len(dataset))
    if job and is_private:
        is_held_S = choose_by_content(_private_keys(keys, len(dataset), job), fraction)
    else:
        if job and keys and keeps_duplicates(job):
            first_S = _duplicates(dataset, keys, job)
        is_held_S = choose_in_order(first_S, order_S.tolist(), num)
    if is_held_S.all():
        raise JobError(
            "There are too few different samples to hold some out and train on the rest. Add "
            "samples, or set `holdout` to 0."
        )
    if note and (text := _describe(keys, is_held_S) if keys else NOT_COMPARED):
        note(text)
    train, test = (
        _subset(dataset, order_S[is_held_S[order_S] == side].tolist()) for side in (0, 1)
    )
    if is_private:
        vars(train)["public_sizes"] = PublicSizes(len(dataset) - num, num)
    return train, test if is_held_S.any() else None


def public_sizes(train: MapStyle) -> PublicSizes | None:
    """Return the sizes to report for training data from `hold_out`, or None for the real ones."""
    sizes: PublicSizes | None = getattr(train, "public_sizes", None)
    return sizes


def find_duplicates(dataset: MapStyle, job: Job) -> NDArray[Any] | None:
    """Return the first duplicate of each sample, or None if the samples cannot be compared."""
    keys = _keys_of(dataset, job)
    return _duplicates(dataset, keys, job) if keys else None


def _keys_of(dataset: MapStyle, job: Job) -> list[Key] | None:
    return sample_keys(dataset, has_labels=not isinstance(job.task, LanguageModelSpec))


def _duplicates(dataset: MapStyle, keys: Sequence[Key], job: Job) -> NDArray[Any]:
    is_table = not (
        isinstance(dataset, ImageFiles)
        or isinstance(job.task, LanguageModelSpec)
        or (isinstance(job.task, TableSpec) and any(c.kind == "text" for c in job.task.inputs))
    )
    return group_duplicates(dataset, keys, is_table)


def _private_keys(keys: Sequence[Key] | None, num_samples: int, job: Job) -> list[bytes]:
    """Return what decides the side of each record. Only the job may choose how that is done."""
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


def _subset(dataset: Any, indices: Sequence[int]) -> MapStyle:
    if type(dataset) is TensorDataset:  # its batches are gathered ten times as fast
        part = copy.copy(dataset)  # with the names of its classes and columns
        part.tensors = tuple(tensor[list(indices)] for tensor in dataset.tensors)
        return part
    return Subset(dataset, indices)


def _classes_of(dataset: MapStyle) -> np.ndarray[Any, Any]:
    try:
        return np.array([int(dataset[index][1]) for index in range(len(dataset))])
    except (TypeError, ValueError, LookupError, RuntimeError):
        raise JobError(
            "`simulation.dirichlet` needs samples of the form (input, class). Remove it, or "
            "split the data yourself with `simulation.data`."
        ) from None
