"""Policy distillation: a teacher sends what it does in states that it meets, and students copy it.

Legend of shape suffixes: K observations.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol, runtime_checkable

import torch
from torch import Tensor

from coterie.errors import KnowledgeUpdateError
from coterie.knowledge.knowledge_update import KnowledgeUpdate
from coterie.knowledge.rows import check_rows, update_of_rows
from coterie.knowledge.student import Student
from coterie.knowledge.transfer_method import ParameterChange


@runtime_checkable
class PolicyStudent(Protocol):
    """A student that acts by a network; its held-out utility is the return of test episodes."""

    def demonstrations(self) -> Mapping[str, Tensor]:
        """Observations of its test episodes in any order, and what it does there; K rows each."""

    def imitate(self, demonstrations: Mapping[str, Tensor]) -> Tensor:
        """The parameters that it would have after learning these; it stays as it is."""


@dataclass(frozen=True)
class PolicyDistillation:
    """A student imitates those teachers whose returns are higher than its own.

    Rusu et al. 2016, Policy Distillation. Networks and algorithms may differ; observations and
    actions must mean the same.

    >>> PolicyDistillation().name
    'policies'
    """

    max_bytes: int | None = None
    lasts_steps: int = 0
    name: str = "policies"

    def teach(self, teacher: Student) -> KnowledgeUpdate:
        """What the teacher does, and its return."""
        rows = _with_policy(teacher).demonstrations()
        return update_of_rows(teacher, self.name, rows, self.max_bytes)

    def check(self, lesson: KnowledgeUpdate, pupil: Student) -> None:
        """Reject other observations or actions, and teachers that do no better."""
        check_rows(lesson, pupil, _with_policy(pupil).demonstrations())
        if not _lead(lesson, pupil) > 0:
            raise KnowledgeUpdateError("its teacher's return is no higher than the student's")

    def integrate(
        self, lessons: Sequence[KnowledgeUpdate], weights: Sequence[float], pupil: Student
    ) -> ParameterChange:
        """Imitate all; the further a teacher is ahead, the more of its rows count."""
        shares = [w * _lead(lesson, pupil) for lesson, w in zip(lessons, weights, strict=True)]
        if not max(shares) > 0:
            raise KnowledgeUpdateError("expected a teacher with a weight above 0, found none")
        parts = [
            {k: v[: math.ceil(len(v) * share / max(shares))] for k, v in lesson.arrays.items()}
            for lesson, share in zip(lessons, shares, strict=True)
        ]
        rows = {name: torch.cat([part[name] for part in parts]) for name in parts[0]}
        return ParameterChange(_with_policy(pupil).imitate(rows))


def _lead(update: KnowledgeUpdate, student: Student) -> float:
    stated = update.evidence.utility
    return 0.0 if stated is None else stated - float(student.held_out().mean())


def _with_policy(student: Student) -> PolicyStudent:
    if isinstance(student, PolicyStudent):
        return student
    raise KnowledgeUpdateError(
        f"expected {student.name} to act by one network without memory, found another kind of "
        "learner; use another transfer method"
    )
