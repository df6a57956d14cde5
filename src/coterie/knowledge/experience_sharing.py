"""Experience sharing, in which teachers send samples or transitions for students to train on.

Legend of shape suffixes: B samples of a batch, K samples of an update, T transitions.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Protocol, runtime_checkable

import torch
from torch import Tensor

from coterie.errors import KnowledgeUpdateError
from coterie.knowledge.knowledge_update import KnowledgeUpdate
from coterie.knowledge.student import Student, StudentBatch
from coterie.knowledge.transfer_method import (
    ExperienceChange,
    LossChange,
    check_rows,
    create_update,
    update_of_rows,
)

INPUTS = "inputs"
TARGETS = "targets"
PRIORITY = "priority"
# The number of steps that a row stands for, stored in one byte.
REPEATS = "num_repeats"
MAX_REPEATS = 255


@dataclass(frozen=True)
class SampleSharing:
    """Replays a few of the teachers' samples in each of the student's steps.

    Use it only if the agents may see each other's data. Each update is a new random selection that
    is as class-balanced as possible.

    Args:
        num_samples: The number of samples in an update.
        weight: The weight of the loss on the shared samples.
        batch: The number of shared samples in each step.
        lasts_steps: The number of the student's steps for which an update stays active.
        rehearsal_steps: The number of trial steps in the acceptance test.
        name: The name of the method in updates and events.

    >>> SampleSharing(num_samples=20).name
    'samples'
    """

    num_samples: int = 64
    weight: float = 1.0
    batch: int = 16
    lasts_steps: int = 200
    rehearsal_steps: int = 5
    name: str = "samples"

    def teach(self, teacher: Student) -> KnowledgeUpdate:
        """Create an update with some of the teacher's samples."""
        inputs_B, targets_B = teacher.examples()
        if not len(targets_B):
            raise KnowledgeUpdateError(f"{teacher.name} has no samples to share.")
        chosen_K = draw_balanced(targets_B, self.num_samples, teacher.num_steps)
        arrays = {INPUTS: inputs_B[chosen_K], TARGETS: targets_B[chosen_K].long()}
        return create_update(teacher, self.name, arrays, classes=teacher.classes)

    def check(self, update: KnowledgeUpdate, student: Student) -> None:
        """Reject samples that have another shape or none of the student's classes."""
        inputs = update.arrays.get(INPUTS)
        targets = update.arrays.get(TARGETS)
        if inputs is None or targets is None or targets.dim() != 1 or len(inputs) != len(targets):
            raise KnowledgeUpdateError(
                f"The update from {update.teacher} needs equally many {INPUTS} and {TARGETS}, but "
                f"has the arrays {', '.join(update.arrays)}."
            )
        own_inputs = student.examples()[0]
        if inputs.shape[1:] != own_inputs.shape[1:] or inputs.dtype != own_inputs.dtype:
            raise KnowledgeUpdateError(
                f"The samples from {update.teacher} are {tuple(inputs.shape[1:])} {inputs.dtype}, "
                f"but the student's are {tuple(own_inputs.shape[1:])} {own_inputs.dtype}."
            )
        if not len(targets) or not 0 <= int(targets.min()) <= int(targets.max()) < len(
            update.classes
        ):
            raise KnowledgeUpdateError(
                f"The update from {update.teacher} has no targets, or targets outside its "
                f"{len(update.classes)} classes."
            )
        if not len(_select_known_classes(update, student)[1]):
            raise KnowledgeUpdateError(
                f"{update.teacher} sent no samples of any class that {student.name} has. Give "
                "matching classes the same name."
            )

    def integrate(
        self, updates: Sequence[KnowledgeUpdate], weights: Sequence[float], student: Student
    ) -> LossChange:
        """Return an auxiliary loss on samples that are drawn in proportion to `weights`."""
        known_samples = [_select_known_classes(update, student) for update in updates]
        inputs_K = torch.cat([inputs for inputs, _ in known_samples])
        targets_K = torch.cat([targets for _, targets in known_samples])
        probability_K = torch.cat(
            [
                torch.full((len(targets),), (weight if sum(weights) else 1.0) / len(targets))
                for (_, targets), weight in zip(known_samples, weights, strict=True)
            ]
        )

        def auxiliary_loss(student: Student, moment: StudentBatch) -> Tensor:
            drawn = torch.multinomial(probability_K, self.batch, replacement=True)
            return self.weight * student.loss(inputs_K[drawn], targets_K[drawn])

        return LossChange(self.name, auxiliary_loss, self.rehearsal_steps)


@runtime_checkable
class ReplayStudent(Protocol):
    """A student that trains on transitions."""

    def transitions(self) -> Mapping[str, Tensor]:
        """Return the transitions that it can share. The array `priority` holds their TD errors."""

    def absorb(self, transitions: Mapping[str, Tensor]) -> None:
        """Train on transitions or store them, as if they were its own."""


@dataclass(frozen=True)
class TransitionSharing:
    """Gives a student the transitions on which its teachers had the largest TD errors (SUPER).

    Such transitions teach more per byte than all of them do (Gerstgrasser et al. 2023). States and
    actions must have the same meaning for all students. Rows with the column `num_repeats` are sent
    without their priority, and are repeated more often to make up for the rows that are omitted.

    Args:
        part: The fraction of the teacher's transitions that is sent.
        most: The maximum number of transitions in an update.
        lasts_steps: The number of steps for which an update stays active. 0 applies it once.
        rehearsal_steps: The number of trial steps in the acceptance test.
        name: The name of the method in updates and events.
        max_bytes: The maximum size of an update.

    >>> TransitionSharing(part=0.1).name
    'transitions'
    """

    part: float = 0.1
    most: int = 4096
    lasts_steps: int = 0
    rehearsal_steps: int = 5
    name: str = "transitions"
    max_bytes: int | None = None

    def teach(self, teacher: Student) -> KnowledgeUpdate:
        """Create an update with the teacher's highest-priority transitions."""
        arrays = _as_replay_student(teacher).transitions()
        if PRIORITY not in arrays or not len(arrays[PRIORITY]):
            raise KnowledgeUpdateError(
                f"{teacher.name} has no transitions with a {PRIORITY} to share."
            )
        num = min(self.most, max(1, round(self.part * len(arrays[PRIORITY]))))
        rows = select_top_priority(arrays, num)
        update = update_of_rows(teacher, self.name, _sent_columns(rows), self.max_bytes)
        if REPEATS not in rows:
            return update
        repeats_K = scaled_repeats(arrays, len(update.arrays[REPEATS]))
        return replace(update, arrays={**update.arrays, REPEATS: repeats_K})

    def check(self, update: KnowledgeUpdate, student: Student) -> None:
        """Reject transitions that differ in shape from the student's own."""
        check_rows(update, student, _sent_columns(_as_replay_student(student).transitions()))

    def integrate(
        self, updates: Sequence[KnowledgeUpdate], weights: Sequence[float], student: Student
    ) -> ExperienceChange:
        """Return a change that adds the transitions of all teachers with a positive weight."""
        weighted = [update for update, weight in zip(updates, weights, strict=True) if weight > 0]
        if not weighted:
            raise KnowledgeUpdateError("No teacher has a weight above 0.")
        arrays = {
            name: torch.cat([update.arrays[name] for update in weighted])
            for name in weighted[0].arrays
        }
        absorb = _as_replay_student(student).absorb
        return ExperienceChange(lambda: absorb(arrays), self.rehearsal_steps)


def select_top_priority(arrays: Mapping[str, Tensor], num: int) -> dict[str, Tensor]:
    """Return the `num` rows with the highest priority, highest first, keeping ties in order.

    >>> arrays = {"reward": torch.tensor([1, 2, 3]), "priority": torch.tensor([0.1, 0.9, 0.5])}
    >>> select_top_priority(arrays, 2)
    {'reward': tensor([2, 3]), 'priority': tensor([0.9000, 0.5000])}
    """
    order_T = arrays[PRIORITY].sort(descending=True, stable=True).indices[:num]
    return {name: array[order_T] for name, array in arrays.items()}


def scaled_repeats(arrays: Mapping[str, Tensor], num: int) -> Tensor:
    """Scale the repeats of the top `num` rows so that they carry the total error of all rows.

    Apart from rounding, they never stand for more steps than were taken.

    >>> rows = {PRIORITY: torch.tensor([2.0, 1.0, 1.0]), REPEATS: torch.tensor([3, 1, 9])}
    >>> scaled_repeats(rows, 1).tolist(), scaled_repeats(rows, 3).tolist()
    ([6], [3, 1, 9])
    """
    top = select_top_priority(arrays, num)
    scale = min((arrays[k].sum() / top[k].sum()).nan_to_num(1).item() for k in (PRIORITY, REPEATS))
    return (scale * top[REPEATS]).round().clamp(max=MAX_REPEATS).to(top[REPEATS].dtype)


def _sent_columns(arrays: Mapping[str, Tensor]) -> Mapping[str, Tensor]:
    return {k: v for k, v in arrays.items() if k != PRIORITY} if REPEATS in arrays else arrays


def draw_balanced(targets_B: Tensor, num: int, seed: int) -> Tensor:
    """Draw the indices of up to `num` samples, as class-balanced as possible.

    >>> chosen = draw_balanced(torch.tensor([0, 0, 0, 0, 1]), 3, seed=0)
    >>> sorted(torch.tensor([0, 0, 0, 0, 1])[chosen].tolist())
    [0, 0, 1]
    """
    rng = torch.Generator().manual_seed(seed)
    order_B = torch.randperm(len(targets_B), generator=rng)
    num_seen: dict[int, int] = {}
    rank_B = []
    for target in targets_B[order_B].tolist():
        rank_B.append(num_seen.get(target, 0))
        num_seen[target] = rank_B[-1] + 1
    return order_B[torch.tensor(rank_B).sort(stable=True).indices[:num]]


def _select_known_classes(
    knowledge_update: KnowledgeUpdate, student: Student
) -> tuple[Tensor, Tensor]:
    """Return an update's samples of the student's classes, with the student's class indices."""
    index_of = {name: index for index, name in enumerate(student.classes)}
    index_C = torch.tensor(
        [index_of.get(name, -1) for name in knowledge_update.classes], dtype=torch.long
    )
    targets_K = index_C[knowledge_update.arrays[TARGETS]]
    known_K = targets_K >= 0
    return knowledge_update.arrays[INPUTS][known_K], targets_K[known_K]


def _as_replay_student(student: Student) -> ReplayStudent:
    if isinstance(student, ReplayStudent):
        return student
    raise KnowledgeUpdateError(
        f"{student.name} is of type {type(student).__name__}, which does not keep transitions. "
        "Implement `transitions` and `absorb`, or use another transfer method."
    )
