"""A tabular learner that shares its Q-table or its transitions.

Transitions are sent as rows of 13 bytes, and equal transitions share a row. A move is one number
that encodes the state, the action, the next state and whether the episode has ended.

Shape suffixes: S states, A actions, E entries (S × A), K rows, T transitions.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor

from coterie.errors import KnowledgeUpdateError
from coterie.knowledge.experience_sharing import MAX_REPEATS, PRIORITY, REPEATS
from coterie.separate.agents.acting.student import ActingStudent
from coterie.separate.agents.task_learner import StudentSettings
from coterie.tasks.reinforcement.table_task import Step, TableCollector
from coterie.training.learner import LearnerSetup


class TabularStudent(ActingStudent):
    """A learner for Q-learning and SARSA."""

    def __init__(self, setup: LearnerSetup, settings: StudentSettings) -> None:
        super().__init__(setup, settings)
        self._collector = cast("TableCollector", self._learner.collector)
        self._collector.recent = deque(maxlen=settings.num_recent)
        self._transitions: dict[str, Tensor] = {}

    def step(self) -> float:
        self._transitions = {}
        return super().step()

    def transitions(self) -> Mapping[str, Tensor]:
        """Return recent transitions, with their absolute TD errors as priorities."""
        if not self._transitions:
            steps = self._collector.recent
            shape = self._collector.visits_SA.shape
            self._transitions = rows_of(steps, self._collector.errors(steps), shape)
        return self._transitions

    def absorb(self, transitions: Mapping[str, Tensor]) -> None:
        """Update the Q-table with another learner's transitions."""
        self._collector.learn(steps_of(transitions, self._collector.visits_SA.shape))

    def visits(self) -> Tensor:
        """Return the visit count of each table entry, of shape (E,)."""
        return torch.from_numpy(self._collector.visits_SA.flatten())

    def place_visits(self, visits_E: Tensor) -> None:
        """Set the visit counts."""
        self._collector.visits_SA.ravel()[:] = visits_E.numpy()

    def surprises(self) -> Tensor:
        """Return the summed absolute TD error of each entry in recent transitions."""
        steps = self._collector.recent
        sums_SA = np.zeros(self._collector.visits_SA.shape)
        for step, error in zip(steps, self._collector.errors(steps), strict=True):
            sums_SA[step[:2]] += abs(error)
        return torch.from_numpy(sums_SA.ravel())

    def _policy_values(self) -> Tensor:
        return self.vector().view(self._collector.visits_SA.shape).argmax(1)

    def snapshot(self) -> object:
        return self.vector(), self.visits()

    def restore(self, kept: Any) -> None:
        self.place(kept[0])
        self.place_visits(kept[1])


MOVES = "moves"
REWARDS = "rewards"


def rows_of(
    steps: Sequence[Step],
    errors: Sequence[float],
    table_shape: tuple[int, ...],
    max_repeats: int = MAX_REPEATS,
) -> dict[str, Tensor]:
    """Encode transitions as rows. Equal ones share a row, and their absolute errors are summed."""
    sizes_by_step: dict[Step, list[float]] = {}
    for step, error in zip(steps, errors, strict=True):
        sizes_by_step.setdefault(step, []).append(abs(error))
    rows = [
        (step, sizes[first : first + max_repeats])
        for step, sizes in sizes_by_step.items()
        for first in range(0, len(sizes), max_repeats)
    ]
    states_K, choices_K, rewards_K, *outcomes = np.reshape([step for step, _ in rows], (-1, 5)).T
    parts = [part_K.astype(np.int64) for part_K in (states_K, choices_K, *outcomes)]
    return {
        MOVES: torch.tensor(np.ravel_multi_index(parts, _move_shape(table_shape))),
        REWARDS: torch.tensor(rewards_K, dtype=torch.float32),
        REPEATS: torch.tensor([len(sizes) for _, sizes in rows], dtype=torch.uint8),
        PRIORITY: torch.tensor([sum(sizes) for _, sizes in rows]),
    }


def steps_of(rows: Mapping[str, Tensor], table_shape: tuple[int, ...]) -> Iterator[Step]:
    """Decode rows to transitions, or raise KnowledgeUpdateError if they are for a larger table.

    Repeats are spread evenly. In a row, they would make the table forget an action's other
    outcomes.
    """
    moves_K = rows[MOVES].numpy()
    repeats_K = rows[REPEATS].long().numpy()
    shape = _move_shape(table_shape)
    if ((moves_K < 0) | (moves_K >= math.prod(shape))).any():
        raise KnowledgeUpdateError(f"The transitions do not fit a table of {shape[0]:,} states.")
    states_K, choices_K, reached_K, is_over_K = np.unravel_index(moves_K, shape)
    columns = (states_K, choices_K, rows[REWARDS].numpy(), reached_K, is_over_K == 1)
    steps = list(zip(*(column_K.tolist() for column_K in columns), strict=True))
    row_T = np.arange(len(steps)).repeat(repeats_K)
    repeat_T = np.arange(len(row_T)) - (repeats_K.cumsum() - repeats_K)[row_T]
    order_T = ((repeat_T + 0.5) / repeats_K[row_T]).argsort(kind="stable")
    return (steps[row] for row in row_T[order_T].tolist())


def _move_shape(table_shape: tuple[int, ...]) -> tuple[int, ...]:
    num_states, num_choices = table_shape
    return num_states, num_choices, num_states, 2
