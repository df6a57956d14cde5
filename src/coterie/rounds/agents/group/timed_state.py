"""Holds an agent's upcoming batches, and the local steps that it has not exchanged yet."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

from coterie.cluster.transport.control.timed_messages import QueuedLease, QueueProgress
from coterie.leases import Span, count_positions, split_spans
from coterie.sync.sample_queues import next_batch_size
from coterie.training.global_buffers import GlobalBuffers
from coterie.training.learner import ModelLearner
from coterie.training.local_state import LocalState
from coterie.training.started_step import StartedStep
from coterie.training.step_scaling import StepScale
from coterie.training.step_schedule import StepSchedule


class QueuedBatch(NamedTuple):
    """The samples of one local step."""

    lease: QueuedLease
    spans: tuple[Span, ...]
    indices: list[int]
    group_step: int  # which a per-step schedule follows
    ends_lease: bool


class TakenStep(NamedTuple):
    """The record of a local step."""

    data_epoch: int
    spans: tuple[Span, ...]
    num_samples: int
    weight: float  # its samples, or what else its loss is the mean of
    loss_sum: float
    compute_s: float
    wall_s: float  # including the wait for samples
    excess_cost: float  # see RoundReport
    padding_s: float
    load: float  # see ScaledRound
    scale: StepScale | None


class RunningStep(NamedTuple):
    """A local step whose loss has not been read."""

    started: StartedStep
    record: TakenStep  # without the loss, and with the times of the host
    indices: list[int]


class StepQueue:
    """The batches that an agent may train on. Create it while the learner has the global model.

    The learner's parameters are always the global ones plus the changes of the steps in `taken`
    and `running`. No step is running while the agent carries out an order.
    """

    def __init__(self, queue_id: str, learner: ModelLearner) -> None:
        self.id = queue_id
        self.batches: deque[QueuedBatch] = deque()
        self.newest: QueuedLease | None = None  # Its scaling applies to all batches at once.
        self.taken: list[TakenStep] = []
        self.running: deque[RunningStep] = deque()
        self.num_probed = 0  # the steps in `taken` whose exchange may overlap with one more
        self.unreported: list[TakenStep] = []
        self.is_within_lease = False
        self.has_unfinished_step = False  # It stays set if a step raises an error.
        self.num_finished = 0  # leases
        self.failure = ""  # why its values are not finite
        self.buffers = buffers = GlobalBuffers(learner.model)
        trained = learner.trained.parameters
        self.local = LocalState(learner.model, lambda: [*trained, *buffers.tensors()])
        self.schedule = StepSchedule(learner)
        self.stepped_at_s: float | None = None
        self.longest_gap_s = 0.0  # between two steps, since the group was aborted
        self._learner = learner
        self._order = learner.sample_order
        self._num_received = 0

    @property
    def can_step(self) -> bool:
        """Whether there is a batch to train on now."""
        if self.failure or not self.batches or self.newest is None:
            return False
        # The coordinator ends the round only if it has heard of all these steps.
        has_steps = len(self.taken) + len(self.running) > self.num_probed
        return not (self.newest.waits and has_steps and not self.is_within_lease)

    def add(self, lease: QueuedLease) -> None:
        """Append a lease if it is the next one of this queue, and read its samples ahead."""
        if (lease.queue, lease.number) != (self.id, self._num_received):
            return
        self._num_received += 1
        self.newest = lease
        rest = lease.spans
        steps_per_sample = (lease.last_step - lease.first_step) / count_positions(rest)
        while num_left := count_positions(rest):
            spans, rest = split_spans(rest, next_batch_size(num_left, lease.batch))
            indices = self._order.indices(lease.data_epoch, spans, (), lease.anchor_epoch)
            group_step = round(lease.last_step - num_left * steps_per_sample)
            self.batches.append(QueuedBatch(lease, spans, indices, group_step, not rest))
        self._learner.inputs.expect([batch.indices for batch in self.batches])

    def progress(self) -> QueueProgress:
        """Return the message that tells the coordinator how many leases are trained."""
        return QueueProgress(
            queue=self.id, num_finished=self.num_finished, has_failed=bool(self.failure)
        )

    def finish_lease(self) -> QueueProgress:
        """Count the current lease as finished, and return the message that reports it.

        Its last step may still be running, because the coordinator plans with the steps that the
        agent has begun. The loss and the time of that step then enter the next message.
        """
        steps, self.unreported = self.unreported, []
        self.num_finished += 1
        if not steps:
            return self.progress()
        num_samples = sum(step.num_samples for step in steps)
        return QueueProgress(
            queue=self.id,
            num_finished=self.num_finished,
            num_samples=num_samples,
            seconds=sum(step.wall_s for step in steps),
            loss=sum(step.loss_sum for step in steps) / num_samples,
        )

    @contextmanager
    def rewound(self) -> Iterator[None]:
        """Hide the uncommitted steps temporarily, except in the trained parameters."""
        with self.schedule.rewound(), self.buffers.loaded(), self.local.loaded():
            yield
