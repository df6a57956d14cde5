"""A guest that keeps training while it is offline, and adds the result to its later updates.

Offline training yields a change, which is global minus local values, like an update. The change
is applied to the federation's newer model, which preserves the other guests' progress, and only
as far as it lowers the guest's held-out loss. Shape suffixes: N shared values.
"""

from __future__ import annotations

import math
from typing import Any

from torch import Tensor

from coterie.config.job import Job
from coterie.config.task_specs import TEST_LOSS
from coterie.federation.guest import Guest
from coterie.federation.messages import FinalModel, Train

WEIGHTS = (0.0, 0.25, 0.5, 1.0)  # the scales to try for a change; the smallest wins a tie
MAX_LENGTH_RATIO = 10  # relative to a normal update, so that it is not refused as an attack


def why_not_alone(job: Job) -> str:
    """Return the reason why a job's guests cannot train offline, or "" if they can."""
    assert job.federation is not None
    if job.privacy is not None:
        return "the privacy guarantee covers federated rounds only"
    if job.federation.algorithm in ("fednova", "scaffold"):
        return f"{job.federation.algorithm} relies on the number of steps in an update"
    return ""


class OfflineGuest(Guest):
    """A guest that can train offline. Until it has done so, it responds like any other guest."""

    change_N: Tensor | None = None  # the part that the federation has not counted yet
    num_rounds_alone = 0
    held_out_loss = math.inf  # with that change
    _offered = (0, 0.0)  # the round in which the change was sent, and the fraction sent
    _local_N: Tensor | None = None  # the latest offline values, which may not be the best

    def learn_alone(self, request: Train) -> bool:
        """Train offline for one more round, and return whether the model is the best so far."""
        values_N = self._vectors(request)[0]
        self._recall(request)
        self.trainer.set_rates(request.rates)
        if self._local_N is None:
            self._local_N = self._fit_change(values_N)
        self.num_rounds_alone += 1
        gradients = self.trainer.gradients(self.task, self.name, "alone", self.num_rounds_alone)
        update_N, self.loss = self.trainer.train(self._local_N, gradients)
        self._local_N = self._local_N - update_N
        self._recall(request)  # personal values change in rounds only
        if is_better := (loss := self._loss_at(self._local_N)) < self.held_out_loss:
            self.change_N, self.held_out_loss = values_N - self._local_N, loss
            self._offered = (0, 0.0)
        return is_better

    def load_best(self, request: Train | FinalModel) -> None:
        """Load the model of a request, together with the useful part of the offline change."""
        self.load_model(request)
        if isinstance(request, Train) and self.change_N is not None:
            self.trainer.values.load(self._best_with_change(self._vectors(request)[0])[2])

    def state(self) -> dict[str, Any]:
        """Return what `restore` needs after a restart."""
        return {"change": self.change_N, "rounds": self.num_rounds_alone, "offered": self._offered}

    def restore(self, state: dict[str, Any]) -> None:
        self.change_N, self.num_rounds_alone = state["change"], state["rounds"]
        self._offered = state["offered"]

    def _update(self, request: Train) -> Tensor:
        update_N, self._local_N = super()._update(request), None
        self._forget_counted(*request.counted)
        if self.change_N is not None:
            self._fit_change(self._vectors(request)[0] - update_N)
        if self.change_N is None:
            return update_N
        part = min(
            1.0, MAX_LENGTH_RATIO * self._length(update_N) / (self._length(self.change_N) or 1)
        )
        self._offered = (request.round, part)
        return update_N + part * self.change_N

    def _forget_counted(self, round_number: int, clip_factor: float) -> None:
        """Drop the part of the change that has counted. The rest is offered again."""
        if self.change_N is not None and round_number == self._offered[0]:
            rest = 1 - self._offered[1] * clip_factor
            self.change_N = rest * self.change_N if rest > 0 else None

    def _fit_change(self, values_N: Tensor) -> Tensor:
        """Scale the change to suit these values, and return the values with it applied."""
        self.held_out_loss, weight, best_N = self._best_with_change(values_N)
        self.change_N = values_N - best_N if weight else None
        return best_N

    def _best_with_change(self, values_N: Tensor) -> tuple[float, float, Tensor]:
        """Return the lowest held-out loss, with the change's weight and the resulting values."""
        if self.change_N is None:
            return self._loss_at(values_N), 0.0, values_N
        candidates = ((w, values_N - w * self.change_N if w else values_N) for w in WEIGHTS)
        return min((self._loss_at(each_N), weight, each_N) for weight, each_N in candidates)

    def _loss_at(self, values_N: Tensor) -> float:
        self.trainer.values.load(values_N)
        loss = self.task.score(self.trainer.model)[TEST_LOSS]
        return loss if math.isfinite(loss) else math.inf

    def _length(self, values_N: Tensor) -> float:
        return float(values_N[: self.trainer.values.layout.num_parameters].square().sum().sqrt())
