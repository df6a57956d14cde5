"""Splits and joins a model's outputs along the batch axis of each."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from coterie.data.samples.arrays import TensorSpec
from coterie.errors import JobError
from coterie.serving.models.model import Arrays, Batching, ServedModel, batching_of

Outputs = dict[str, NDArray[Any]]

_LOGGER = logging.getLogger("coterie.serving")


def batch_axes(model: ServedModel) -> dict[str, int | None]:
    """Return the batch axis of each output, or None for an output that has none."""
    return {spec.name: spec.batch_axis for spec in getattr(model, "outputs", ())}


def fit_outputs(outputs: Outputs, specs: Sequence[TensorSpec], num_rows: int) -> Outputs:
    """Restore axes that `squeeze()` removed, and raise `JobError` for unexpected outputs.

    >>> fit_outputs({"y": np.array(0.5)}, [TensorSpec("y", "FP64", (-1,))], 1)
    {'y': array([0.5])}
    """
    if outputs.keys() != {spec.name for spec in specs}:
        raise JobError(
            f"The model returned the outputs {', '.join(outputs):.200} instead of "
            f"{', '.join(spec.name for spec in specs):.200}. If it returns a list with an entry "
            "for each sample, send one sample at a time."
        )
    for spec in specs:
        array = outputs[spec.name]
        if array.ndim >= len(spec.shape) or spec.batch_axis is None:
            continue
        shape = [num_rows if axis == spec.batch_axis else n for axis, n in enumerate(spec.shape)]
        if shape.count(-1) <= 1:
            outputs[spec.name] = array.reshape(shape)
        elif num_rows == 1 and array.ndim == len(shape) - 1:
            outputs[spec.name] = np.expand_dims(array, spec.batch_axis)
    return outputs


def join_outputs(parts: Sequence[Arrays], axes: Mapping[str, int | None]) -> Outputs:
    """Concatenate the outputs of a batch that was predicted in parts."""
    if len(parts) == 1:
        return dict(parts[0])
    return {
        name: np.concatenate([part[name] for part in parts], axes.get(name) or 0)
        for name in parts[0]
    }


def split_outputs(
    outputs: Arrays, axes: Mapping[str, int | None], sizes: Sequence[int]
) -> list[Outputs]:
    """Split outputs into parts of `sizes` rows, or raise `ValueError` if they do not match.

    >>> state = np.arange(6).reshape(2, 3)
    >>> [part["state"].tolist() for part in split_outputs({"state": state}, {"state": 1}, [1, 2])]
    [[[0], [3]], [[1, 2], [4, 5]]]
    """
    parts: list[Outputs] = [{} for _ in sizes]
    for name, array in outputs.items():
        axis = axes.get(name, 0)
        if axis is None or array.shape[axis : axis + 1] != (sum(sizes),):
            raise ValueError(f"the output {name!r} does not have a row for each sample")
        start = 0
        before = (slice(None),) * axis
        for part, size in zip(parts, sizes, strict=True):
            stop = start + size
            part[name] = array[(*before, slice(start, stop))] if axis else array[start:stop]
            start = stop
    return parts


def rows_first(array: NDArray[Any], axis: int | None, num_rows: int) -> NDArray[Any] | None:
    """Move an output's batch axis first, or return None if it has no row for each sample.

    >>> rows_first(np.zeros((2, 5, 4)), 1, 5).shape, rows_first(np.zeros(2), None, 1).shape
    ((5, 2, 4), (1, 2))
    """
    if axis is not None and array.shape[axis : axis + 1] == (num_rows,):
        return np.moveaxis(array, axis, 0) if axis else array
    return array[np.newaxis] if num_rows == 1 else None


def predict_in_batches(
    model: ServedModel, inputs: Arrays, max_rows: int
) -> Iterator[tuple[int, Outputs]]:
    """Yield the start index and the outputs of each batch, with one entry per sample.

    No result depends on where a batch ends. A model that couples its rows gets all of them at once,
    and any other model that cannot share batches gets one row at a time.
    """
    num_samples = len(next(iter(inputs.values())))
    batching = batching_of(model)
    if batching.obstacle and num_samples > 1:
        max_rows = num_samples if batching.is_coupled else 1
        _LOGGER.warning("%s", batching_warning(batching))
    for start in range(0, num_samples, max_rows):
        yield (
            start,
            predict_rows(model, {n: a[start : start + max_rows] for n, a in inputs.items()}),
        )


def batching_warning(batching: Batching) -> str:
    """Say why a model's samples cannot be batched freely, or return ""."""
    how = "All samples run as one batch" if batching.is_coupled else "Each sample runs alone"
    return batching.obstacle and f"{how}, because {batching.obstacle}."


def predict_rows(model: ServedModel, inputs: Arrays) -> Outputs:
    """Predict one batch, and give each output one entry per sample."""
    num_rows, axes = len(next(iter(inputs.values()))), batch_axes(model)
    outputs = model.predict(inputs)
    for name, array in outputs.items():
        rows = rows_first(array, axes.get(name, 0), num_rows)
        if rows is None and axes.get(name, 0) is not None:
            raise JobError(
                f"The output {name!r} has the shape {list(array.shape)} for {num_rows} "
                "samples, so it cannot be divided among them. Predict one sample at a time."
            )
        outputs[name] = np.stack([array] * num_rows) if rows is None else rows
    return outputs
