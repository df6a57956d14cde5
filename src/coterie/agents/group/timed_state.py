"""What an agent remembers between timed rounds: the queues, the speeds and a common clock.

The shape suffix N stands for the trainable parameters.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from torch import Tensor

from coterie.leases import Lease, Span, chunk_spans, count_positions, count_steps, split_spans
from coterie.sync.sample_queues import KeptSamples, Queues, round_fraction
from coterie.training.learned_buffers import LearnedBuffers
from coterie.training.learner import ModelLearner
from coterie.training.step_schedule import StepSchedule
from coterie.transport.control.messages import Block


class TimedBlock:
    """One agent's progress through a block of timed rounds."""

    def __init__(self, order: Block, name: str, learner: ModelLearner) -> None:
        assert order.first_step is not None
        self.order = order
        self.name = name
        self.schedule = StepSchedule(learner)
        self.share = order.shares.get(name, 1)
        self.batch = sum(order.shares.values())
        self.last_round = order.first_round + len(order.rounds) - 1
        self.first_step = order.first_step
        self.num_samples = count_positions(order.spans)
        self.last_step = self.first_step + count_steps(self.num_samples, self.batch)
        # The queues and their total size are those after the last committed round.
        self.queues: Queues = {agent: lease.spans for agent, lease in order.rounds[0].items()}
        self.num_left = self.num_samples
        self.num_taken = 0  # from this agent's queue since then
        self.num_reserved = 0  # what it may take in a round until the previous result arrives
        self.kept = _kept_samples(order, learner)

    @property
    def own_spans(self) -> tuple[Span, ...]:
        """The positions in this agent's queue that it has not trained on yet."""
        return split_spans(self.queues.get(self.name, ()), self.num_taken)[1]

    @property
    def own_lease(self) -> Lease:
        """The rest of this agent's queue, as a lease."""
        return Lease(self.own_spans, self.share, anchor_epoch=self.order.anchor_epoch)

    @property
    def committed_step(self) -> int:
        """The number of steps that the run has committed, as the coordinator counts them."""
        return self.last_step - count_steps(self.num_left, self.batch)

    def estimated_step(self, own_fraction: float) -> int:
        """Estimate the group's step, if this agent trains a given fraction of all samples."""
        num_trained = self.num_samples - self.num_left + self.num_taken / own_fraction
        return min(self.last_step - 1, self.first_step + round(num_trained / self.batch))

    def fraction_of(self, round_number: int) -> float:
        """Return a round's fraction of the time that is left when it begins."""
        return round_fraction(self.last_round - round_number + 1)


def _kept_samples(order: Block, learner: ModelLearner) -> KeptSamples | None:
    if not order.chunks or order.anchor_epoch is None:
        return None
    samples = learner.sample_order
    positions = chunk_spans(samples.num_train, samples.seed, order.data_epoch, order.anchor_epoch)
    spans = {name: tuple(positions[chunk] for chunk in own) for name, own in order.chunks.items()}
    return KeptSamples(spans, order.num_usable)


@dataclass
class RoundClock:
    """The timing of one group's rounds.

    The machines' clocks need not agree. All agents receive a result at about the same moment, and
    they tell each other their times relative to that moment.
    """

    group_version: int = -1
    anchor_s: float = 0.0  # when the last result arrived
    began_s: float = 0.0  # when the group began its current round
    speeds: Mapping[str, float] = field(default_factory=dict)  # samples per second, by agent
    changing_buffers: set[int] | None = None  # None until the first round has shown them
    open_blocks: list[TimedBlock] = field(default_factory=list)  # with uncommitted rounds
    sent_params_N: Tensor | None = None  # the local parameters at the end of the pending round
    sent_buffers: list[Tensor] = field(default_factory=list)
    sent_at_s: float = 0.0

    def discard_open_rounds(self, buffers: LearnedBuffers) -> None:
        """Forget the steps since the last committed round."""
        if self.open_blocks:
            self.open_blocks[0].schedule.rewind_to(self.open_blocks[0].committed_step)
            buffers.restore_committed()
            self.sent_buffers = buffers.copies()  # A peer may still send the pending result.
        self.open_blocks = []
        self.sent_params_N = None
