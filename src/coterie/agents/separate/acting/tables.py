"""A learner with a table of values, which shares that table or its transitions.

Legend of shape suffixes: S states, A choices, E entries (S × A), T transitions.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor

from coterie.agents.separate.acting.student import ActingStudent
from coterie.agents.separate.task_learner import StudentSettings
from coterie.errors import KnowledgeUpdateError
from coterie.knowledge.experience_sharing import PRIORITY
from coterie.tasks.reinforcement.table_collector import TableCollector
from coterie.training.learner import LearnerSetup

COLUMNS = {"states": "i8", "choices": "i8", "rewards": "f4", "next_states": "i8", "is_over": "?"}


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
            steps = list(self._collector.recent)
            rows_T = np.array(steps, dtype=list(COLUMNS.items()))
            self._transitions = {name: torch.from_numpy(rows_T[name].copy()) for name in COLUMNS}
            self._transitions[PRIORITY] = torch.tensor(self._collector.errors(steps)).abs()
        return self._transitions

    def absorb(self, transitions: Mapping[str, Tensor]) -> None:
        """Learn from each once, as from its own."""
        num_states, num_choices = self._collector.visits_SA.shape
        limits = {"states": num_states, "choices": num_choices, "next_states": num_states}
        for name, num in limits.items():
            if ((transitions[name] < 0) | (transitions[name] >= num)).any():
                raise KnowledgeUpdateError(f"expected {name} from 0 to {num - 1}, found others")
        columns = (transitions[name].tolist() for name in COLUMNS)
        self._collector.learn(zip(*columns, strict=True))

    def visits(self) -> Tensor:
        """The number of steps behind each value, (E,)."""
        return torch.from_numpy(self._collector.visits_SA.flatten())

    def place_visits(self, visits_E: Tensor) -> None:
        """Set these numbers."""
        self._collector.visits_SA.ravel()[:] = visits_E.numpy()

    def surprises(self) -> Tensor:
        """The errors of each value in its own recent steps, (E,)."""
        recent, sums_SA = self.transitions(), torch.zeros(self._collector.visits_SA.shape)
        at = (recent["states"], recent["choices"])
        return sums_SA.index_put_(at, recent[PRIORITY], accumulate=True).flatten()

    def _policy_values(self) -> Tensor:
        return self.vector().view(self._collector.visits_SA.shape).argmax(1)

    def snapshot(self) -> object:
        return self.vector(), self.visits()

    def restore(self, kept: Any) -> None:
        self.place(kept[0])
        self.place_visits(kept[1])
