"""Early stopping, as `until.patience` asks for."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from coterie.config.best_metric import best_metric_of
from coterie.config.job import Job
from coterie.config.metric_direction import falls_with_loss, loss_beside
from coterie.config.task_specs import PATIENCE
from coterie.runs.checkpoints.best_weights import BestScore, logged_scores
from coterie.runs.log.event_text import metrics_of
from coterie.runs.log.shown_metrics import shown_name


class Patience:
    """Counts the evaluations since the `best` metric of a model or separate learner improved."""

    def __init__(self, job: Job, learner: str = "") -> None:
        self._learner = learner
        self._limit = job.until[PATIENCE] if job.has_patience else 0
        spec: Any = job.task
        spec = spec.tasks[spec.students[learner]] if learner else spec
        self._best = best_metric_of(job.best, spec.scores if spec else ())
        self._evaluations: list[tuple[BestScore, float | None]] = []  # each with its loss
        self._num_since_best = 0

    def restore(self, run: Path, num_steps: float) -> None:
        """Count the logged evaluations up to the step from which a run continues."""
        for event in logged_scores(run) if self._limit else ():
            if event.get("pupil", "") == self._learner and event.get("steps", 0) <= num_steps:
                self.add(event.get("steps", 0), metrics_of(event))

    def add(self, step: int, metrics: Mapping[str, float]) -> None:
        """Count an evaluation. It replaces those of the same step and of steps that were undone."""
        if not (self._limit and step):
            return
        new = BestScore.of(metrics, self._best, step, 0)
        kept = [each for each in self._evaluations if each[0].num_steps < step]
        self._evaluations = [*kept, (new, loss_beside(metrics, new.metric))]
        is_lower_better = new.is_lower_better
        if not new.has_direction:
            course = [(s.value, loss) for s, loss in self._evaluations if math.isfinite(s.value)]
            is_lower_better = falls_with_loss(course)
        best = math.nan
        self._num_since_best = 0
        for score, _ in self._evaluations:
            self._num_since_best += 1
            if replace(score, is_lower_better=is_lower_better, has_direction=True).beats(best):
                best = score.value
                self._num_since_best = 0

    def reached(self) -> str:
        """Say that the patience has run out, or return ""."""
        if not 0 < self._limit <= self._num_since_best:
            return ""
        return f"{shown_name(self._best.metric)} stopped improving (until.patience={self._limit:g})"
