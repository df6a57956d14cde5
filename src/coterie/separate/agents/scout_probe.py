"""Finds the tasks whose trunks help a classifier, without changing the classifier itself.

Each learner trains a scout, a copy of its initial model, through prototypes for a few steps. It
then classifies its own samples with the trunks of the other scouts. Those have never seen these
samples, so all of them are held-out evidence, and none is withheld from training.

Even a trunk from an unrelated task can beat the initial one, by less than the task would gain from
its own training. The mean of the helpful trunks must therefore also beat a linear classifier on the
initial features. That classifier stands in for training alone, whose cross-validation would need a
training run for each fold.

Shape suffixes: N parameters, S training samples, D features.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from coterie.cluster.transport.control.messages import AffinityReport
from coterie.errors import KnowledgeUpdateError, quoted
from coterie.knowledge.acceptance import calibrated_log_likelihood, mean_gain
from coterie.knowledge.fusion import ParameterFusion
from coterie.knowledge.knowledge_update import KnowledgeUpdate
from coterie.knowledge.nearest_mean import leave_one_out_logits
from coterie.knowledge.task_affinity import AffinityRow, linear_probe_loss, share_of_knowledge
from coterie.knowledge.update_store import UpdateStore
from coterie.machine.dependencies.torch_modules import eval_mode
from coterie.separate.agents.affinity_probe import PROBE_METHOD, AffinityProbe
from coterie.separate.agents.prototype_student import PrototypeStudent
from coterie.separate.agents.task_learner import TaskStudent

SCOUT_STEPS = 20
SCOUT_PACE = 10  # of its steps for each step of its learner, so that the agent stays responsive


@dataclass
class BaseScoutProbe[Scout: TaskStudent](AffinityProbe):
    """Publishes a scout in place of the learner. Without a scout, it reports no affinities."""

    make_scout: Callable[[], Scout] | None = None
    allowed: frozenset[str] = frozenset()  # the learners that the job lets it share with
    _scout: Scout | None = None
    _update: KnowledgeUpdate | None = None

    def advance(
        self, student: TaskStudent, store: UpdateStore, now_s: float
    ) -> AffinityReport | None:
        if self.is_done and not self.is_needed_by_others:
            return None
        if self.make_scout is None:
            return None if self.is_done else self._report(student, {})
        try:
            self._train_scout(self.make_scout)
        except Exception as error:  # the learner itself may still be able to train
            self.make_scout = None
            row = self._own_row(student)
            return None if self.is_done else self._report(student, row, quoted(error))
        return super().advance(student, store, now_s) if self._update else None

    def _train_scout(self, make_scout: Callable[[], Scout]) -> None:
        if self._update is not None:
            return
        if self._scout is None:
            self._scout = make_scout()
        for _ in range(SCOUT_PACE):
            self._scout.step()
            if self._is_trained(self._scout):
                self._update = self.fusion.teach(self._scout)
                self._scout = None
                return

    def _is_trained(self, scout: Scout) -> bool:
        return scout.num_steps >= SCOUT_STEPS

    def _own_model(self, student: TaskStudent) -> KnowledgeUpdate:
        assert self._update is not None
        return self._update

    def _own_row(self, student: TaskStudent) -> AffinityRow:
        return {student.name: (1.0, 0.0)}

    def _fitting(
        self, models: Iterable[KnowledgeUpdate], scout: Scout
    ) -> Iterator[KnowledgeUpdate]:
        for update in models:
            try:
                self.fusion.check(update, scout)
            except KnowledgeUpdateError:  # the coordinator warns of pairs that it cannot compare
                continue
            yield update


class ScoutProbe(BaseScoutProbe[PrototypeStudent]):
    """The first probe of `method: auto`, which compares trunks."""

    fusion = ParameterFusion(name=PROBE_METHOD)

    def hand_over(self, student: PrototypeStudent) -> None:
        """Let a learner continue through prototypes, from the scout if that has trained longer."""
        student.uses_prototypes = True
        if self._update is not None and student.num_steps <= SCOUT_STEPS:
            place_arrays(student, self._update.arrays)

    def _measure(self, student: TaskStudent, models: Iterable[KnowledgeUpdate]) -> AffinityRow:
        """Return how much each trunk lowers the loss of the initial one, relative to the scout.

        It also estimates how much the mean of the helpful trunks gains over training alone.
        """
        assert self.make_scout is not None
        scout = self.make_scout()
        initial = scout.layout.views(scout.vector())
        # The midpoint also shows whether the two trunks can be averaged at all.
        own_S = _nearest_mean_loss(*_embed(scout, [self._own_model(student).arrays, initial]))
        embedded = _embed(scout, [initial])
        initial_S = _nearest_mean_loss(*embedded)
        row = self._own_row(student)
        helpful = []
        for update in self._fitting(models, scout):
            halfway_S = _nearest_mean_loss(*_embed(scout, [update.arrays, initial]))
            if found := share_of_knowledge(initial_S, halfway_S, own_S):
                row[update.teacher] = found
                if found[0] > 0 and update.teacher in self.allowed:
                    helpful.append(update.arrays)
        if helpful:
            shared_S = _nearest_mean_loss(*_embed(scout, helpful))
            gain = mean_gain(-linear_probe_loss(*embedded), -shared_S)
            self._gain = gain if math.isfinite(gain[0]) else None
        return row


def _embed(
    scout: PrototypeStudent, trunks: Sequence[Mapping[str, Tensor]]
) -> tuple[Tensor, Tensor]:
    """Return the training samples' features under the mean of these trunks, and their targets."""
    mean = {name: torch.stack([each[name] for each in trunks]).mean(0) for name in trunks[0]}
    place_arrays(scout, mean)
    with batch_statistics(scout.model):
        return scout.embed(scout.batches())


@contextmanager
def batch_statistics(model: nn.Module) -> Iterator[None]:
    """Evaluate without running statistics, which suit only the weights that produced them."""
    with eval_mode(model):
        for module in model.modules():
            module.training = getattr(module, "track_running_stats", False)
        yield


def _nearest_mean_loss(features_SD: Tensor, targets_S: Tensor) -> Tensor:
    # Features that have merely grown must not count as better ones.
    return -calibrated_log_likelihood(*leave_one_out_logits(features_SD, targets_S, normalize=True))


def place_arrays(student: TaskStudent, arrays: Mapping[str, Tensor]) -> None:
    """Set the named parameters of a learner."""
    vector_N = student.vector()
    views = student.layout.views(vector_N)
    for name, array in arrays.items():
        views[name].copy_(array)
    student.place(vector_N)
