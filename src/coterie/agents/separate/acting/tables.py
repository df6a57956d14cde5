"""A learner with a table of values, which shares that table or its transitions.

Legend of shape suffixes: S states, A choices, E entries (S × A).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor

from coterie.agents.separate.acting.step_rows import rows_of, steps_of
from coterie.agents.separate.acting.student import ActingStudent
from coterie.agents.separate.task_learner import StudentSettings
from coterie.tasks.reinforcement.table_collector import TableCollector
from coterie.training.learner import LearnerSetup


class TabularStudent(ActingStudent):
    """Of Q-learning and SARSA."""

    def __init__(self, setup: LearnerSetup, settings: StudentSettings) -> None:
        super().__init__(setup, settings)
        self._collector = cast("TableCollector", self._learner.collector)
        self._collector.recent = deque(maxlen=settings.num_recent)
        self._transitions: dict[str, Tensor] = {}

    def step(self) -> float:
        self._transitions = {}
        return super().step()

    def transitions(self) -> Mapping[str, Tensor]:
        """Its own recent steps, with the size of their errors."""
        if not self._transitions:
            steps, shape = self._collector.recent, self._collector.visits_SA.shape
            self._transitions = rows_of(steps, self._collector.errors(steps), shape)
        return self._transitions

    def absorb(self, transitions: Mapping[str, Tensor]) -> None:
        """Learn from them as from its own."""
        self._collector.learn(steps_of(transitions, self._collector.visits_SA.shape))

    def visits(self) -> Tensor:
        """The number of steps behind each value, (E,)."""
        return torch.from_numpy(self._collector.visits_SA.flatten())

    def place_visits(self, visits_E: Tensor) -> None:
        """Set these numbers."""
        self._collector.visits_SA.ravel()[:] = visits_E.numpy()

    def surprises(self) -> Tensor:
        """The errors of each value in its own recent steps, (E,)."""
        steps, sums_SA = self._collector.recent, np.zeros(self._collector.visits_SA.shape)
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
