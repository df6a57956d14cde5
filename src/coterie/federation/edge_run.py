"""An edge agent, which is a guest that survives outages and always has a model ready to serve.

Offline training yields a change, which is global minus local values, like an update. The change
is applied to the federation's newer model, which preserves the other guests' progress, and only
as far as it lowers the guest's held-out loss. Shape suffixes: N shared values.
"""

from __future__ import annotations

import math
import time
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from torch import Tensor

from coterie.config.job import Job
from coterie.config.task_specs import TEST_LOSS
from coterie.errors import CheckpointError
from coterie.federation import messages
from coterie.federation.connection import FederationConnection
from coterie.federation.guest import Guest
from coterie.federation.guest_run import GuestRun
from coterie.federation.messages import FederationMessage, FinalModel, Refusal, Train
from coterie.runs.log import events
from coterie.runs.log.event_text import format_number
from coterie.training.serialization import pack_state, unpack_state
from coterie.training.snapshot import state_file

REQUEST_FILE = "request.bin"
OFFLINE_FILE = state_file("offline")
SAVE_EVERY_S = 5.0  # the least time between saves, since a server reloads each model
PATIENCE_ROUNDS = 10  # without improvement, after which the pauses between rounds double
MAX_PAUSE_DOUBLINGS = 12  # about an hour


class EdgeRun(GuestRun):
    """Takes part until it is stopped, and trains offline while the federation is unreachable."""

    _is_alone = _is_unsaved = False
    _next_save_s = _next_round_s = -math.inf
    _num_without_gain = 0

    def _make_guest(self) -> Guest:
        if reason := why_not_alone(self._data.job):
            self._say(f"While offline, this agent keeps its model and does not train: {reason}.")
            return super()._make_guest()
        return OfflineGuest(self._name, self._task, self._has_test, self._trainer)

    def _restore(self, files: Mapping[str, Any]) -> None:
        super()._restore(files)
        request = messages.decode(messages.TO_GUEST, bytes(files[REQUEST_FILE]))
        assert isinstance(request, Train | FinalModel)
        with suppress(Refusal):  # `federation.download` has changed, so wait for a new request
            self._guest.load_model(request)
            self._newest = request
        if isinstance(self._guest, OfflineGuest) and OFFLINE_FILE in files:
            self._guest.restore(unpack_state(files[OFFLINE_FILE]))

    def _files(self, request: Train | FinalModel) -> dict[str, bytes]:
        files = {**super()._files(request), REQUEST_FILE: messages.encode(request)}
        if isinstance(self._guest, OfflineGuest):
            files[OFFLINE_FILE] = pack_state(self._guest.state())
        return files

    def _load_model(self, request: Train | FinalModel) -> None:
        if isinstance(self._guest, OfflineGuest):
            self._guest.load_best(request)
        else:
            super()._load_model(request)

    def _next_request(self, connection: FederationConnection) -> FederationMessage:
        self._save_if_due()
        return connection.receive(self._while_waiting)

    def _answer(self, request: FederationMessage) -> FederationMessage:
        answer = super()._answer(request)
        if isinstance(request, messages.Evaluate):
            return answer
        guest = self._guest
        self._is_unsaved |= request is self._newest
        if isinstance(request, FinalModel):
            self._say("The federation has ended. This agent waits, in case it is resumed.")
        elif self._is_alone and isinstance(guest, OfflineGuest):
            is_used = guest.change_N is not None
            outcome = "is added to its updates" if is_used else "would not improve the newer model"
            text = f"the offline training of {self._name} {outcome}"
            self._run.log(events.Reconciled(member=self._name, used=is_used, text=text))
            self._say(text)
        self._is_alone = False
        self._num_without_gain = 0
        self._next_round_s = -math.inf
        return answer

    def _while_waiting(self, is_connected: bool) -> None:
        self._stop_if_requested()
        is_due = not is_connected and time.monotonic() >= self._next_round_s
        if is_due and isinstance(self._guest, OfflineGuest) and isinstance(self._newest, Train):
            self._learn_alone(self._guest, self._newest)
        self._save_if_due()

    def _learn_alone(self, guest: OfflineGuest, request: Train) -> None:
        self._is_alone = True
        if guest.learn_alone(request):
            self._is_unsaved = True
            self._num_without_gain = 0
            number = guest.num_rounds_alone
            loss = guest.held_out_loss
            text = f"offline round {number}: held-out loss {format_number(loss)}"
            self._run.log(
                events.TrainedOffline(member=self._name, round=number, test_loss=loss, text=text)
            )
            self._say(text)
            return
        self._num_without_gain += 1
        if (num := self._num_without_gain - PATIENCE_ROUNDS) >= 0:
            self._next_round_s = time.monotonic() + 2 ** min(num, MAX_PAUSE_DOUBLINGS)

    def _save_if_due(self) -> None:
        if self._is_unsaved and time.monotonic() >= self._next_save_s:
            try:
                self._save()
                self._is_unsaved = False
            except CheckpointError as error:  # on a full disk, the previous model keeps serving
                self._say(str(error))
            self._next_save_s = time.monotonic() + SAVE_EVERY_S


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
            self.change_N = values_N - self._local_N
            self.held_out_loss = loss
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
        update_N = super()._update(request)
        self._local_N = None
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
