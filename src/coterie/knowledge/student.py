"""The interface that knowledge transfer requires of a learner.

Legend of shape suffixes: N parameters, B samples of a batch, S held-out samples, D features, C
classes.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

from torch import Tensor

from coterie.types import Layout


@dataclass(frozen=True, eq=False)
class StudentBatch:
    """A student's training batch, with its features so that auxiliary losses can reuse them."""

    inputs_B: Tensor
    targets_B: Tensor  # indices into the student's `classes`
    features_BD: Tensor  # with a gradient


AuxiliaryLoss = Callable[["Student", StudentBatch], Tensor]  # added to the student's own loss


class Student(Protocol):
    """A learner that can teach and be taught. Each transfer method needs only part of this
    interface.

    Parameter fusion needs `layout`, `vector` and `place`. Prototypes and hints need `features` and
    `examples`, and soft labels need `predictions`. The acceptance test needs `held_out`, and for
    changes of the loss also `attend`, `step`, `snapshot` and `restore`.
    """

    @property
    def name(self) -> str:
        """The student's name in knowledge updates."""

    @property
    def task(self) -> str:
        """The name of its task."""

    @property
    def num_steps(self) -> int:
        """The number of optimizer steps so far."""

    @property
    def num_samples(self) -> int:
        """The number of its training samples, which is the evidence behind its updates."""

    @property
    def layout(self) -> Layout:
        """The layout of its trainable parameters. The shared ones are named `trunk.*`."""

    @property
    def classes(self) -> tuple[str, ...]:
        """The class names in the order of its logits, or (). Teachers match classes by name."""

    def vector(self) -> Tensor:
        """Return a flat copy of the parameters on the CPU."""

    def place(self, vector_N: Tensor) -> None:
        """Set the parameters from a flat vector."""

    def features(self, inputs_B: Tensor) -> Tensor:
        """Compute the features of a batch, with shape (B, D)."""

    def predictions(self, inputs_B: Tensor) -> Tensor:
        """Compute the logits of a batch, with shape (B, C)."""

    def examples(self) -> tuple[Tensor, Tensor]:
        """Return its training inputs and their class indices, which may be empty."""

    def loss(self, inputs_B: Tensor, targets_B: Tensor) -> Tensor:
        """Compute its mean loss on the given samples."""

    def held_out(self) -> Tensor:
        """Return the utility of each held-out sample, where higher is better. It may be empty."""

    def step(self) -> float:
        """Take one optimizer step, including all auxiliary losses, and return the loss."""

    def attend(self, key: str, term: AuxiliaryLoss | None) -> None:
        """Set the auxiliary loss under `key` for later steps, or remove it if `term` is None."""

    def snapshot(self) -> object:
        """Save the parameters, optimizer, random state and auxiliary losses."""

    def restore(self, kept: object) -> None:
        """Restore a snapshot."""
