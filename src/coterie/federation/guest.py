"""The responses of a simulated or real guest. Everything that leaves its machine is decided here.

Shape suffixes: N shared values, P the parameters among them.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from torch import Tensor

from coterie.config.table_spec import TableSpec
from coterie.config.task_specs import TEST_LOSS
from coterie.federation.chats import FederatedChats
from coterie.federation.compression import Compression
from coterie.federation.local_training import LocalTrainer
from coterie.federation.messages import (
    Evaluate,
    FederationMessage,
    FinalModel,
    ModelMessage,
    Receipt,
    Refusal,
    Train,
    Update,
)
from coterie.federation.shared_values import from_bytes
from coterie.federation.table_scores import table_means
from coterie.federation.terms import sent_scores, shares_scores
from coterie.tasks.base import NamedTask
from coterie.tasks.supervised import Supervised
from coterie.training.baseline import Baseline
from coterie.types import BYTES_PER_VALUE

MAX_FIGURE = 1e29


class Guest:
    """A guest with its data, and the state that it keeps between rounds."""

    def __init__(self, name: str, task: NamedTask, has_test: bool, trainer: LocalTrainer) -> None:
        self.name = name
        self.task = task
        self.trainer = trainer
        self._has_test = has_test
        # Personal values, control variate and residual, by round. Only the next request tells
        # whether an update has counted, so the entry before it is kept as well.
        self.memory: dict[int, dict[str, Any]] = {}
        self.loss: float | None = None
        self.scores: dict[str, float] = {}
        self._is_asked = trainer.settings.scored_by == "guests" and shares_scores(trainer.job)
        self._baseline = Baseline(task, trainer.model) if self._is_asked and has_test else None

    @property
    def num_samples(self) -> int:
        """The number of training samples that the federation is told."""
        return self.task.num_train

    def answer(self, request: FederationMessage) -> FederationMessage:
        """Respond to a request, or raise Refusal if the terms do not allow it."""
        if isinstance(request, Train):
            return self._learn(request)
        if not isinstance(request, (FinalModel, Evaluate) if self._is_asked else FinalModel):
            raise Refusal("kind", "a request that the terms allow", type(request).__name__)
        scores = self._score(request)
        if self._baseline is None:
            return Receipt(ticket=request.ticket, scores=scores)
        ranges = next(iter(self._baseline.scores().values()), {}).items()
        low, high = (self._sendable({k: v[end] for k, v in ranges}) for end in (0, -1))
        spec = self.trainer.job.task
        means = b""
        if isinstance(spec, TableSpec) and isinstance(self.task, Supervised):
            means = table_means(spec, self.task, self.trainer.model)
        return Receipt(
            ticket=request.ticket,
            scores=scores,
            weight=self._test_size(),
            baseline=(low, high),
            payload=means,
        )

    def load_model(self, request: ModelMessage) -> None:
        """Load the shared values of a request and this guest's personal values into the model."""
        self._recall(request)
        self.trainer.values.load(self._vectors(request)[0])
        if self._is_asked and not isinstance(request, Train):
            self.trainer.reset_buffers()
        if isinstance(request, FinalModel):
            self._choose_personal(request)

    def _learn(self, request: Train) -> FederationMessage:
        every = self.trainer.settings.evaluate_every
        is_due = every and request.round > 1 and (request.round - 1) % every == 0
        scores = self._score(request) if is_due else {}
        self.trainer.set_rates(request.rates)
        return self._message(request, self._update(request), scores)

    def _message(
        self, request: Train, update_N: Tensor, scores: dict[str, float]
    ) -> FederationMessage:
        trainer = self.trainer
        shares_loss = shares_scores(trainer.job) and abs(self.loss or 0.0) < MAX_FIGURE
        return Update(
            ticket=request.ticket,
            layout=trainer.values.layout.digest,
            num_samples=self.num_samples,
            loss=self.loss if shares_loss else None,
            scores=scores,
            payload=self._compress(request, update_N),
        )

    def _compress(self, request: Train, update_N: Tensor) -> bytes:
        """Encode an update together with the residual of the last update that counted."""
        uploads = self.trainer.uploads
        kept = self._kept(request)
        key = repr(uploads.pack)  # a run may be resumed with another codec
        payload, feedback = uploads.encode(update_N, request.round, kept.get(key))
        if feedback is not None:
            new = {**self.memory.get(request.round, {}), key: feedback}
            self.memory = {request.counted[0]: kept, request.round: new}
        return payload

    def _update(self, request: Train) -> Tensor:
        """Train for one round, and return the global values minus the local ones."""
        trainer = self.trainer
        kept = self._recall(request)
        values_N, correction_P = self._vectors(request)
        if correction_P is not None and "drift" in kept:
            # c − c_k, where c_k grew by what the federation has counted of its last update
            correction_P += kept["correction"] - request.counted[1] * kept["drift"]
        update_N, self.loss = trainer.train(values_N, self._gradients(request), correction_P)
        new: dict[str, Any] = {}
        if personal := trainer.values.read_personal():
            new |= {"personal": personal, "best": (request.best_round, self._at_best(request))}
        if correction_P is not None:
            num_steps = trainer.settings.num_steps(self.num_samples, trainer.job.batch)
            new |= {"correction": correction_P, "drift": update_N[: len(correction_P)] / num_steps}
        if new:
            self.memory = {request.counted[0]: kept, request.round: new}
        return update_N

    def _gradients(self, request: Train) -> Iterable[object]:
        return self.trainer.gradients(self.task, self.name, request.round)

    def _score(self, request: ModelMessage) -> dict[str, float]:
        """Evaluate on the held-out data, and return the metrics that may be sent."""
        if not self._has_test:
            return {}
        self.load_model(request)
        self.scores = self.task.score(self.trainer.model)
        return self._sendable(self.scores)

    def _sendable(self, scores: Mapping[str, float]) -> dict[str, float]:
        names = sent_scores(self.trainer.job) if shares_scores(self.trainer.job) else ()
        return {k: v for k, v in scores.items() if k in names and abs(v) < MAX_FIGURE}

    def _kept(self, request: ModelMessage) -> dict[str, Any]:
        """Return the memory of the last round that counted, or else of the nearest round."""
        nearest = min(self.memory, key=lambda number: abs(number - request.counted[0]), default=0)
        return self.memory.get(nearest, {})

    def _recall(self, request: ModelMessage) -> dict[str, Any]:
        """Load this guest's personal values, and return its memory."""
        kept = self._kept(request)
        self.trainer.values.load_personal(kept.get("personal", self.trainer.first_personal))
        return kept

    def _choose_personal(self, request: FinalModel) -> None:
        """Load the personal values of the best round, unless the newest suit its weights better."""
        values = self.trainer.values
        privacy = self.trainer.job.privacy
        # A choice that depends on the records would not be covered by their guarantee.
        if (earlier := self._at_best(request)) is None or (privacy and privacy.protects_records):
            return

        def loss_with(personal: Mapping[str, Tensor]) -> float:
            values.load_personal(personal)
            return self.task.score(self.trainer.model)[TEST_LOSS]

        values.load_personal(min(values.read_personal(), earlier, key=loss_with))

    def _at_best(self, request: ModelMessage) -> Any:
        """Return the personal values that this guest had trained by the best round, if any."""
        kept = self._kept(request)
        number, personal = kept.get("best", (0, None))
        if number and number == request.best_round:
            return personal
        return kept.get("personal")

    def _test_size(self) -> int:
        if isinstance(self.task, FederatedChats):
            return self.task.num_test_labels
        return len(self.task.args["test"])

    def _vectors(self, request: ModelMessage) -> tuple[Tensor, Tensor | None]:
        """Return the shared values of a request, and SCAFFOLD's control variate."""
        layout = self.trainer.values.layout
        payload = request.payload
        if not isinstance(request, Train):  # it is never compressed
            return Compression(layout).decode(payload, 0), None
        if self.trainer.settings.algorithm != "scaffold":
            return self.trainer.downloads.decode(payload, request.round), None
        start = -BYTES_PER_VALUE * layout.num_parameters
        values_N = self.trainer.downloads.decode(payload[:start], request.round)
        return values_N, from_bytes(payload[start:])
