"""Splitting of a dataset among simulated guests, and into training and held-out data."""

from __future__ import annotations

import copy
from collections.abc import Sequence
from typing import Any

import numpy as np
from torch.utils.data import Subset, TensorDataset

from coterie.errors import JobError
from coterie.tasks.datasets.samples import MapStyle

GuestData = tuple[MapStyle, MapStyle | None]  # training data and held-out data


def split_among(
    dataset: MapStyle, num_guests: int, dirichlet: float | None, seed: int
) -> list[MapStyle]:
    """Partition a dataset evenly or by a Dirichlet split, with at least one sample for each guest.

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
    order = generator.permutation(len(dataset))
    owners = np.arange(len(dataset)) % num_guests
    if dirichlet is not None:
        classes = _classes_of(dataset)[order[num_guests:]]
        for each in np.unique(classes):
            shares = generator.dirichlet([dirichlet] * num_guests)
            places = num_guests + np.flatnonzero(classes == each)
            owners[places] = generator.choice(num_guests, len(places), p=shares)
    return [_subset(dataset, order[owners == guest].tolist()) for guest in range(num_guests)]


def hold_out(dataset: MapStyle, fraction: float) -> GuestData:
    """Split off a fixed fraction of a dataset. The held-out part is None if it would be empty.

    >>> [len(part) for part in hold_out(range(10), 0.2)]
    [8, 2]
    """
    if not (num := int(len(dataset) * fraction)):
        return dataset, None
    order = np.random.default_rng(0).permutation(len(dataset)).tolist()
    return _subset(dataset, order[num:]), _subset(dataset, order[:num])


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
