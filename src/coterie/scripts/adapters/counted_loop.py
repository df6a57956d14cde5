"""The training loop of a framework that counts its own steps, as the worker sees it.

Such a framework must pass through every step on every agent. The loop therefore translates the
worker's requests into a step number and a share of that step. The leased positions matter only in
timed rounds, which `timed_steps` describes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace

from torch import Tensor, nn
from torch.optim import Optimizer

from coterie.errors import Aborted
from coterie.leases import Lease
from coterie.scripts.adapters.step_shares import RoundSteps, round_shares
from coterie.scripts.user_loop.loop import ScriptLoop
from coterie.scripts.user_loop.steps.step_share import Share
from coterie.scripts.user_loop.thread_handoff import EpochRequest, StepRequest
from coterie.training.parameter_vector import named_parameters
from coterie.training.user_loop import LoopEnded


class CountedLoop(ScriptLoop):
    """Tells which step the worker requests, and takes the gradient of that step."""

    def __init__(
        self,
        model: nn.Module,
        optimizer: Optimizer,
        step_size: int,
        epoch_size: int,
        first_step: int,
        is_behind: Callable[[], bool],
        warn: Callable[[str], None],
    ) -> None:
        super().__init__(model, optimizer, step_size, warn=warn)
        self._epoch_size = epoch_size
        self._is_behind = is_behind
        self.round_steps = RoundSteps(0, first_step, first_step)
        self._unrequested = deque[tuple[int, Share]]()  # this agent's steps in the round
        self._requested = first_step, Share()
        self.gradient_norm: Tensor | None = None  # of the last combined gradient, before clipping
        self.is_computing = False
        self._abort: Aborted | None = None  # of the current round
        # Returns the step for some leased positions of an epoch, or None in fixed rounds.
        self.timed_step: Callable[[Sequence[int], int], int | None] = lambda *_: None

    # -- called by the worker ---------------------------------------------------------------------

    @property
    def num_positions(self) -> int:
        return self._epoch_size

    def begin_round(self) -> None:
        """Do nothing, because `count_round` assigns the round's steps."""

    def compute_gradient(self, indices: Sequence[int], data_epoch: int) -> float:
        if (number := self.timed_step(indices, data_epoch)) is not None:
            self._requested = number, Share(0, 1)
            self.keeps_whole = False
        elif self._abort is not None:  # the worker tries again after a streamed gradient
            raise self._abort
        else:
            self._requested = self._unrequested.popleft()
        self.num_epochs = data_epoch + 1
        return super().compute_gradient(indices, data_epoch)

    def idle_step(self, data_epoch: int, followed_by: object = None) -> None:
        self.optimizer.zero_grad()
        self.compute_gradient((), data_epoch)

    def finish_gradient(self) -> None:
        norms = [clip() for clip in self._clips]
        self.gradient_norm = norms[-1] if norms else None
        if self.calls is not None:
            self._keep_applied()

    def count_round(self, number: int, agent: str, leases: Mapping[str, Lease]) -> None:
        """Assign the framework's next steps to a round that begins."""
        self._abort = None
        shares = [replace(s, keeps_whole=self.keeps_whole) for s in round_shares(leases, agent)]
        self.round_steps = self.round_steps.followed_by(number, len(shares))
        steps = list(enumerate(shares, self.round_steps.start))
        self._unrequested = deque([step for step in steps if step[1].fraction] or steps[-1:])

    # -- called by the script ---------------------------------------------------------------------

    @property
    def is_behind(self) -> bool:
        return self._is_behind()

    @property
    def is_in_step(self) -> bool:
        return self.is_computing

    @property
    def requested(self) -> tuple[int, Share] | None:
        """The step that the worker waits for and this agent's share of it, if there is one."""
        return self._requested if isinstance(self._request, StepRequest) else None

    def accept_epochs(self, unless: Callable[[], bool]) -> None:
        """Tell the worker that the loop continues, until it requests a step or the run ends."""
        while isinstance(self._request, EpochRequest) and not unless():
            self._request = self.handoff.answer(True)
            self._parameters = [p for _, p in named_parameters(self.model, self.optimizer)]
        self._end_script_if_stopped()

    def decline(self) -> None:
        """Respond to the worker without training, and wait for its next request."""
        self.is_computing = False
        if isinstance(self._request, StepRequest):
            self._answer_request(LoopEnded("the loop waits for a barrier"))
        else:
            self._request = self.handoff.answer(True)
        self._end_script_if_stopped()

    def begin_step(self) -> None:
        """Forget the clipping of the previous step."""
        self._clips = []
        self.hide_applied()
        self.num_batches += 1

    @contextmanager
    def keeping_clips(self) -> Iterator[None]:
        """Carry the clipping that the script has requested over to the repetition of its step."""
        clips = self._clips
        yield
        self._clips = clips

    @contextmanager
    def deferring_interruption(self) -> Iterator[None]:
        """Leave the interruption to a later call if the run is stopped within this block."""
        interruption, self.interruption = self.interruption, None
        try:
            yield
        finally:
            self.interruption = interruption

    def clip_now(self) -> None:
        """Apply the clipping that belongs to a micro-batch, and not to the combined gradient."""
        clips, self._clips = self._clips, []
        if clips and self.gradients():
            self.edits.compare()
            self.edits.forget()
            self.edits.has_edits = True
            for clip in clips:
                clip()

    def submit(self, loss: float, weight: float | None) -> None:
        """Respond with the gradient in the model, and wait until the agents have stepped."""
        self.weight = weight
        self.has_stepped = True
        self.is_computing = False
        self.num_step_calls = self.num_step_calls + 1
        self._num_dropped = 0
        self._answer_request(loss)
        self._show_applied()
        self._end_script_if_stopped()

    def skip(self) -> None:
        """Respond without a gradient, as after an overflow in half precision."""
        self.is_computing = False
        self._skip_step()
        self._end_script_if_stopped()

    def abort(self) -> None:
        """Make all agents compute this step again, with the shares that hold by then."""
        self.is_computing = False
        self._abort = Aborted("the loss needs whole micro-batches")
        self._answer_request(self._abort)
        self._end_script_if_stopped()

    def gradients(self) -> list[Tensor]:
        """Return the gradients that the shared parameters have."""
        return [p.grad for p in self._parameters if p.grad is not None]
