"""Visit-weighted fusion of Q-tables.

Legend of shape suffixes: E entries of a table, K entries of an update, M tables.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol, runtime_checkable

import torch
from torch import Tensor

from coterie.errors import KnowledgeUpdateError
from coterie.knowledge.knowledge_update import KnowledgeUpdate
from coterie.knowledge.student import Student
from coterie.knowledge.transfer_method import ExperienceChange, check_rows, update_of_rows

ENTRIES = "entries"
VALUES = "values"
VISITS = "visits"
TIE_WEIGHT = 1e-3  # the weight of the student's own value, in visits


@runtime_checkable
class TableStudent(Protocol):
    """A student whose parameters are a Q-table."""

    def visits(self) -> Tensor:
        """Return the number of visits of each entry."""

    def surprises(self) -> Tensor:
        """Return the size of each entry's recent TD errors."""

    def place_visits(self, visits_E: Tensor) -> None:
        """Set the number of visits of each entry."""


@dataclass(frozen=True)
class TableFusion:
    """Averages the Q-tables of a student and its teachers, weighting each entry by its visits.

    Args:
        max_bytes: The maximum size of an update. Entries with the largest recent TD errors are sent
            first.
        lasts_steps: The number of steps for which an update stays active. 0 applies it once.
        name: The name of the method in updates and events.

    >>> TableFusion(max_bytes=4096).name
    'tables'
    """

    max_bytes: int | None = None
    lasts_steps: int = 0
    name: str = "tables"

    def teach(self, teacher: Student) -> KnowledgeUpdate:
        """Create an update with the entries that the teacher has visited."""
        table = _with_table(teacher)
        visits_E = table.visits()
        order_E = table.surprises().argsort(descending=True, stable=True)
        known_K = order_E[visits_E[order_E] > 0]
        rows = {ENTRIES: known_K, VALUES: teacher.vector()[known_K], VISITS: visits_E[known_K]}
        return update_of_rows(teacher, self.name, rows, self.max_bytes)

    def check(self, update: KnowledgeUpdate, student: Student) -> None:
        """Reject entries that do not belong to the student's table."""
        visits_E = _with_table(student).visits()
        check_rows(update, student, {ENTRIES: visits_E, VALUES: student.vector(), VISITS: visits_E})
        entries_K = update.arrays[ENTRIES]
        visits_K = update.arrays[VISITS]
        if ((entries_K < 0) | (entries_K >= len(visits_E)) | (visits_K < 1)).any():
            raise KnowledgeUpdateError(
                f"The update from {update.teacher} has entries that are unvisited or outside the "
                f"table of {len(visits_E):,}."
            )

    def integrate(
        self, updates: Sequence[KnowledgeUpdate], weights: Sequence[float], student: Student
    ) -> ExperienceChange:
        """Return the fused table as a change. A teacher's visit never outweighs the student's."""
        table = _with_table(student)
        own_E = student.vector()
        values_ME, visits_ME = torch.zeros(2, 1 + len(updates), len(own_E), dtype=torch.float64)
        values_ME[0], visits_ME[0] = own_E, table.visits()
        for row, update in enumerate(updates, 1):
            values_ME[row, update.arrays[ENTRIES]] = update.arrays[VALUES].double()
            visits_ME[row, update.arrays[ENTRIES]] = update.arrays[VISITS].double()
        trust_M = torch.tensor([1.0, *(min(1.0, w / max(1, student.num_samples)) for w in weights)])
        values_E, visits_E = fuse_by_visits(values_ME, visits_ME, trust_M)

        def place() -> None:
            student.place(values_E.to(own_E))
            table.place_visits(visits_E.round().long())

        return ExperienceChange(place, shows_after=0)


def fuse_by_visits(values_ME: Tensor, visits_ME: Tensor, trust_M: Tensor) -> tuple[Tensor, Tensor]:
    """Average values and visits, weighted by the visits in excess of the first table's.

    Earlier fusions have already shared the other visits, so only the excess is new. An update that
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
        f"{student.name} has no Q-table. Use q-learning or sarsa, or another transfer method."
    )
