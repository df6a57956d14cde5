"""Describes a model's tensors, and converts saved values to them where that is unambiguous."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

from coterie.errors import JobError

# How a model returns an output. A "number" is a Python number or a NumPy array.
OutputKind = Literal["tensor", "nested", "number"]

# Datatypes of the Open Inference Protocol; texts are BYTES.
DATATYPES = {
    "BOOL": np.dtype(np.bool_),
    "UINT8": np.dtype(np.uint8),
    "UINT16": np.dtype(np.uint16),
    "UINT32": np.dtype(np.uint32),
    "UINT64": np.dtype(np.uint64),
    "INT8": np.dtype(np.int8),
    "INT16": np.dtype(np.int16),
    "INT32": np.dtype(np.int32),
    "INT64": np.dtype(np.int64),
    "FP16": np.dtype(np.float16),
    "FP32": np.dtype(np.float32),
    "FP64": np.dtype(np.float64),
    "BYTES": np.dtype(np.object_),
}

Shape = tuple[int, ...]


@dataclass(frozen=True)
class TensorSpec:
    """The name, datatype and shape of an input or output. A size of -1 means any size.

    >>> TensorSpec("input", "FP32", (-1, 784)).dtype
    dtype('float32')
    """

    name: str
    datatype: str
    shape: tuple[int, ...]
    # What BYTES hold. Images and audio are encoded files. A record is the cells of a table's row.
    content: Literal["", "text", "image", "audio", "record"] = ""
    batch_axis: int | None = 0  # None if an output has no batch axis
    kind: OutputKind = "tensor"

    @property
    def dtype(self) -> np.dtype[Any]:
        """The NumPy dtype of its values."""
        return DATATYPES[self.datatype]


def fit_array(values: Any, spec: TensorSpec, num_samples: int | None = None) -> NDArray[Any]:
    """Return the values as a batch of the input's datatype and shape, or raise JobError.

    Flat samples and missing dimensions of 1 are accepted. Unless `num_samples` says how many
    samples the values hold, they may also be a single sample without a batch dimension.

    >>> fit_array([[1, 2, 3, 4]], TensorSpec("input", "FP32", (-1, 1, 2, 2))).shape
    (1, 1, 2, 2)
    """
    if (values.size if isinstance(values, np.ndarray) else values) in (0, [], ()):
        raise JobError("The file has no samples. Check its content.")
    if spec.datatype == "BYTES":
        return _fit_objects(values, spec, num_samples)
    try:
        found = np.asarray(values)
    except ValueError:  # lists of unequal length
        found = np.empty(0, object)
    if found.dtype.kind not in "biuf":
        is_text = found.dtype.kind in "US"
        other = "texts" if is_text else "other values, or lists of unequal length"
        raise JobError(
            f"The model needs numbers for {spec.name}, but the file has {other}. Give samples of "
            f"shape {_text(spec.shape[1:])}."
        )
    shaped = _fit_shape(found, spec)
    if num_samples not in (None, len(shaped)):
        raise JobError(
            f"The model needs samples of shape {_text(spec.shape[1:])} for {spec.name}, but each "
            f"row of the file has the shape {_text(found.shape[1:])}. Put one sample in each row."
        )

    def locate(index: Shape) -> str:
        return f"sample {index[0] + 1} of {spec.name}" + (
            f", at {[*index[1:]]}" if index[1:] else ""
        )

    return convert_numbers(shaped, spec.dtype, locate)


def convert_numbers(
    values: NDArray[Any], dtype: np.dtype[Any], locate: Callable[[Shape], str]
) -> NDArray[Any]:
    """Convert values to a dtype. Raise JobError, naming its place, for one that does not fit."""
    with np.errstate(invalid="ignore", over="ignore"):
        converted = values.astype(dtype, copy=False)
    is_wrong = ~np.isfinite(converted) if dtype.kind == "f" else converted != values
    if is_wrong.any():
        index = tuple(int(n) for n in np.unravel_index(is_wrong.argmax(), is_wrong.shape))
        kind = "finite" if dtype.kind == "f" else "whole"
        raise JobError(
            f"The model needs {kind} numbers in the range of {dtype}, but the file has "
            f"{values[index]} in {locate(index)}. Correct the value, or remove the sample."
        )
    return converted


def as_objects(values: Iterable[Any]) -> NDArray[Any]:
    """Return a one-dimensional object array of texts, bytes or arrays of any lengths."""
    items = list(values)
    found = np.empty(len(items), dtype=object)
    for place, item in enumerate(items):
        found[place] = item
    return found


def _fit_objects(values: Any, spec: TensorSpec, num_samples: int | None) -> NDArray[Any]:
    is_pixels = isinstance(values, np.ndarray) and values.dtype == np.uint8
    if spec.content == "image" and is_pixels:
        has_channels = values.ndim == 3 and values.shape[2] in (1, 3, 4)
        images = [values] if values.ndim == 2 or has_channels else values
        return as_objects(each[..., 0] if each.shape[2:] == (1,) else each for each in images)
    found = np.atleast_1d(np.asarray(values, object))
    if not all(isinstance(item, str | bytes | Path) for item in found.flat):
        wanted = "pixels from 0 to 255 (uint8)" if spec.content == "image" else "texts"
        raise JobError(f"The model needs {wanted} for {spec.name}. Convert the file's values.")
    if len(spec.shape) > 1:
        if _fits(found.shape[1:], spec.shape[1:]):
            return found
        if num_samples is None and _fits(found.shape, spec.shape[1:]):
            return found[None]
        raise JobError(
            f"The model reads {math.prod(spec.shape[1:])} texts per sample, but each sample has "
            f"{found.size // len(found)}. Put each text of a sample in its own column."
        )
    if found.size != len(found):
        raise JobError(
            f"The model reads one text per sample, but each sample has {found[0].size}. Join them "
            "into one text, or name a single column."
        )
    return as_objects(found.flat)


def _fit_shape(found: NDArray[Any], spec: TensorSpec) -> NDArray[Any]:
    wanted = spec.shape[1:]
    if _fits(found.shape[1:], wanted) and found.ndim:
        return found
    if _fits(found.shape, wanted):
        return found[None]
    size = math.prod(wanted)
    if size > 0 and -1 not in wanted:
        if found.ndim and _is_same(found.shape[1:], wanted, size):
            return found.reshape(-1, *wanted)
        if _is_same(found.shape, wanted, size):
            return found.reshape(1, *wanted)
    elif wanted[:1] == (1,) and _fits(found.shape[1:], wanted[1:]):  # grey images without channel
        return found[:, None]
    raise JobError(
        f"The model needs samples of shape {_text(wanted)} for {spec.name}, but the data have the "
        f"shape {_text(found.shape)}. Give them the shape {_text((-1, *wanted))}."
    )


def _fits(shape: Sequence[int], wanted: Sequence[int]) -> bool:
    return len(shape) == len(wanted) and all(
        w in (-1, s) for s, w in zip(shape, wanted, strict=True)
    )


def _is_same(shape: Shape, wanted: Shape, size: int) -> bool:
    """Check whether a sample is flat or differs only in dimensions of size 1."""
    return shape == (size,) or [n for n in shape if n != 1] == [n for n in wanted if n != 1]


def _text(shape: Shape) -> str:
    return f"[{', '.join('N' if n == -1 else str(n) for n in shape)}]"
