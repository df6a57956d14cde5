"""An edge agent, which is a guest that survives outages and always has a model ready to serve."""

from __future__ import annotations

import math
import time
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from coterie.errors import CheckpointError
from coterie.federation import messages
from coterie.federation.connection import FederationConnection
from coterie.federation.guest import Guest
from coterie.federation.guest_run import GuestRun
from coterie.federation.messages import FederationMessage, FinalModel, Refusal, Train
from coterie.federation.offline import OfflineGuest, why_not_alone
from coterie.runs import events
from coterie.runs.event_text import format_number
from coterie.training.serialization import pack_state, unpack_state
from coterie.training.snapshot import state_file

REQUEST_FILE, OFFLINE_FILE = "request.bin", state_file("offline")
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
        answer, guest = super()._answer(request), self._guest
        self._is_unsaved |= request is self._newest
        if isinstance(request, FinalModel):
            self._say("The federation has ended. This agent waits, in case it is resumed.")
        elif self._is_alone and isinstance(guest, OfflineGuest):
            is_used = guest.change_N is not None
            outcome = "is added to its updates" if is_used else "would not improve the newer model"
            text = f"the offline training of {self._name} {outcome}"
            self._run.log(events.Reconciled(member=self._name, used=is_used, text=text))
            self._say(text)
        self._is_alone, self._num_without_gain, self._next_round_s = False, 0, -math.inf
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
            self._is_unsaved, self._num_without_gain = True, 0
            number, loss = guest.num_rounds_alone, guest.held_out_loss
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
