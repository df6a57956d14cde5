"""Knowledge updates whose arrays are the columns of one table, with the most useful rows first."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from torch import Tensor

from coterie.errors import KnowledgeUpdateError
from coterie.knowledge.knowledge_update import KnowledgeUpdate
from coterie.knowledge.student import Student
from coterie.knowledge.transfer_method import measure_evidence


def update_of_rows(
    teacher: Student, method: str, rows: Mapping[str, Tensor], max_bytes: int | None
) -> KnowledgeUpdate:
    """Create an update from as many leading rows as fit into `max_bytes`, including the header."""
    source = (teacher.name, teacher.task, method, teacher.num_steps)
    update = KnowledgeUpdate(*source, rows, measure_evidence(teacher), _basis_of(teacher))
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
