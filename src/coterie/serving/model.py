"""What predicting, exporting and serving know of a trained model."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Protocol

from numpy.typing import NDArray

from coterie.data.arrays import TensorSpec

Arrays = Mapping[str, NDArray[Any]]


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
