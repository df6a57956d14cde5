"""Visit-weighted fusion of tables of values.

Legend of shape suffixes: E entries of a table, K those of an update, M tables.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol, runtime_checkable

import torch
from torch import Tensor

from coterie.errors import KnowledgeUpdateError
from coterie.knowledge.knowledge_update import KnowledgeUpdate
from coterie.knowledge.rows import check_rows, update_of_rows
from coterie.knowledge.student import Student
from coterie.knowledge.transfer_method import ExperienceChange

ENTRIES, VALUES, VISITS = "entries", "values", "visits"
TIE_WEIGHT = 1e-3  # in visits, of a value that has no more of them than the others


@runtime_checkable
class TableStudent(Protocol):
    """A student whose parameters are a table of values."""

    def visits(self) -> Tensor:
        """The number of steps behind each value, (E,)."""

    def surprises(self) -> Tensor:
        """How wrong each value was about its own recent steps, (E,)."""

    def place_visits(self, visits_E: Tensor) -> None:
        """Set the numbers of steps."""


@dataclass(frozen=True)
class TableFusion:
    """Each value becomes a mean of the student's and its teachers', weighted by their visits.

    Under `max_bytes`, the values go first that were most wrong lately.

    >>> TableFusion(max_bytes=4096).name
    'tables'
    """

    max_bytes: int | None = None
    lasts_steps: int = 0
    name: str = "tables"

    def teach(self, teacher: Student) -> KnowledgeUpdate:
        """The values that have been visited."""
        table = _with_table(teacher)
        visits_E, order_E = table.visits(), table.surprises().argsort(descending=True, stable=True)
        known_K = order_E[visits_E[order_E] > 0]
        rows = {ENTRIES: known_K, VALUES: teacher.vector()[known_K], VISITS: visits_E[known_K]}
        return update_of_rows(teacher, self.name, rows, self.max_bytes)

    def check(self, lesson: KnowledgeUpdate, pupil: Student) -> None:
        """Reject parts of another table."""
        visits_E = _with_table(pupil).visits()
        check_rows(lesson, pupil, {ENTRIES: visits_E, VALUES: pupil.vector(), VISITS: visits_E})
        entries_K, visits_K = lesson.arrays[ENTRIES], lesson.arrays[VISITS]
        if ((entries_K < 0) | (entries_K >= len(visits_E)) | (visits_K < 1)).any():
            raise KnowledgeUpdateError(
                f"expected visited entries of a table of {len(visits_E):,}, found others from "
                f"{lesson.teacher}"
            )

    def integrate(
        self, lessons: Sequence[KnowledgeUpdate], weights: Sequence[float], pupil: Student
    ) -> ExperienceChange:
        """The fused table; a teacher's visit counts at most as much as one of the student's."""
        table, own_E = _with_table(pupil), pupil.vector()
        values_ME, visits_ME = torch.zeros(2, 1 + len(lessons), len(own_E), dtype=torch.float64)
        values_ME[0], visits_ME[0] = own_E, table.visits()
        for row, lesson in enumerate(lessons, 1):
            values_ME[row, lesson.arrays[ENTRIES]] = lesson.arrays[VALUES].double()
            visits_ME[row, lesson.arrays[ENTRIES]] = lesson.arrays[VISITS].double()
        trust_M = torch.tensor([1.0, *(min(1.0, w / max(1, pupil.num_samples)) for w in weights)])
        values_E, visits_E = fuse_by_visits(values_ME, visits_ME, trust_M)

        def place() -> None:
            pupil.place(values_E.to(own_E))
            table.place_visits(visits_E.round().long())

        return ExperienceChange(place, shows_after=0)


def fuse_by_visits(values_ME: Tensor, visits_ME: Tensor, trust_M: Tensor) -> tuple[Tensor, Tensor]:
    """Means of values and of visits, weighted by the visits beyond those of the first table.

    Earlier fusions have made visits common to all, so only further ones are news. An update that
    is late, lost or read twice therefore does no harm.

    >>> values_ME = torch.tensor([[0.0, 7.0], [4.0, 1.0], [8.0, 1.0]])
    >>> visits_ME = torch.tensor([[5.0, 9.0], [6.0, 2.0], [8.0, 0.0]])
    >>> fuse_by_visits(values_ME, visits_ME, torch.ones(3))[0].round(decimals=1)
    tensor([7., 7.])
    """
    weights_ME = (visits_ME - visits_ME[0]).clamp(min=0) * trust_M[:, None]
    weights_ME[0] = TIE_WEIGHT
    weights_ME /= weights_ME.sum(0)
    return (weights_ME * values_ME).sum(0), (weights_ME * visits_ME).sum(0)


def _with_table(student: Student) -> TableStudent:
    if isinstance(student, TableStudent):
        return student
    raise KnowledgeUpdateError(
        f"expected {student.name} to keep a table, found none; use q-learning or sarsa, or another "
        "transfer method"
    )
