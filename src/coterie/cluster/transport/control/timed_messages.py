"""The messages of timed rounds, in which each agent trains from its own queue of samples."""

from __future__ import annotations

from typing import Literal, NamedTuple

from pydantic import Field

from coterie.cluster.transport.control.message_base import Count, NonNegative, WireMessage
from coterie.leases import Span


class OpenQueue(WireMessage):
    """Starts an agent's local steps from the global model, and closes any earlier queue."""

    kind: Literal["open-queue"] = "open-queue"
    group_version: int
    queue: str  # an ID that no other queue of the run has
    strategy: str


class LeaseScaling(NamedTuple):
    """How to scale the steps of a queue. See `training.step_scaling`."""

    gain: float  # the group's progress for each sample, relative to one machine's
    job_steps: float  # that the group trains while an agent trains a whole batch
    job_batch: int
    waits: bool = False


class QueuedLease(WireMessage):
    """Appends samples to a queue. It may be sent twice, and may overtake other orders."""

    kind: Literal["queued-lease"] = "queued-lease"
    queue: str
    number: int  # of the leases before it
    data_epoch: int
    spans: tuple[Span, ...]
    batch: int
    first_step: float  # the group's expected step when the agent begins these samples
    last_step: float  # and when it ends them
    epoch_loss: float | None = None  # this and the next two are as in `Block`
    epoch_scores: dict[str, float] = Field(default_factory=dict)
    anchor_epoch: int | None = None
    scaling: LeaseScaling | None = None

    @property
    def waits(self) -> bool:
        """Whether the agent begins its next lease only once its steps are committed."""
        return self.scaling is not None and self.scaling.waits


class KeepChunks(WireMessage):
    """Names the chunks that an agent without the data should fetch, in order."""

    kind: Literal["keep-chunks"] = "keep-chunks"
    anchor_epoch: int
    chunks: tuple[int, ...]


class CloseQueue(WireMessage):
    """Ends an agent's local steps, and discards those that no round has committed."""

    kind: Literal["close-queue"] = "close-queue"
    queue: str


class EndRound(WireMessage):
    """Asks an agent to average its parameters with those of the others now.

    The log records each epoch separately, so the round has one round number for each open epoch.
    """

    kind: Literal["end-round"] = "end-round"
    group_version: int
    queue: str  # The steps of any other queue do not count.
    first_round: int
    num_untrained: dict[int, int]  # by epoch, in ascending order
    num_steps: int  # that earlier rounds have committed
    batch: int  # the samples that count as one step
    strategy: str
    is_last: bool = False  # whether the queue is closed with this round
    is_probe: bool = False  # whether an agent that would wait takes one step during the exchange
    trust: dict[str, float] = Field(default_factory=dict)  # this and the next two are as in `Block`
    digest: bool = False
    sketch: bool = False

    @property
    def last_round(self) -> int:
        """The number of the round's last epoch."""
        return self.first_round + len(self.num_untrained) - 1


class QueueProgress(WireMessage):
    """The agent has finished a lease of its queue, or cannot continue."""

    kind: Literal["queue-progress"] = "queue-progress"
    queue: str
    num_finished: Count  # leases
    num_samples: Count = 0  # in the newest of them, or 0 if this message is a repetition
    seconds: NonNegative = 0.0
    loss: float = 0.0
    has_failed: bool = False  # whether its values are not finite


class ScaledRound(NamedTuple):
    """What an agent has measured in a scaled round. See `planner.cost.drift`."""

    drift: float | None  # is None if it took no step during the exchange
    load: NonNegative  # the sum of gain² · job steps over its steps
    num_gradients: NonNegative  # whose noise its update averages, through steps and momentum
    is_sparse: bool = False  # whether Adam trains almost only rare features


class TrainedEpoch(NamedTuple):
    """What all agents have trained of one epoch in a round."""

    spans: dict[str, tuple[Span, ...]]  # by agent
    loss_sum: float


TimedOrder = OpenQueue | QueuedLease | KeepChunks | CloseQueue | EndRound
