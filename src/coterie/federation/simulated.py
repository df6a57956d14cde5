"""Simulated guests, which run in this process in simulated time and take turns on one model."""

from __future__ import annotations

import heapq
import itertools
import math
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from pathlib import Path
from statistics import median_high
from typing import Any

import torch

from coterie.config.federation import Attack
from coterie.config.guest_data import DEFAULT_HOLDOUT
from coterie.config.job import Job
from coterie.errors import JobError, TrainingError
from coterie.federation.compression import Compression
from coterie.federation.guest import Guest
from coterie.federation.identities import Identities
from coterie.federation.messages import (
    MAX_SAMPLES,
    FederationMessage,
    Notice,
    Train,
    Update,
    encode,
)
from coterie.federation.noise_forecast import record_noise_warning
from coterie.federation.owner import OwnerAgent, on_data
from coterie.federation.private_guest import PrivateGuest, make_guest
from coterie.federation.roster import Roster, Wait
from coterie.federation.split_history import OwnerHistory
from coterie.federation.splits import (
    GuestData,
    hold_out,
    public_sizes,
    split_among,
    splits_by_content,
    splits_by_record,
    subset,
)
from coterie.serving.inputs.raw_tables import transform_of, transformed
from coterie.sync.privacy.ledger import LEDGER_FILE, LedgerFile
from coterie.tasks.building.references import instantiate
from coterie.tasks.datasets.samples import resolve_dataset
from coterie.training.state_guard import StateGuard, task_functions

STEPS_PER_S = 100  # of a guest of speed 1
STRENGTH = 10  # multiple of the honest update that does harm but is not refused


def simulated_holdout(job: Job) -> float:
    """Return the fraction of its samples that a simulated guest holds out."""
    assert job.federation is not None
    least = DEFAULT_HOLDOUT if job.federation.scored_by == "guests" else 0.0
    return job.federation.simulation.holdout or least


def simulated_data(
    owner: OwnerAgent, given: Mapping[str, Any] | None, history: OwnerHistory | None = None
) -> dict[str, GuestData]:
    """Return each guest's data from `given`, `simulation.data` or a split of `task.train`."""
    job = owner.job
    names = owner.settings.names
    simulation = owner.settings.simulation
    fraction = simulated_holdout(job)
    history = history or OwnerHistory()
    shared: dict[str, Identities] = {}
    if given is None and simulation.data is not None:
        given = {name: instantiate(simulation.data, job.root, n) for n, name in enumerate(names)}
    if given is None:
        if not owner.has_train_data:
            raise JobError(
                "Simulated guests need training data, but the job has none or test data only. "
                "Add `task.train` or `federation.simulation.data`."
            )
        train = resolve_dataset("train", owner.task.args["train"])
        # Identified together, the samples are recognised when other data moves them among guests.
        known = Identities.of(train, job) if fraction else None
        # Otherwise one guest would train on copies of what another holds out.
        first_S = known.first_S if known and not splits_by_record(job) else None
        parts = split_among(train, len(names), simulation.dirichlet, job.seed, first_S)
        indices = dict(zip(names, parts, strict=True))
        given = {name: subset(train, part) for name, part in indices.items()}
        shared = {name: known.part(part) for name, part in indices.items()} if known else {}

    transform = transform_of(job, owner.task)

    def prepared(role: str, data: Any) -> Any:
        return transformed(resolve_dataset(role, data), transform)

    def pair(name: str, data: Any) -> GuestData:
        role = f"guests[{name!r}]"
        if isinstance(data, tuple) and len(data) == 2:
            return prepared(role, data[0]), prepared(role, data[1])
        samples = prepared(role, data)
        if not fraction:
            return samples, None
        if history.unsplit_run is not None:
            raise JobError(
                f"{history.unsplit_run} has held out none of the simulated guests' samples, so "
                "trained ones could be scored. Remove `simulation.holdout` and `scored_by`, or "
                "give each guest a pair of training and test data."
            )
        known = shared.get(name)
        if known is None or not splits_by_content(job):
            own = Identities.of(samples, job, name)  # A split by position groups each part alone.
            known = replace(own, samples=known.samples) if own and known else own
        return hold_out(samples, fraction, job, None, history, known)

    return {name: pair(name, data) for name, data in given.items()}


class SimulatedLink:
    """Carries requests to simulated guests, and returns their responses as real bytes."""

    is_real = False

    def __init__(self, owner: OwnerAgent, data: Mapping[str, GuestData]) -> None:
        self._owner = owner
        self._data = data
        self._simulation = owner.settings.simulation
        self._at_work: list[tuple[float, int, str, FederationMessage]] = []  # a heap
        self._numbers = itertools.count()
        self.guests: dict[str, Guest] = {}
        self.now_s = 0.0

    def open(self, folder: Path | None, saved: Mapping[str, Any]) -> dict[str, Any]:
        """Create the guests with their saved state, and return fields for the `run` event."""
        for name, (train, test) in self._data.items():
            task = on_data(self._owner.task, train, test)
            ledger = folder and folder / f"{name}.{LEDGER_FILE}"
            self.guests[name] = make_guest(
                name, task, test is not None, self._owner.trainer, ledger, public_sizes(train)
            )
            self.guests[name].memory = saved.get("memories", {}).get(name, {})
        for name, file in self._ledger_files().items() if "ledgers" in saved else ():
            if name not in saved["ledgers"]:
                raise JobError(
                    f"The new simulated guest {name} would get a new privacy budget for records "
                    "that others may have used. Keep the guests, or start a new run."
                )
            file.check_covers(saved["ledgers"][name])
        self.now_s = saved.get("now_s", 0.0)
        return {"simulated": True}

    def admit(self, roster: Roster) -> None:
        """Mark all guests as present."""
        for name in self.guests:
            roster.join(name)

    def wait(self, roster: Roster, wait: Wait, should_stop: Callable[[], bool]) -> None:
        """Advance the simulated time and deliver responses until the wait is over."""
        deadline_s = self.now_s + wait.timeout_s
        self._deliver(roster)
        while not wait.is_over() and not should_stop():
            if not self._at_work or self._at_work[0][0] > deadline_s:
                if deadline_s == math.inf:
                    raise TrainingError(
                        "Too few simulated guests respond for another round. Add guests, or make "
                        "fewer of them `silent` in `federation.simulation.attacks`."
                    )
                self.now_s = deadline_s
                return
            self.now_s, _, name, request = heapq.heappop(self._at_work)
            data = self.answer_of(name, request)
            if data is not None and (answer := roster.read(name, data)) is not None:
                roster.take(name, answer)

    def answer_of(self, name: str, request: FederationMessage) -> bytes | None:
        """Return a guest's serialised response, or None if it stays silent."""
        try:
            with self._isolation():
                honest = self.guests[name].answer(request)
        except Exception as error:
            error.add_note(f"on the data of {name}")
            raise
        attack = self._simulation.attacks.get(name)
        number = request.round if isinstance(request, Train) else 0
        answer = tamper(attack, honest, self._owner.trainer.uploads, number) if attack else honest
        return None if answer is None else encode(answer)

    def warnings(self) -> list[str]:
        """Return the warning about privacy that the guest of median size would show."""
        num_records = median_high(len(train) for train, _ in self._data.values())
        return [record_noise_warning(self._owner.job, self._owner.layout.size, num_records)]

    def round_fields(self) -> dict[str, Any]:
        """Return the simulated time for the `round` event."""
        return {"simulated_s": self.now_s}

    def state(self, roster: Roster) -> dict[str, Any]:
        """Return what `open` needs to resume."""
        memories = {name: guest.memory for name, guest in self.guests.items() if guest.memory}
        ledgers = {name: file.ledger.as_json() for name, file in self._ledger_files().items()}
        return {"memories": memories, "now_s": self.now_s, "ledgers": ledgers}

    def close(self, is_over: bool) -> None:
        """Drop the open requests."""
        self._at_work.clear()

    def _ledger_files(self) -> dict[str, LedgerFile]:
        return {
            name: guest.records.ledger_file
            for name, guest in self.guests.items()
            if isinstance(guest, PrivateGuest) and guest.records is not None
        }

    def _isolation(self) -> AbstractContextManager[object]:
        """Return a context that undoes the state that a guest leaves in the shared model."""
        owner = self._owner
        if owner.job.privacy is None or not owner.job.privacy.protects_guests:
            return nullcontext()
        return StateGuard(owner.trainer.model, *task_functions(owner.task))

    def _deliver(self, roster: Roster) -> None:
        settings = self._owner.settings
        batch = self._owner.job.batch
        while roster.outbox:
            name, request = roster.outbox.popleft()
            if isinstance(request, Notice):
                continue
            done_s = self.now_s
            if isinstance(request, Train):
                num_steps = settings.num_steps(self.guests[name].num_samples, batch)
                done_s += num_steps / (STEPS_PER_S * self._simulation.speeds.get(name, 1.0))
            heapq.heappush(self._at_work, (done_s, next(self._numbers), name, request))


def tamper(
    attack: Attack, honest: FederationMessage, uploads: Compression, round_number: int
) -> FederationMessage | None:
    """Return what an attacker sends in place of an honest response, or None for nothing."""
    if attack == "silent":
        return None
    if not isinstance(honest, Update) or not honest.payload:
        return honest
    update_N = uploads.decode(honest.payload, round_number)
    if attack == "noise":
        update_N = torch.randn_like(update_N) * update_N.square().mean().sqrt()
    factor = {"nan": torch.nan, "huge-weight": -1}.get(attack, -STRENGTH)
    claim = {"num_samples": MAX_SAMPLES} if attack == "huge-weight" else {}
    payload, _ = uploads.encode(update_N * factor, round_number)
    return honest.model_copy(update={"payload": payload, **claim})
