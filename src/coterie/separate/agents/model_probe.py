"""Finds the tasks that gain from averaging their whole models, without withholding samples.

Each learner trains a scout on a part of its samples, and runs all scouts on the rest. Their mean
prediction stands in for sharing, and the learner's own scout for training alone. The scouts in that
mean are chosen without the targets, so the choice does not inflate the estimated gain.

Shape suffixes: S held-out samples.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from coterie.errors import KnowledgeUpdateError
from coterie.knowledge.acceptance import mean_gain
from coterie.knowledge.affinity_graph import MIN_CORRELATION
from coterie.knowledge.fusion import ParameterFusion
from coterie.knowledge.knowledge_update import KnowledgeUpdate
from coterie.knowledge.task_affinity import AffinityRow
from coterie.runs.limits import Limits
from coterie.separate.agents.affinity_probe import PROBE_METHOD
from coterie.separate.agents.scout_probe import BaseScoutProbe, batch_statistics, place_arrays
from coterie.separate.agents.task_adapter import SupervisedAdapter
from coterie.separate.agents.task_learner import TaskStudent
from coterie.tasks.outputs import extract_predictions
from coterie.training.random_state import initial_seed

SCOUT_HELD_OUT = 1 / 3  # of the samples
SCOUT_FRACTION = 1 / 3  # of the run, because tasks that differ in details look alike at first
MAX_SCOUT_STEPS = 500


@dataclass(kw_only=True)
class ModelProbe(BaseScoutProbe[TaskStudent]):
    """The probe of `share: auto`, for the learners that do not train through prototypes."""

    fusion = ParameterFusion(part="*", name=f"{PROBE_METHOD}-models")
    limits: Limits

    def _is_trained(self, scout: TaskStudent) -> bool:
        fraction = self.limits.fraction({"steps": scout.num_steps, "epochs": scout.num_epochs})
        return scout.num_steps >= MAX_SCOUT_STEPS or (fraction or 0.0) >= SCOUT_FRACTION

    def _measure(self, student: TaskStudent, models: Iterable[KnowledgeUpdate]) -> AffinityRow:
        """Return each scout's correlation with the learner's own, and estimate the gain."""
        assert self.make_scout is not None
        scout = self.make_scout()
        adapter = scout.adapter
        assert isinstance(adapter, SupervisedAdapter)

        def predict(update: KnowledgeUpdate) -> tuple[Tensor, Any]:
            place_arrays(scout, update.arrays)
            with initial_seed(0), batch_statistics(scout.model):
                outputs, targets = adapter.predict_held_out(scout.model)
            if not isinstance(outputs := extract_predictions(outputs), Tensor):
                raise KnowledgeUpdateError("Its output is not one tensor. Set `knowledge.method`.")
            return outputs, targets

        own_S, targets = predict(self._own_model(student))
        mean_S = own_S
        num_scouts = 1
        row = self._own_row(student)
        for update in self._fitting(models, scout):
            other_S, _ = predict(update)
            row[update.teacher] = _correlation(own_S, other_S)
            if row[update.teacher][0] > MIN_CORRELATION and update.teacher in self.allowed:
                num_scouts += 1
                mean_S = mean_S.lerp(other_S, 1 / num_scouts)
        if num_scouts > 1:
            gain = mean_gain(*(adapter.utility(x, targets, x.device) for x in (own_S, mean_S)))
            self._gain = gain if math.isfinite(gain[0]) else None
        return row


def _correlation(one_S: Tensor, other_S: Tensor) -> tuple[float, float]:
    """Return the correlation of two models' outputs over the samples, and its standard error."""
    one, other = ((each - each.mean(0)).flatten().float() for each in (one_S, other_S))
    value = float(torch.cosine_similarity(one, other, dim=0).nan_to_num().clamp(-1, 1))
    return value, (1 - value**2) / math.sqrt(len(one_S))
