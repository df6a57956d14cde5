"""Policy distillation, in which students imitate a teacher in the states that it visits."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol, runtime_checkable

import torch
from torch import Tensor

from coterie.errors import KnowledgeUpdateError
from coterie.knowledge.knowledge_update import KnowledgeUpdate
from coterie.knowledge.student import Student
from coterie.knowledge.transfer_method import ParameterChange, check_rows, update_of_rows


@runtime_checkable
class PolicyStudent(Protocol):
    """A student with a policy network, whose held-out utility is the return of test episodes."""

    def demonstrations(self) -> Mapping[str, Tensor]:
        """Return observations from its test episodes, in any order, with what it does for each."""

    def imitate(self, demonstrations: Mapping[str, Tensor]) -> Tensor:
        """Return the parameters after training on demonstrations, without changing the student."""


@dataclass(frozen=True)
class PolicyDistillation:
    """Makes a student imitate the teachers whose returns exceed its own (Rusu et al. 2016).

    Networks and algorithms may differ, but observations and actions must have the same meaning.

    Args:
        max_bytes: The maximum size of an update.
        lasts_steps: The number of steps for which an update stays active. 0 applies it once.
        name: The name of the method in updates and events.

    >>> PolicyDistillation().name
    'policies'
    """

    max_bytes: int | None = None
    lasts_steps: int = 0
    name: str = "policies"

    def teach(self, teacher: Student) -> KnowledgeUpdate:
        """Create an update with the teacher's demonstrations and its return."""
        rows = _with_policy(teacher).demonstrations()
        return update_of_rows(teacher, self.name, rows, self.max_bytes)

    def check(self, update: KnowledgeUpdate, student: Student) -> None:
        """Reject updates with other spaces, and teachers that do no better than the student."""
        check_rows(update, student, _with_policy(student).demonstrations())
        if not _lead(update, student) > 0:
            raise KnowledgeUpdateError("its teacher's return is no higher than the student's")

    def integrate(
        self, updates: Sequence[KnowledgeUpdate], weights: Sequence[float], student: Student
    ) -> ParameterChange:
        """Imitate all teachers, using more rows from those that are further ahead."""
        shares = [w * _lead(update, student) for update, w in zip(updates, weights, strict=True)]
        if not max(shares) > 0:
            raise KnowledgeUpdateError("No teacher has a weight above 0.")
        parts = [
            {k: v[: math.ceil(len(v) * share / max(shares))] for k, v in update.arrays.items()}
            for update, share in zip(updates, shares, strict=True)
        ]
        rows = {name: torch.cat([part[name] for part in parts]) for name in parts[0]}
        return ParameterChange(_with_policy(student).imitate(rows))


def _lead(update: KnowledgeUpdate, student: Student) -> float:
    stated = update.evidence.utility
    return 0.0 if stated is None else stated - float(student.held_out().mean())


def _with_policy(student: Student) -> PolicyStudent:
    if isinstance(student, PolicyStudent):
        return student
    raise KnowledgeUpdateError(
        f"{student.name} cannot share policies, because that needs a single non-recurrent policy "
        "network. Use another transfer method."
    )
