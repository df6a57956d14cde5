"""The interface of transfer methods, the updates that they create, and the changes they make."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Protocol

from torch import Tensor

from coterie.errors import KnowledgeUpdateError
from coterie.knowledge.knowledge_update import Evidence, KnowledgeUpdate
from coterie.knowledge.student import AuxiliaryLoss, Student


def update_of_rows(
    teacher: Student, method: str, rows: Mapping[str, Tensor], max_bytes: int | None
) -> KnowledgeUpdate:
    """Create an update from as many leading rows as fit into `max_bytes`, including the header."""
    update = create_update(teacher, method, rows, _basis_of(teacher))
    if max_bytes is None or (num_bytes := len(update.to_bytes())) <= max_bytes:
        return update
    header_bytes = num_bytes - sum(array.nbytes for array in rows.values())
    row_bytes = sum(array[:1].nbytes for array in rows.values())
    if header_bytes + row_bytes > max_bytes:
        raise KnowledgeUpdateError(
            f"`max_bytes` is {max_bytes:,}, but an update of {method} needs at least "
            f"{header_bytes + row_bytes:,}. Increase it."
        )
    num = (max_bytes - header_bytes) // row_bytes
    return replace(update, arrays={name: array[:num] for name, array in rows.items()})


def check_rows(update: KnowledgeUpdate, student: Student, like: Mapping[str, Tensor]) -> None:
    """Raise KnowledgeUpdateError unless the rows have the names, shapes and types of `like`."""
    if update.basis != _basis_of(student):
        raise KnowledgeUpdateError(
            f"The {update.currency} from {update.teacher} are for {update.basis}, not "
            f"{_basis_of(student)}. Put unrelated tasks into different groups."
        )
    for name in sorted({*like, *update.arrays}):
        own, received = (
            (tuple(arrays[name].shape[1:]), arrays[name].dtype) if name in arrays else "none"
            for arrays in (like, update.arrays)
        )
        if own != received:
            raise KnowledgeUpdateError(
                f"The {update.currency} from {update.teacher} do not fit {student.name}: {name} is "
                f"{received} instead of {own}."
            )
    if len({len(array) for array in update.arrays.values()}) > 1:
        raise KnowledgeUpdateError(f"The arrays from {update.teacher} have different lengths.")


def _basis_of(student: Student) -> str:
    """Return a reinforcement learning student's description of its spaces."""
    return getattr(student, "basis", "")


@dataclass(frozen=True)
class ParameterChange:
    """New parameters, which take effect at once.

    Args:
        vector_N: All trainable parameters of the student as a flat vector.
    """

    vector_N: Tensor
    shows_after = 0  # steps until the effect can be measured

    def apply(self, student: Student) -> None:
        """Set the parameters of `student`."""
        student.place(self.vector_N)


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

    def apply(self, student: Student) -> None:
        """Add the loss to the steps of `student`."""
        student.attend(self.key, self.term)


@dataclass(frozen=True)
class ExperienceChange:
    """Experience from other students, which takes effect during training."""

    absorb: Callable[[], None]
    shows_after: int = 5  # steps

    def apply(self, student: Student) -> None:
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

    def check(self, update: KnowledgeUpdate, student: Student) -> None:
        """Raise KnowledgeUpdateError for an update that the student cannot use."""

    def integrate(
        self, updates: Sequence[KnowledgeUpdate], weights: Sequence[float], student: Student
    ) -> Change:
        """Compute the change that updates would make to the student.

        Args:
            updates: Updates that have passed `check`.
            weights: Each update's evidence times the trust in its teacher, which is never negative.
            student: The student.

        Returns:
            The change, which has not been applied yet.
        """


def create_update(
    teacher: Student,
    method: str,
    arrays: Mapping[str, Tensor],
    basis: str = "",
    classes: tuple[str, ...] = (),
) -> KnowledgeUpdate:
    """Create an update whose evidence is the teacher's samples and its mean held-out utility."""
    utility_S = teacher.held_out()
    utility = float(utility_S.mean()) if utility_S.numel() else None
    evidence = Evidence(float(teacher.num_samples), utility)
    return KnowledgeUpdate(
        teacher.name, teacher.task, method, teacher.num_steps, arrays, evidence, basis, classes
    )
