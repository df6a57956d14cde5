"""The interface of transfer methods, and the changes that they make to a student."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Protocol

from torch import Tensor

from coterie.knowledge.knowledge_update import Evidence, KnowledgeUpdate
from coterie.knowledge.student import AuxiliaryLoss, Student


@dataclass(frozen=True)
class ParameterChange:
    """New parameters, which take effect at once.

    Args:
        vector_N: All trainable parameters of the student as a flat vector.
    """

    vector_N: Tensor
    shows_after = 0  # steps until the effect can be measured

    def apply(self, pupil: Student) -> None:
        """Set the parameters of the student `pupil`."""
        pupil.place(self.vector_N)


@dataclass(frozen=True)
class LossChange:
    """An auxiliary loss, which takes effect during training.

    Args:
        key: The name under which the student keeps the loss. It replaces any loss with that name.
        term: A function of the student and its batch that returns the loss.
        shows_after: The number of trial steps in the acceptance test. Fewer are less conclusive.
    """

    key: str
    term: AuxiliaryLoss
    shows_after: int = 5

    def apply(self, pupil: Student) -> None:
        """Add the loss to the steps of the student `pupil`."""
        pupil.attend(self.key, self.term)


@dataclass(frozen=True)
class ExperienceChange:
    """Experience from other students, which takes effect during training."""

    absorb: Callable[[], None]
    shows_after: int = 5  # steps

    def apply(self, pupil: Student) -> None:
        """Let the student absorb the experience."""
        self.absorb()


Change = ParameterChange | LossChange | ExperienceChange


class TransferMethod(Protocol):
    """A way to transfer knowledge. Its methods must not change the student.

    All methods may raise KnowledgeUpdateError.
    """

    @property
    def name(self) -> str:
        """The method's name in knowledge updates."""

    @property
    def lasts_steps(self) -> int:
        """The number of the student's steps for which an update stays active. 0 applies it once."""

    def teach(self, teacher: Student) -> KnowledgeUpdate:
        """Create an update from the teacher's current knowledge."""

    def check(self, lesson: KnowledgeUpdate, pupil: Student) -> None:
        """Raise KnowledgeUpdateError for an update that the student cannot use."""

    def integrate(
        self, lessons: Sequence[KnowledgeUpdate], weights: Sequence[float], pupil: Student
    ) -> Change:
        """Compute the change that updates would make to the student.

        Args:
            lessons: Updates that have passed `check`.
            weights: Each update's evidence times the trust in its teacher, which is never negative.
            pupil: The student.

        Returns:
            The change, which has not been applied yet.
        """


def measure_evidence(teacher: Student) -> Evidence:
    """Return the teacher's number of samples and its mean held-out utility."""
    utility_S = teacher.held_out()
    utility = float(utility_S.mean()) if utility_S.numel() else None
    return Evidence(float(teacher.num_samples), utility)
