"""Counts the samples, steps and epochs of a run that has one training loop. It does no I/O."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import chain, count
from typing import Any

from coterie.config.job import Job
from coterie.leases import (
    Lease,
    Span,
    check_batch,
    count_positions,
    epoch_progress,
    merge_spans,
    split_spans,
)
from coterie.runs.checkpoints.checkpoint import DIGEST_VERSION, describe_layout
from coterie.runs.limits import Limits, RecentLoss, RecentSpeed
from coterie.runs.log import events
from coterie.runs.patience import Patience
from coterie.runs.trained_time import TrainedTime
from coterie.types import Layout


class EpochRecord:
    """Knows what a loop has trained on, and describes it as events and checkpoint metadata.

    `member` is the agent that the events name. `spent_s` counts towards a limit in minutes.
    """

    def __init__(self, job: Job, num_train: int, member: str, spent_s: float = 0.0) -> None:
        check_batch(job.batch, num_train)
        self._job = job
        self.num_train = num_train
        self._member = member
        self.trained = TrainedTime(spent_s)
        self.num_steps = self.num_epochs = 0  # including those before a resume
        self.num_samples = 0  # since the resume
        self.data_epoch = 0  # the epoch that was begun last
        self.metrics: dict[str, float] = {}
        self._remaining: dict[int, tuple[Span, ...]] = {}  # the samples left in started epochs
        self._anchor_epoch: int | None = None  # of a resumed group; see `epoch_order`
        self._uncommitted: tuple[Span, ...] = ()
        self._loss_sum, self._num_summed = 0.0, 0  # in the current epoch
        self._evaluated_epoch = 0
        self._evaluated_step = -1
        self._limits = Limits(job.until)
        self.patience = Patience(job)
        self._recent_loss = RecentLoss()
        self._speed = RecentSpeed()

    def restore(self, meta: Mapping[str, Any]) -> None:
        """Continue from a checkpoint, which may be that of several agents."""
        self.num_epochs, self._remaining = epoch_progress(meta, self.num_train)
        self._anchor_epoch = meta.get("anchor_epoch")
        self.num_steps = meta["num_steps"]
        self._evaluated_epoch = meta.get("evaluated_epoch", self.num_epochs)
        self._loss_sum, self._num_summed = meta.get("loss_sum", 0.0), meta.get("num_summed", 0)

    def checkpoint_meta(self, layout: Layout, order_digest: int) -> dict[str, Any]:
        """Return the metadata from which `restore` continues."""
        return {
            "round": self.num_steps,
            "num_steps": self.num_steps,
            "num_epochs": self.num_epochs + self.is_epoch_complete,
            "num_train": self.num_train,
            "order_digest": order_digest,
            "digest_version": DIGEST_VERSION,
            "free": {str(epoch): spans for epoch, spans in self._remaining.items() if spans},
            **({} if self._anchor_epoch is None else {"anchor_epoch": self._anchor_epoch}),
            "loss_sum": 0.0 if self.is_epoch_complete else self._loss_sum,
            "num_summed": 0 if self.is_epoch_complete else self._num_summed,
            "evaluated_epoch": self._evaluated_epoch,
            "layout": describe_layout(layout),
            "metrics": self.metrics,
            "job": self._job.model_dump(by_alias=True, mode="json"),
        }

    # -- training ---------------------------------------------------------------------------------

    def begin_epoch(self) -> Lease:
        """Make the earliest unfinished epoch the `data_epoch`, and return its remaining samples."""
        self.data_epoch = min(self._remaining, default=self.num_epochs)
        spans = self._remaining.setdefault(self.data_epoch, ((0, self.num_train),))
        return self._lease(spans)

    def _lease(self, spans: tuple[Span, ...]) -> Lease:
        return Lease(spans, self._job.batch, anchor_epoch=self._anchor_epoch)

    def later_leases(self) -> Iterator[tuple[int, Lease]]:
        """Return what `begin_epoch` will return from now on, with the number of each epoch."""
        begun = sorted(self._remaining.items())
        whole = ((0, self.num_train),)
        later = ((epoch, whole) for epoch in count(self.num_epochs + len(begun)))
        return ((epoch, self._lease(spans)) for epoch, spans in chain(begun, later))

    def add_step(self, number: int, num_samples: int, loss: float) -> None:
        """Record the step with this number, which has trained on the next samples of the epoch."""
        self.add_samples(number, num_samples)
        self.add_loss(number, num_samples, loss)

    def add_samples(self, number: int, num_samples: int) -> None:
        """Record a step whose loss is not known yet. Call `add_loss` before it is reported."""
        epoch = self.data_epoch
        trained, self._remaining[epoch] = split_spans(self._remaining[epoch], num_samples)
        self._uncommitted = merge_spans([*self._uncommitted, *trained])
        self.num_steps = number
        self.num_samples += num_samples

    def add_loss(self, number: int, num_samples: int, loss: float) -> None:
        """Record the mean loss of the step with this number."""
        self._loss_sum += loss * num_samples
        self._num_summed += num_samples
        self._recent_loss.add(loss, num_samples, number)

    @property
    def epoch_loss(self) -> float:
        """The mean loss of the current epoch so far."""
        return self._loss_sum / max(1, self._num_summed)

    @property
    def is_epoch_complete(self) -> bool:
        """Whether the current epoch has no samples left, so that `end_epoch` is due."""
        return self._remaining.get(self.data_epoch) == ()

    def commit(self) -> events.Committed | None:
        """Report the samples since the last call, if there are any, for `coterie audit`.

        Call it before each checkpoint and before `end_epoch`, because a resume undoes whole events.
        """
        if not self._uncommitted:
            return None
        leases = {self._member: self._uncommitted}
        self._uncommitted = ()
        return events.Committed(
            last_round=self.num_steps, data_epoch=self.data_epoch, leases=leases
        )

    def end_epoch(self) -> events.Epoch:
        """Count the current epoch as complete."""
        event = events.Epoch(data_epoch=self.data_epoch, loss=self.epoch_loss, steps=self.num_steps)
        del self._remaining[self.data_epoch]
        self.num_epochs += 1
        self._loss_sum = 0.0
        self._num_summed = 0
        return event

    # -- evaluation -------------------------------------------------------------------------------

    @property
    def is_evaluation_due(self) -> bool:
        """Whether `score_every` epochs have ended since the last evaluation."""
        return self.num_epochs - self._evaluated_epoch >= self._job.score_every

    @property
    def is_evaluated(self) -> bool:
        """Whether `metrics` describes the current weights."""
        return self._evaluated_step == self.num_steps

    def add_evaluation(
        self,
        metrics: dict[str, float],
        duration_s: float,
        baseline: Mapping[str, Any] | None = None,
    ) -> events.Scores:
        """Record the metrics of the current weights."""
        self.metrics = metrics
        self.patience.add(self.num_steps, metrics)
        self._evaluated_epoch, self._evaluated_step = self.num_epochs, self.num_steps
        return events.Scores(
            round=self.num_steps,
            member=self._member,
            metrics=metrics,
            seconds=duration_s,
            baseline=baseline or events.OPTIONAL,
            epochs=self.num_epochs,
            steps=self.num_steps,
        )

    # -- progress ---------------------------------------------------------------------------------

    @property
    def epochs_done(self) -> float:
        """The number of epochs, including fractions of unfinished ones."""
        trained = (self.num_train - count_positions(spans) for spans in self._remaining.values())
        return self.num_epochs + sum(num / self.num_train for num in trained)

    def _done(self, elapsed_s: float) -> dict[str, float]:
        minutes = self.trained.total_s(elapsed_s) / 60
        return {"epochs": self.epochs_done, "steps": self.num_steps, "minutes": minutes}

    def fraction(self, elapsed_s: float) -> float | None:
        """Return how much of the nearest limit is done, or None if only metrics end the run."""
        return self._limits.fraction(self._done(elapsed_s))

    def reached_limit(self, elapsed_s: float) -> str:
        """Describe the first limit of `until` that is reached, or return "" if there is none."""
        return self._limits.reached(self._done(elapsed_s), self.metrics) or self.patience.reached()

    def start_event(self, strategy: str) -> events.Run:
        """Describe the run at its start."""
        return events.Run(
            agents=self._job.agents.num_requested or 1,
            batch=self._job.batch,
            num_train=self.num_train,
            strategy=strategy,
            until=self._job.until,
        )

    def progress(self, elapsed_s: float, learning_rate: float | None) -> events.Progress:
        """Report the progress. The speed and the time left are measured from the first call."""
        done = self._done(elapsed_s)
        return events.Progress(
            round=self.num_steps,
            steps=self.num_steps,
            data_epoch=self.num_epochs,
            epochs=done["epochs"],
            loss=self._recent_loss.report(),
            learning_rate=learning_rate,
            samples=self.num_samples,
            per_s=self._speed.update(elapsed_s, self.num_samples),
            elapsed_s=elapsed_s,
            trained_s=60 * done["minutes"] if "minutes" in self._job.until else events.OPTIONAL,
            eta_s=self._limits.time_left_s(elapsed_s, done),
            fraction=self._limits.fraction(done),
            metrics=self.metrics,
        )

    def summary(self, elapsed_s: float, strategy: str, shares: Mapping[str, int]) -> events.Summary:
        """Return the results that every loop reports."""
        return events.Summary(
            accuracy=self.metrics.get("accuracy"),
            metrics=self.metrics,
            agents=len(shares),
            shares=shares,
            strategy=strategy,
            per_s=self.num_samples / elapsed_s,
            steps=self.num_steps,
            epochs=self.num_epochs,
            seconds=elapsed_s,
        )
