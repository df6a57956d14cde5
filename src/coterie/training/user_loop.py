"""The interface through which a learner calls the user's own training loop."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Literal, Protocol

from torch import nn
from torch.optim import Optimizer

from coterie.cluster.transport.control.messages import StopSignal
from coterie.errors import CoterieError, NonFiniteError
from coterie.leases import Lease, clip_spans, cut_round

# Expected samples of this step and of later ones; computed only where batches are prefetched.
UpcomingBatches = Callable[[], Sequence[Sequence[int]]]
Successor = Literal["next step", "same step", "end of epoch"]
# Receives the number of a round that begins, the name of this agent, and the leases of all agents.
CountRound = Callable[[int, str, Mapping[str, Lease]], None]


@dataclass(frozen=True)
class RoundPlan:
    """The leases of a round whose steps follow the batches of a script's loader.

    >>> leases = {"a": Lease(((0, 3),), 3, grid=4), "b": Lease(((3, 4),), 1, grid=4)}
    >>> RoundPlan("a", leases).step_after(0), RoundPlan("a", leases).positions(1, 8)
    (1, [4, 5, 6])
    """

    agent: str
    leases: Mapping[str, Lease]

    @property
    def grid(self) -> int:
        """The number of positions in a whole step."""
        return next(iter(self.leases.values())).grid

    @cached_property
    def last_step(self) -> int:
        """The number, within the epoch, of the round's last step."""
        return (max(k.spans[-1][1] for k in self.leases.values() if k.spans) - 1) // self.grid

    @property
    def first_own_step(self) -> int:
        """The number of this agent's first step, or of the round's last one if it has none."""
        own = self.leases[self.agent].spans if self.agent in self.leases else ()
        return own[0][0] // self.grid if own else self.last_step

    def step_after(self, number: int) -> int:
        """Return the number of the step that this agent is expected to take after this one."""
        own = self.leases[self.agent].spans if self.agent in self.leases else ()
        later = clip_spans(own, (number + 1) * self.grid, (self.last_step + 1) * self.grid)
        return later[0][0] // self.grid if later else self.last_step + 1

    def positions(self, number: int, num_positions: int) -> list[int]:
        """Return this agent's positions in a step, if the shares stay as they are."""
        leases = self._leases_at(number, num_positions)
        spans = leases[self.agent].spans if self.agent in leases else ()
        return [position for start, stop in spans for position in range(start, stop)]

    def own_positions(self, number: int) -> list[int]:
        """Return the positions that this agent has leased in one of the round's steps."""
        own = self.leases[self.agent].spans if self.agent in self.leases else ()
        spans = clip_spans(own, number * self.grid, (number + 1) * self.grid)
        return [position for start, stop in spans for position in range(start, stop)]

    def has_agents_of(self, earlier: RoundPlan, num_positions: int) -> bool:
        """Return whether an earlier round's shares would give samples to the same agents."""
        expected = earlier._leases_at(self.last_step, num_positions)
        return expected.keys() == self.leases.keys() and all(
            bool(lease.spans) == bool(expected[name].spans) for name, lease in self.leases.items()
        )

    def _leases_at(self, number: int, num_positions: int) -> dict[str, Lease]:
        step = number * self.grid, min((number + 1) * self.grid, num_positions)
        return cut_round([step], {name: lease.batch for name, lease in self.leases.items()})


class LoopEnded(CoterieError):
    """The user's own loop has ended and takes no further batch."""


class StepSkipped(NonFiniteError):
    """The user's own loop skipped a step, as gradient scalers do. This is not a failure."""


class ScriptRaised(Exception):
    """The script with the user's own loop raised an exception, and has ended."""

    def __init__(self, error: Exception, is_certain_elsewhere: bool, advice: str = "") -> None:
        super().__init__(str(error))
        self.error = error
        self.is_certain_elsewhere = is_certain_elsewhere  # other agents will raise it too
        self.advice = advice  # follows the remedy for the error


class UserLoop(Protocol):
    """The user's own loop, which holds a model and computes its gradients."""

    model: nn.Module
    optimizer: Optimizer
    batch_size: int  # samples of one step over all agents
    upcoming_batches: UpcomingBatches
    batch_ratio: float  # the samples of a global step divided by this agent's samples
    round_plan: RoundPlan | None
    keeps_whole: bool  # whether this round must not cut micro-batches

    @property
    def num_positions(self) -> int | None:
        """The length of an epoch if the loop takes positions, or None if it takes indices."""

    @property
    def reads_ahead(self) -> bool:
        """Whether the loop fetches a batch of the next step before the current step ends."""

    def expect_read_ahead(self) -> None:
        """Tell the loop that the same script has read ahead on another agent."""

    def begin_round(self) -> None:
        """Note that the attributes above describe a new round."""

    @property
    def num_unseen_steps(self) -> int | None:
        """The remaining steps of the round, if the loop must pass through all of them."""

    def idle_step(self, data_epoch: int, followed_by: Successor = "next step") -> None:
        """Let the loop take a step on batches that do not count, and leave no gradient.

        `followed_by` says what a loop receives if it prefetches during that step.
        """

    def holds_wrong_batch(self, data_epoch: int, has_common_steps: bool) -> bool:
        """Return whether the loop has prefetched a batch that does not fit the current round."""

    def undo_turns(self) -> None:
        """Undo the optimizer steps that the loop has taken in a round that is cancelled."""

    @property
    def weight(self) -> float | None:
        """The divisor of the last step's loss, or None if the loss is a mean over samples."""

    @property
    def has_single_backward(self) -> bool:
        """Whether a step takes one backward pass, after which its gradient may be final."""

    def compute_gradient(self, indices: Sequence[int], data_epoch: int) -> float:
        """Leave the mean gradient of these samples in the model, and return the loss or NaN.

        Raises:
            StepSkipped: If the loop skips the batch.
            LoopEnded: If the loop has ended.
        """

    def finish_gradient(self) -> None:
        """Apply what the loop asked for, such as clipping, to the gradient before the step."""

    def request_epoch(self, data_epoch: int) -> bool:
        """End all earlier epochs, and return whether the loop begins this one."""

    def end(self, signal: StopSignal | None) -> None:
        """End or interrupt the loop, and return once its script has come to its end."""
