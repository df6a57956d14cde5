"""What predicting, exporting and serving know of a trained model."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Literal, Protocol

import numpy as np
from numpy.typing import NDArray

Arrays = Mapping[str, NDArray[Any]]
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


@dataclass(frozen=True)
class TensorSpec:
    """The name, datatype and shape of an input or output; −1 is any size, as for the batch.

    >>> TensorSpec("input", "FP32", (-1, 784)).dtype
    dtype('float32')
    """

    name: str
    datatype: str
    shape: tuple[int, ...]
    content: Literal["", "text", "image"] = ""  # of BYTES; an image is the bytes of its file
    batch_axis: int | None = 0  # None for an output that has none
    kind: OutputKind = "tensor"

    @property
    def dtype(self) -> np.dtype[Any]:
        """The numpy type of its values."""
        return DATATYPES[self.datatype]


@dataclass(frozen=True)
class Batching:
    """What was established about a model's batches when it was loaded."""

    obstacle: str = ""  # why requests cannot share a batch; empty if they can
    is_coupled: bool = False  # the model computes across rows, so a batch cannot be divided
    call_s: float = field(default=0.0, compare=False)  # that a small batch took
    was_tried: bool = True  # False if the model could not read made-up samples


_INDEPENDENT = Batching()


class ServedModel(Protocol):
    """A trained model with all that turns raw inputs into answers."""

    @property
    def name(self) -> str:
        """The name under which it is served: that of its run."""

    @property
    def version(self) -> str:
        """The step of its weights."""

    @property
    def inputs(self) -> tuple[TensorSpec, ...]:
        """What people send; a single input is called `input`."""

    @property
    def outputs(self) -> tuple[TensorSpec, ...]:
        """What they get."""

    @property
    def class_names(self) -> tuple[str, ...]:
        """The names of the classes that the first output scores; empty if there are none."""

    def predict(self, inputs: Arrays) -> dict[str, NDArray[Any]]:
        """The outputs for a batch of raw inputs; called by one thread at a time."""


def batching_of(model: ServedModel) -> Batching:
    """What is known about a model's batches. `open_model` establishes it."""
    return getattr(model, "batching", _INDEPENDENT)


def has_steady_cost(model: ServedModel) -> bool:
    """Whether a model says that inputs of one shape take the same time, and wait for nothing."""
    return bool(getattr(model, "has_steady_cost", False))
