"""A guest of a job with `privacy`. It enforces the agreed terms, whatever the server requests.

Running statistics have the scale of the data, such as 4e8 for the variance of salaries, so secure
aggregation does not clip them with the parameters. Each is sent as a three-digit fixed-point number
whose digits are summed separately. Shape suffixes: N shared values, S statistics, D their digits.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from contextlib import AbstractContextManager, nullcontext, suppress
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
import torch
from torch import Tensor

from coterie.config.table_spec import TableSpec
from coterie.federation.guest import Guest
from coterie.federation.local_training import LocalTrainer
from coterie.federation.messages import (
    BudgetUsed,
    FederationMessage,
    FinalModel,
    ModelMessage,
    Receipt,
    SecureStep,
    Train,
)
from coterie.federation.noise_forecast import record_releases
from coterie.federation.owner import on_data
from coterie.federation.private_scores import private_scores
from coterie.federation.splits import PublicSizes
from coterie.federation.terms import num_clipped, sent_scores, summed_norm
from coterie.sync.privacy.accountant import budget_of, check_one_round
from coterie.sync.privacy.ledger import BudgetSpent
from coterie.sync.privacy.mechanism import GRID, Floats, Integers, clip_to_grid
from coterie.tasks.base import NamedTask
from coterie.training.record_privacy import RecordPrivacy
from coterie.training.state_guard import StateGuard, task_functions

if TYPE_CHECKING:
    from coterie.sync.privacy.secure_sum import SumClient


class PrivateGuest(Guest):
    """A guest that adds noise to its gradients, masks its update, or clips it for the server."""

    def __init__(
        self,
        name: str,
        task: NamedTask,
        has_test: bool,
        trainer: LocalTrainer,
        ledger_path: Path | None,
        sizes: PublicSizes | None = None,
    ) -> None:
        super().__init__(name, task, has_test, trainer)
        self._sizes = sizes
        job = trainer.job
        assert job.privacy is not None
        self._privacy = job.privacy
        self._num_steps = trainer.settings.num_steps(self.num_samples, job.batch)
        self._sum: SumClient | None = None
        self._noisy: tuple[object, Tensor] | None = None  # the last request, and its update
        self.skip_reason = ""
        self.records: RecordPrivacy | None = None
        if job.privacy.protects_records:
            planned = record_releases(job, self.num_samples)
            privacy = job.privacy.model_copy(update={"noise": planned.noise})
            self.records = RecordPrivacy(
                privacy, task, job.batch, planned.count, ledger_path, sizes
            )
            if job.privacy.noise is None:  # Query the accountant once instead of in every round.
                self.records.ledger_file.allows(planned)
            check_one_round(budget_of(job.privacy), self.records.releases(self._num_steps))

    @property
    def num_samples(self) -> int:
        return self._sizes.num_train if self._sizes else self.task.num_train

    def answer(self, request: FederationMessage) -> FederationMessage:
        if isinstance(request, SecureStep) and self._privacy.secure_aggregation:
            return SecureStep(ticket=request.ticket, payload=self._secure_step(request.payload))
        try:
            answer = super().answer(request)
        except BudgetSpent as error:
            self.skip_reason = str(error)
            return BudgetUsed(ticket=request.ticket)
        names = sent_scores(self.trainer.job)
        num_test = self._sizes.num_test if self._sizes else None
        is_scored = self._has_test or num_test is not None
        if not (isinstance(request, FinalModel) and self.records and names and is_scored):
            return answer
        held_out = on_data(self.task, self.task.args["test"]) if self._has_test else None
        spec = self.trainer.job.task
        num_classes = len(spec.classes or ()) if isinstance(spec, TableSpec) else 0
        ledger = self.records.ledger_file
        noisy = private_scores(held_out, self.trainer.model, num_classes, ledger, num_test)
        return noisy.model_copy(update={"ticket": request.ticket})

    def _message(
        self, request: Train, update_N: Tensor, scores: dict[str, float]
    ) -> FederationMessage:
        if not self._privacy.hides_updates:
            return super()._message(request, update_N, scores)
        # A non-finite update becomes zero, because a refusal would leak information.
        limit = summed_norm(self.trainer.job)
        num = num_clipped(self.trainer.job, self.trainer.values.layout)
        grid_N = clip_to_grid(update_N[:num].numpy(), limit)
        if not self._privacy.secure_aggregation:
            clipped_N = torch.from_numpy(grid_N * (limit / GRID)).float()
            message = super()._message(request, clipped_N, scores)
            return message.model_copy(update={"num_samples": 1})
        from coterie.sync.privacy.secure_sum import SumClient

        self._sum = SumClient(np.concatenate([grid_N, to_digits(update_N[num:].numpy())]))
        return Receipt(ticket=request.ticket)

    def _secure_step(self, request: bytes) -> bytes:
        """Respond in a phase, or send nothing if that is impossible, as after a restart."""
        from coterie.sync.privacy.secure_sum import ProtocolError

        with suppress(ProtocolError):
            return b"" if self._sum is None else self._sum.answer(request)
        return b""

    def _update(self, request: Train) -> Tensor:
        if self.records is None:
            return super()._update(request)
        # Fresh noise for a repeated round would be charged to the budget again.
        key = request.round, hashlib.sha256(request.payload).digest()
        if self._noisy is None or self._noisy[0] != key:
            self._noisy = key, super()._update(request)
        return self._noisy[1]

    def _score(self, request: ModelMessage) -> dict[str, float]:
        with forgetting_records(self.trainer, self.task):
            return super()._score(request)

    def _gradients(self, request: Train) -> Iterable[object]:
        if self.records is None:
            return super()._gradients(request)
        return self.records.gradients(self.trainer.model, self._num_steps)


def forgetting_records(trainer: LocalTrainer, task: NamedTask) -> AbstractContextManager[object]:
    """Return a context that undoes the traces that records leave in the model and loss.

    It does nothing unless the job has record-level privacy.
    """
    if trainer.job.privacy is None or not trainer.job.privacy.protects_records:
        return nullcontext()
    return StateGuard(trainer.model, *task_functions(task))


def make_guest(
    name: str,
    task: NamedTask,
    has_test: bool,
    trainer: LocalTrainer,
    ledger_path: Path | None,
    sizes: PublicSizes | None = None,
) -> Guest:
    """Create the type of guest that the job's privacy settings require."""
    if trainer.job.privacy is None:
        return Guest(name, task, has_test, trainer)
    return PrivateGuest(name, task, has_test, trainer, ledger_path, sizes)


BASE = 2.0**40  # a word has 64 bits, so sums cannot overflow, and random words are recognised
PLACES = (BASE, 1.0, 1 / BASE)


def to_digits(values_S: Floats) -> Integers:
    """Encode values of up to 1e24 in steps of 1e-12. Values that are not finite become zero.

    >>> mean_of_digits(to_digits(np.array([4e8, -0.5])) + to_digits(np.array([2e8, 0.0])), 2)
    array([ 3.0e+08, -2.5e-01])
    """
    rest_S = np.where(np.isfinite(values_S), values_S, 0).astype(np.float64)
    digits = []
    for place in PLACES:
        digits.append(np.trunc(rest_S / place).clip(-BASE, BASE))
        rest_S = rest_S - digits[-1] * place
    return np.concatenate(digits).astype(np.int64)


def mean_of_digits(sum_D: Integers, num_guests: int) -> Floats | None:
    """Decode the mean of the guests' values. Return None if no honest guests have this sum."""
    mean_D = sum_D / num_guests
    if (np.abs(mean_D) > BASE).any():
        return None
    mean_S: Floats = np.array(PLACES) @ mean_D.reshape(len(PLACES), -1)
    return mean_S
