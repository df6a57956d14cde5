"""Connects a script's training loop to the worker thread.

The worker requests gradients (see `UserLoop`), and the prepared loader and optimizer respond from
the script. Only one of the two threads runs at a time, so they need no locks.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from itertools import pairwise
from queue import SimpleQueue
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from coterie.agents.user_loop.micro_batches import MicroBatchWeights, split_batch
from coterie.agents.user_loop.proxies import GradientVersions, OptimizerProxy, gradient_versions
from coterie.agents.user_loop.script_calls import Clip, SeenLoss, clip_norm
from coterie.agents.user_loop.summed_loss import SummedLosses
from coterie.errors import NonFiniteError, TrainingError
from coterie.machine.torch_internals import BatchNorm
from coterie.training.parameter_vector import named_parameters
from coterie.training.user_loop import LoopEnded, ScriptRaised, StepSkipped, UpcomingBatches
from coterie.transport.control.messages import UserLoopEnded, WireMessage

MAX_DROPPED_BATCHES = 20  # in a row: a gradient scaler has found its scale by then
MAX_LATE_EPOCHS = 10_000  # that a script may begin after the run has ended
NO_STEP_ERROR = (
    "The script takes batches from the prepared loader without calling optimizer.step(). If it "
    "skips batches that are smaller than batch_size, remove that check, because each agent "
    "receives only its part of a batch."
)


@dataclass(frozen=True)
class StepRequest:
    """Asks the script for the gradient on these micro-batches. The response is the loss."""

    data_epoch: int
    micro_batches: tuple[Sequence[int], ...]


@dataclass(frozen=True)
class EpochRequest:
    """Asks the script to end all earlier epochs. The response is whether it begins this one."""

    data_epoch: int


@dataclass(frozen=True)
class EndRequest:
    """Tells the script that no further requests will come. `error` is set if the worker failed."""

    error: BaseException | None = None
    is_abrupt: bool = False  # the worker has left without handing over the final weights


LoopRequest = StepRequest | EpochRequest | EndRequest
StartWorker = Callable[[], LoopRequest]


class ThreadHandoff:
    """Passes requests from the worker's thread to the script's thread, and responses back.

    >>> handoff, answers = ThreadHandoff(), []
    >>> handoff.start_worker(lambda: answers.append(handoff.ask(EpochRequest(0))))
    EpochRequest(data_epoch=0)
    >>> handoff.answer(True), answers
    (EndRequest(error=None, is_abrupt=True), [True])
    """

    def __init__(self) -> None:
        self._requests: SimpleQueue[LoopRequest] = SimpleQueue()
        self._answers: SimpleQueue[Any] = SimpleQueue()
        self.is_finished = False  # whether the worker has ended

    def ask(self, request: LoopRequest) -> Any:
        """Send a request from the worker, and return the response or raise it if it is an error."""
        self._requests.put(request)
        answer = self._answers.get()
        if isinstance(answer, Exception):
            raise answer
        return answer

    def start_worker(self, run_loop: Callable[[], object]) -> LoopRequest:
        """Start the worker in a thread, and return its first request."""

        def run() -> None:
            error: BaseException | None = None
            try:
                run_loop()
            except BaseException as raised:  # for the loop, which waits
                error = raised
            self.is_finished = True
            self._requests.put(EndRequest(error, is_abrupt=True))

        threading.Thread(target=run, daemon=True).start()
        return self._requests.get()

    def answer(self, answer: Any) -> LoopRequest:
        """Respond from the script's thread, and wait for the next request."""
        self._answers.put(answer)
        return self._requests.get()


class ScriptLoop:
    """The state of a script's training loop on one agent.

    A batch has `batch_size` samples over all agents, and a step takes `accumulate` batches.
    """

    def __init__(
        self, model: nn.Module, optimizer: Optimizer, batch_size: int, accumulate: int = 1
    ) -> None:
        self.model, self.optimizer = model, optimizer
        self.accumulate, self.batch_size = accumulate, batch_size * accumulate
        has_norm = any(isinstance(part, BatchNorm) for part in model.modules())
        self._min_samples = 2 if has_norm else 1  # one sample has no variance
        self.handoff = ThreadHandoff()
        self.num_epochs = 0  # that the loop has begun
        self.is_in_epoch = False
        self.max_norm = math.inf  # to clip the gradient to before a step
        self.weights = MicroBatchWeights(self._gradients, accumulate)
        self._clips: list[Clip] = []  # that the script asked for since the last batch
        self._parameters = [p for _, p in named_parameters(model, optimizer)]
        self.loss = math.nan  # of the current batch, if the loop reports it
        self.seen_loss = SeenLoss()  # of the current step, where it does not
        self.has_had_batch = False  # ever
        self.has_stepped = False  # in this epoch
        self.upcoming_batches: UpcomingBatches = tuple
        self._is_discarding = False
        self._request: LoopRequest | None = None
        self._num_given = 0  # micro-batches of the request
        self._versions_when_given: GradientVersions = []  # when the last of them was given
        self._is_dropped = False  # whether the loop discarded its gradient
        self._num_dropped = 0  # such batches in a row
        self._num_late_epochs = 0  # begun after the run has ended
        self._init_reading()
        self.summed_losses = SummedLosses()
        self.batch_ratio = 1.0
        self._is_weight_stated = False  # by the script, for the current batch
        self._loss_factor = 1.0  # turns this agent's summed loss into that of the whole batch

    def _init_reading(self) -> None:
        self.num_batches = self.num_step_calls = 0
        self.is_reading = False  # whether the script holds a batch that is not for training
        self.num_ignored_steps = 0  # on such batches
        self.has_missed_step = False  # whether it last began to read after a backward pass
        self._is_epoch_undone = False  # whether the worker has begun an epoch ahead of the script
        self.is_peeking = False  # whether the script has begun an iteration and not yet stepped
        self._discarded = ExitStack()
        self.is_idle = False  # whether the script's latest step was on a batch that does not count

    # -- called by the worker ---------------------------------------------------------------------

    @property
    def has_single_backward(self) -> bool:
        """Whether a step takes one batch."""
        return self.accumulate == 1

    def compute_gradient(self, indices: Sequence[int], data_epoch: int) -> float:
        """Compute the mean gradient on these samples, and return the loss, or NaN if unknown."""
        return float(self.handoff.ask(StepRequest(data_epoch, self._split_batch(indices))))

    def request_epoch(self, data_epoch: int) -> bool:
        """End all earlier epochs, and return whether the script begins this one."""
        return bool(self.handoff.ask(EpochRequest(data_epoch)))

    def finish_gradient(self) -> None:
        """Apply the clipping that the script requested to the combined gradient."""
        for clip in self._clips:
            clip()
        if math.isfinite(self.max_norm):
            clip_norm(self.model.parameters(), self.max_norm)

    def end(self) -> None:
        """End the loop, and wait until the script has finished."""
        self.handoff.ask(EndRequest())

    # -- called by the user's script --------------------------------------------------------------

    @property
    def is_over(self) -> bool:
        """Whether the run has ended."""
        return isinstance(self._request, EndRequest)

    @property
    def is_stopped(self) -> bool:
        """Whether the run has ended for this agent while its weights may be outdated."""
        return isinstance(self._request, EndRequest) and self._request.is_abrupt

    @property
    def is_behind(self) -> bool:
        """Whether the other agents have already finished the epoch that this script began last."""
        match self._request:
            case EpochRequest(data_epoch):
                return data_epoch > self.num_epochs
            case StepRequest(data_epoch):  # steps follow only once a loop has begun their epoch
                return data_epoch >= self.num_epochs + self._is_epoch_undone
        return False

    @property
    def request(self) -> LoopRequest | None:
        """The worker's current request."""
        return self._request

    @property
    def has_begun(self) -> bool:
        """Whether the first epoch has begun."""
        return self._request is not None

    def start_worker(self, start_worker: StartWorker) -> int:
        """Start the worker if needed, and return the number of epochs that the run has finished."""
        if self._request is None:
            self._request = start_worker()
        self._end_script_if_stopped()
        return 0 if isinstance(self._request, EndRequest) else self._request.data_epoch

    def likely_next_batch(self, indices: Sequence[int]) -> Sequence[int]:
        """Return the batch that probably follows this one, or an empty sequence."""
        parts = [part for step in self.upcoming_batches() for part in self._split_batch(step)]
        return next((next_batch for part, next_batch in pairwise(parts) if part == indices), ())

    def enter_epoch(self, start_worker: StartWorker) -> None:
        """Begin an epoch, or continue one in which the script has only peeked at a batch."""
        self.end_peek()
        self.num_epochs += 1
        if not self.has_stepped and self._is_untouched():  # the batch is given again
            self._num_given = 0
        self._num_late_epochs += self.is_over
        if self._num_late_epochs > MAX_LATE_EPOCHS:
            print(
                "coterie: the run has ended. Stopping this script, which does not check "
                "me.should_stop."
            )
            raise SystemExit
        self.is_in_epoch, self.has_stepped, self._is_epoch_undone = True, False, False
        self._parameters = [p for _, p in named_parameters(self.model, self.optimizer)]
        self.start_worker(start_worker)

    @property
    def has_run_backward(self) -> bool:
        """Whether the script has run a backward pass in the current step."""
        return self._is_dropped or bool(self.seen_loss) or not self._is_untouched()

    @property
    def is_only_reading(self) -> bool:
        """Whether the script requests further batches without training on them.

        A script that discards a gradient, or whose gradient is not finite, only skips this step.
        """
        if self.has_stepped or not self.is_in_step or self._is_dropped:
            return False
        if not self.has_run_backward:
            return True
        gradients = self._gradients()
        return bool(gradients) and all(bool(g.isfinite().all()) for g in gradients)

    def undo_epoch(self) -> None:
        """Undo the start of an epoch, so that the next iteration yields its first batch again."""
        self.has_missed_step = self.is_in_step and self.has_run_backward
        self.end_peek()
        self._num_given = 0

    def end_peek(self) -> None:
        """Do not count an iteration that the script has left before its first step.

        The script keeps the batch, and the epoch counts again if it steps on that batch.
        """
        if self.is_peeking:
            self.is_peeking, self._is_epoch_undone = False, self.is_in_step
            self.num_epochs -= 1
        self._discarded.close()

    def pass_over_batch(self) -> None:
        """Drop the current batch without counting it toward the limit of skipped batches."""
        self._num_dropped -= 1

    def raise_if_step_was_missed(self) -> None:
        """Raise TrainingError if the script computed a gradient on a batch without stepping."""
        if self.has_missed_step:
            raise self._missed_step_error()

    def next_batch(self) -> Sequence[int] | None:
        """Return the sample indices of the next batch, or None at the end of the epoch.

        Raises TrainingError where a step is due and the loop has not taken it.
        """
        self._require_step()
        while True:
            match self._request:
                case EpochRequest(data_epoch) if data_epoch < self.num_epochs:
                    self._request = self.handoff.answer(True)
                case StepRequest(data_epoch, parts) if data_epoch < self.num_epochs:
                    return self._give_batch(parts)
                case _:
                    self._end_script_if_stopped()
                    return None

    def _end_script_if_stopped(self) -> None:
        """End the script here, so that it neither evaluates nor saves outdated weights."""
        if isinstance(self._request, EndRequest) and self._request.is_abrupt:
            if self._request.error is not None:
                raise self._request.error
            print("coterie: this agent does not hold the final weights, so its script ends here.")
            raise SystemExit

    @property
    def weight(self) -> float | None:
        """The total weight of the current step's batches, if it is not their number of samples."""
        return self.weights.stated

    def weigh(self, weight: float, is_inferred: bool = False) -> None:
        """Set the weight of the current batch, or raise TrainingError after its backward pass."""
        if self._is_discarding or not self._num_given:
            return
        if not self._is_untouched():
            raise TrainingError(
                "The script calls me.weigh after loss.backward(). Call it before the backward pass."
            )
        self.weights.state(weight)
        self._is_weight_stated = not is_inferred
        self._versions_when_given = gradient_versions(self._parameters)

    @contextmanager
    def backward(self, loss: Tensor) -> Iterator[None]:
        """Scale a loss's summed terms, so that the agents' mean equals the gradient of the
        sum.
        """
        request = self._request
        if not isinstance(request, StepRequest) or not self._num_given or self._is_weight_stated:
            yield
            return
        num_samples = len(request.micro_batches[self._num_given - 1])
        mean_samples = len({i for part in request.micro_batches for i in part}) / self.accumulate
        factor = self.batch_ratio * mean_samples / num_samples
        with self.summed_losses.scaled(loss, num_samples, factor) as is_sum:
            if is_sum and self.weights.stated is not None and self._is_untouched():
                self.weigh(num_samples, is_inferred=True)  # in place of the inferred tokens
            self._loss_factor = self.batch_ratio if is_sum else 1.0
            yield

    def take_over_clip(self, clip: Clip, parameters: Sequence[Tensor]) -> bool:
        """Defer clipping until the gradients are combined. Return False for unshared parameters."""
        own_ids = {id(p) for p in self._parameters}
        is_shared = any(id(p) in own_ids for p in parameters)
        if is_shared and not self._is_discarding:
            self._clips.append(clip)
        return is_shared

    @contextmanager
    def discarding(self) -> Iterator[None]:
        """Discard whatever the script computes inside this context, or until `end_peek`.

        A script may keep an iterator that it has read one batch from, which then never finishes.
        """
        with ExitStack() as self._discarded:
            self._discarded.enter_context(self._restoring_model())
            yield

    @contextmanager
    def _restoring_model(self) -> Iterator[None]:
        saved_buffers = [buffer.clone() for buffer in self.model.buffers()]
        self._is_discarding, self._versions_when_given = True, gradient_versions(self._parameters)
        self.seen_loss.clear()
        try:
            yield
        finally:
            self._is_discarding, self.loss = False, math.nan
            self.optimizer.zero_grad()
            for buffer, saved in zip(self.model.buffers(), saved_buffers, strict=True):
                buffer.data.copy_(saved)

    def step(self) -> None:
        """Submit the gradient once all batches of a step were given, and wait for the step."""
        self.num_step_calls += 1
        if self.is_reading and not self._num_given:
            self.num_ignored_steps += 1
            return
        self.is_peeking, self.is_idle = False, self._is_discarding
        if self.is_over or self._is_discarding:
            return
        if not isinstance(self._request, StepRequest) or not self._num_given:
            raise TrainingError(
                "The script calls optimizer.step() without a new batch from the prepared loader. "
                "Call it once for each batch, inside the loop over the loader."
            )
        self.num_epochs, self._is_epoch_undone = self.num_epochs + self._is_epoch_undone, False
        if self._num_given < len(self._request.micro_batches):
            return
        self.weights.finish()
        loss = self._loss_factor * self.seen_loss.total() if math.isnan(self.loss) else self.loss
        self.loss = math.nan
        self._num_dropped, self.has_stepped = 0, True
        self._answer_request(loss)
        self._end_script_if_stopped()

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Clear the gradients. A batch whose gradient is cleared before the step is skipped."""
        if isinstance(self._request, StepRequest) and self._num_given and self._gradients():
            num_learned = self._num_given - self._is_untouched()
            if 0 < num_learned < len(self._request.micro_batches):
                return  # the step takes more batches
            self._is_dropped = num_learned > 0
        self.optimizer.zero_grad(set_to_none)

    @property
    def is_in_step(self) -> bool:
        """Whether the other agents wait for this loop's gradient."""
        return isinstance(self._request, StepRequest) and self._num_given > 0

    def end_by(self, error: Exception, is_certain_elsewhere: bool) -> None:
        """Report an exception of the script, and wait until the worker has ended."""
        self._request = self.handoff.answer(ScriptRaised(error, is_certain_elsewhere))
        self._refuse_requests()

    def drain_requests(self, send: Callable[[WireMessage], None]) -> None:
        """After the loop has ended, refuse all further requests until the worker ends.

        Raises the error of a worker that failed.
        """
        if not self.is_over:
            send(UserLoopEnded())
        self._refuse_requests()

    def _refuse_requests(self) -> None:
        while not self.handoff.is_finished:
            match self._request:
                case StepRequest():
                    self._answer_request(LoopEnded("the loop has ended"))
                case _:
                    self._request = self.handoff.answer(False)
        if isinstance(self._request, EndRequest) and self._request.error is not None:
            raise self._request.error

    def _split_batch(self, indices: Sequence[int]) -> tuple[Sequence[int], ...]:
        return split_batch(indices, self.accumulate, self._min_samples)

    def _give_batch(self, parts: tuple[Sequence[int], ...]) -> Sequence[int]:
        at, self.has_had_batch = self._num_given, True
        self.num_batches, self._is_weight_stated = self.num_batches + 1, False
        if not at:
            self.weights.reset()
            self.seen_loss.clear()
        self.weights.begin(len(parts[at]))
        self._num_given += 1
        self._clips = []  # the step takes those after its last batch
        self._versions_when_given = gradient_versions(self._parameters)
        return parts[at]

    def _answer_request(self, answer: float | Exception) -> None:
        self._num_given, self._is_dropped = 0, False
        self._request = self.handoff.answer(answer)

    def _require_step(self) -> None:
        if not isinstance(self._request, StepRequest) or self._num_given < len(
            self._request.micro_batches
        ):
            return
        gradients = self._gradients()
        if (
            self._is_dropped
            or not gradients
            or not all(bool(g.isfinite().all()) for g in gradients)
        ):
            self._num_dropped += 1
            self._answer_request(self._dropped_error())
            return
        raise self._missed_step_error() if self.has_run_backward else TrainingError(NO_STEP_ERROR)

    def _missed_step_error(self) -> TrainingError:
        return TrainingError(
            "The script requested another batch although optimizer.step() was due after "
            f"{self.accumulate}. Call it after every batch, or pass the number of batches per "
            "step as me.prepare(..., accumulate=K)."
        )

    def _dropped_error(self) -> NonFiniteError:
        """Return the error for a skipped batch, which is fatal only after many in a row."""
        if self._num_dropped <= MAX_DROPPED_BATCHES:
            return StepSkipped("the loop skipped a batch")
        if not self.has_run_backward:
            return NonFiniteError(NO_STEP_ERROR)
        return NonFiniteError(
            f"The script skipped {MAX_DROPPED_BATCHES} batches in a row without an optimizer "
            "step. Lower the learning rate, or look for broken samples. To compute gradients "
            "without training, use a DataLoader that was not prepared."
        )

    def _is_untouched(self) -> bool:
        """Return whether no backward pass has run since the last batch was yielded."""
        return gradient_versions(self._parameters) == self._versions_when_given

    def _gradients(self) -> list[Tensor]:
        return [p.grad for p in self._parameters if p.grad is not None]


class SharedOptimizer(OptimizerProxy):
    """Wraps the script's optimizer, so that it steps on the combined gradient of all agents."""

    def __init__(self, inner: Optimizer, loop: ScriptLoop) -> None:
        super().__init__(inner)
        self._loop = loop

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Submit the gradient, wait for the common step, and return the closure's value."""
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        self._loop.step()
        return loss

    def zero_grad(self, set_to_none: bool = True) -> None:
        self._loop.zero_grad(set_to_none)
