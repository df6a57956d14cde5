"""Gradient accumulation for a script that runs alone.

Optimizer steps are skipped until enough batches have been read. The script then trains as it does
on several agents, whether it calls `step()` after every batch or counts the batches itself.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import chain, pairwise
from typing import Any, NamedTuple

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import IterableDataset

from coterie.errors import TrainingError
from coterie.scripts.user_loop.batches.read_ahead import EARLY_STEP_ERROR, BatchTracer, Pace
from coterie.scripts.user_loop.losses.summed_loss import LoaderSizes, SummedLosses, UnreadableFactor
from coterie.scripts.user_loop.proxies import (
    GradientVersions,
    LoaderProxy,
    OptimizerProxy,
    gradient_versions,
)
from coterie.scripts.user_loop.steps.micro_batches import MicroBatchWeights
from coterie.scripts.user_loop.steps.multi_optimizer import optimizers_of
from coterie.scripts.user_loop.steps.schedules import has_schedule_ended
from coterie.scripts.user_loop.steps.script_calls import Clip, take_over_clipping, wrap_backward
from coterie.scripts.user_loop.wrappers import PreparedObjects
from coterie.tasks.loss_weights import script_weight
from coterie.training.parameter_vector import named_parameters


class _Fetched(NamedTuple):
    """A batch that the script has fetched."""

    is_last: bool
    weight: float | None


class AccumulatingLoader(LoaderProxy):
    """Counts batches. A step is due every `num_per_step` batches and at the end of an epoch."""

    _own_attributes = ("weights", "clips", "is_gradient_used", "summed_losses")

    def __init__(
        self, loader: Any, num_per_step: int, model: nn.Module, weights: MicroBatchWeights
    ) -> None:
        self._loader = loader
        self._num_per_step = num_per_step
        self._model = model
        self.weights = weights
        self.clips: list[Clip] = []  # that the script asked for since the last batch
        self._num_seen = 0
        self._is_last = True
        self.is_gradient_used = True  # in a step, or cleared
        self.summed_losses = SummedLosses()
        self._is_weight_declared = False  # whether the script calls `me.weigh`
        self._has_run_backward = False  # in the last iteration
        self._waiting = deque[_Fetched]()  # fetched before the script was done with earlier ones
        self._is_trained = True  # whether the current batch has had a backward pass
        self._pace, self._tracer = Pace.UNKNOWN, BatchTracer()
        self._is_first_call = True  # of `optimizer.step`
        self._is_merge_assumed = False  # that a loss covers all batches that were fetched for it
        self._has_new_gradient = False  # since the last call of `optimizer.step`

    @property
    def is_due(self) -> bool:
        """Whether all batches of a step were read."""
        return self._is_last or self._num_seen >= self._num_per_step

    @contextmanager
    def backward(self, loss: Tensor) -> Iterator[None]:
        """Leave the gradients of a loss that is a sum over the batch as they are."""
        self._advance()
        if self._waiting and self._pace is Pace.UNKNOWN:
            self._tracer.trace(loss)
            if self._tracer.lag == 0:  # the script has skipped the earlier batches
                self._begin_all()
            else:
                self._pace = Pace.AHEAD
        size = self._current_size
        step_size = self._size * self._num_per_step
        is_ahead = self._pace is Pace.AHEAD and self.weights.stated is None
        has_step_divisor = is_ahead and self.summed_losses.step_divisor(loss, size, step_size)
        self.weights.is_summed = bool(has_step_divisor) or self._is_sum(loss, size)
        self._has_run_backward = self._is_trained = self._has_new_gradient = True
        yield

    def _is_sum(self, loss: Tensor, num_samples: int) -> bool:
        try:
            return self.summed_losses.find(loss, num_samples)[1]
        except UnreadableFactor:
            if not self._is_weight_declared:
                raise
            return False  # `me.weigh` states the divisor of a mean.

    def weigh(self, weight: float) -> None:
        """Set the weight of the batch to which the next backward pass belongs."""
        self._advance()
        self.weights.state(weight)
        self._is_weight_declared = True

    def note_step_call(self, has_closure: bool) -> None:
        """Stop queueing batches if the script has not fetched any early before its first step."""
        is_early = self._has_new_gradient and (self.is_gradient_used or not self.is_due)
        if self._is_merge_assumed and is_early:
            raise TrainingError(EARLY_STEP_ERROR)
        self._has_new_gradient = False
        is_untraced = self._is_first_call and self._tracer.lag is None
        is_all_fetched = len(self._waiting) == self._num_per_step - self._num_seen > 0
        self._is_first_call = False
        if has_closure:
            self._advance()
        elif is_untraced and is_all_fetched and self._pace is Pace.AHEAD:
            self._is_merge_assumed = True  # The next call shows whether that is right.
            self._stop_queueing()
        elif self._pace is Pace.UNKNOWN and self._waiting and self._is_trained:
            self._pace = Pace.AHEAD
        elif self._pace is Pace.UNKNOWN:
            self._stop_queueing()

    def _stop_queueing(self) -> None:
        self._pace = Pace.ONE_BY_ONE
        clips = self.clips
        self._begin_all()
        self.clips = clips

    def __iter__(self) -> Iterator[Any]:
        end = object()
        is_skipping = False
        if not self._has_run_backward:  # earlier batches were only read
            self.is_gradient_used = True
            self._waiting.clear()
        elif self._waiting and not self._waiting[-1].is_last:  # the script left its loop
            self._waiting.clear()
        self._has_run_backward = False
        try:
            for batch, next_batch in pairwise(chain(self._loader, [end])):
                self._waiting.append(_Fetched(next_batch is end, script_weight(self._model, batch)))
                if self.is_gradient_used or self._num_seen < self._num_per_step:
                    self._advance()
                is_skipping |= len(self._waiting) > self._num_per_step
                if is_skipping or self._pace is Pace.ONE_BY_ONE:
                    self._begin_all()
                if self._pace is Pace.UNKNOWN:
                    self._tracer.note(batch)
                yield batch
        finally:
            self._is_last |= not self._waiting

    def _advance(self) -> None:
        if self._waiting and (self._is_trained or self.is_gradient_used):
            self._begin(self._waiting.popleft())

    def _begin_all(self) -> None:
        while self._waiting:
            self._begin(self._waiting.popleft())

    def _begin(self, batch: _Fetched) -> None:
        if self.is_gradient_used:
            self._num_seen = 0
            self.weights.reset()
        self._num_seen += 1
        self.is_gradient_used, self._is_trained, self._is_last = False, False, batch.is_last
        self.clips = []
        self.weights.begin(self._current_size)
        if batch.weight is not None:
            self.weights.state(batch.weight)

    @property
    def _size(self) -> int:
        return self._loader.batch_size or 1

    @property
    def _current_size(self) -> int:
        return self._last_size() if self._is_last else self._size

    def _last_size(self) -> int:
        """Return the size of an epoch's last batch, or the usual size if it is unknown."""
        if self._loader.batch_size is None or self._loader.drop_last:
            return self._size
        try:
            is_stream = isinstance(self._loader.dataset, IterableDataset)
            samples = self._loader.dataset if is_stream else self._loader.sampler
            return len(samples) % self._size or self._size
        except TypeError:  # a stream
            return self._size

    def finish_gradient(self) -> None:
        """Turn the accumulated gradient into a mean, then apply the deferred clipping."""
        self.weights.finish()
        for clip in self.clips:
            clip()
        self.clips = []

    def __len__(self) -> int:
        return len(self._loader)


class AccumulatingOptimizer(OptimizerProxy):
    """Wraps an optimizer, and skips its steps until one is due."""

    def __init__(self, inner: Optimizer, batches: AccumulatingLoader) -> None:
        super().__init__(inner)
        self._batches = batches
        self._versions_at_step: GradientVersions = []  # at the last call of `step`
        self._has_stepped = True  # in that call

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Take a step if one is due, and return the closure's value."""
        self._batches.note_step_call(has_closure=closure is not None)
        is_due = self._batches.is_due
        loss = None
        if is_due:
            self._batches.is_gradient_used = True
            loss = self._step(closure)
        elif closure is not None:
            loss = closure()
        self._versions_at_step = self._current_versions()
        self._has_stepped = is_due
        return loss

    def _step(self, closure: Callable[[], Any] | None) -> Any:
        if closure is None:
            self._batches.finish_gradient()
            return self._inner.step()

        def finished_closure() -> Any:
            loss = closure()
            self._batches.finish_gradient()
            return loss

        return self._inner.step(finished_closure)

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Clear all gradients, unless later batches add to them."""
        is_unchanged = self._current_versions() == self._versions_at_step  # no backward pass since
        if self._has_stepped if is_unchanged else self._batches.is_due:
            self._batches.is_gradient_used |= not is_unchanged
            self._inner.zero_grad(set_to_none)

    def _current_versions(self) -> GradientVersions:
        return gradient_versions(p for group in self._inner.param_groups for p in group["params"])


class AccumulatingScheduler:
    """Wraps a scheduler, and skips the steps that its optimizer skips."""

    def __init__(self, inner: LRScheduler, batches: AccumulatingLoader) -> None:
        self._inner = inner
        self._batches = batches

    def step(self, *args: Any) -> None:
        """Step if the optimizer did, or between epochs."""
        if self._batches.is_due and not has_schedule_ended(self._inner):
            self._inner.step(*args)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)


def wrap_for_accumulation(
    prepared: PreparedObjects, loader: Any, num_per_step: int
) -> tuple[dict[int, Any], AccumulatingLoader]:
    """Return the wrapper of each prepared object, keyed by its `id`, and that of the loader."""
    named = named_parameters(prepared.uncompiled_model, prepared.optimizer)
    weights = MicroBatchWeights(
        lambda: [p.grad for _, p in named if p.grad is not None], num_per_step
    )
    batches = AccumulatingLoader(loader, num_per_step, prepared.uncompiled_model, weights)
    sizes = LoaderSizes(prepared.loader.batch_size or 1, num_per_step)
    batches.summed_losses = SummedLosses(prepared.reduction, sizes)
    wrap_backward(batches.backward)
    own_ids = {id(p) for _, p in named}

    def take_over(clip: Clip, parameters: list[Tensor]) -> bool:
        is_own = own_ids.issuperset(map(id, parameters))
        if is_own:
            batches.clips.append(clip)
        return is_own

    take_over_clipping(take_over)
    replacements: dict[int, Any] = {id(prepared.loader): batches}
    for part in optimizers_of(prepared.optimizer):
        replacements[id(part)] = AccumulatingOptimizer(part, batches)
    for scheduler in prepared.schedulers:
        replacements[id(scheduler)] = AccumulatingScheduler(scheduler, batches)
    return replacements, batches
