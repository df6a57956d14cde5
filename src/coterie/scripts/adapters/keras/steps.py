"""Takes the steps of a Keras model together with the other agents.

Keras's own `train_step` runs on every agent, and its optimizer waits for the combined gradient. A
custom `train_step` may use the new weights at once, so it applies the optimizer itself, and the
agents exchange the change of the weights. All agents draw the random numbers of plain Python.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from coterie.errors import JobError
from coterie.rounds.agents.profiling.tensors import tensors_in
from coterie.scripts.adapters.keras.cuts import (
    Cut,
    find_obstacle,
    map_samples,
    num_samples,
    wrapping,
)
from coterie.scripts.adapters.keras.state import (
    FittedNet,
    KerasState,
    SharedWeights,
    keeping_random,
)
from coterie.scripts.adapters.patching import announce_batch_size
from coterie.scripts.adapters.script_batches import ScriptBatches
from coterie.scripts.adapters.shared_steps import SharedSteps
from coterie.scripts.user_loop.batches.data_fingerprint import project
from coterie.scripts.user_loop.group_agent import GroupAgent
from coterie.scripts.user_loop.losses.loss_check import DECLARED
from coterie.scripts.user_loop.steps.script_calls import wrap_backward
from coterie.scripts.user_loop.steps.step_share import Share
from coterie.tasks.keras import keras_layers

NUM_CHECKED_VALUES = 4096  # of each tensor in a batch
WHOLE_LINE = "One agent computes each gradient, because {obstacle}. More agents add no speed."
PREFETCH_ERROR = (
    "`tf.data` draws from PyTorch's global generator while it prefetches. Each step restores that "
    "generator, so random numbers would repeat. Use `tf.random` or a `torch.Generator` of your own."
)
INPUTS_PROBLEM = "The agents' batches have other inputs, as after augmentation without a seed."
BATCHES_ERROR = (
    "The agents have different batches or learning rates in step {number:,}. Give them the same "
    "data, and seed each random generator that shuffles or changes the targets. If they have "
    "seeds, load the batches without `workers`, `prefetch` or `num_parallel_calls`."
)
LATE_WEIGHTS_ERROR = (
    "The layer {name} created weights during training, so the agents cannot share them. Call the "
    "model on a batch with `training=True` before `fit`."
)


def overrides(owner: Any, method: str, base: type | None = None) -> bool:
    """Return whether an object overrides a method of `base`, which defaults to `keras.Model`."""
    default = getattr(base or sys.modules["keras"].Model, method)
    return getattr(getattr(owner, method), "__func__", None) is not default


class KerasSteps(Optimizer):
    """A PyTorch optimizer that runs a Keras model's training steps together with other agents."""

    needs_common_steps = True
    has_prefetcher = False  # whether other threads may load batches during a step

    def __init__(self, me: GroupAgent, model: Any, inputs: Any, epoch_steps: int) -> None:
        self._me = me
        self.model = model
        self._weight_ids = [*map(id, model.weights)]
        self._unbuilt = [(x, len(x.variables)) for x in keras_layers(model) if not x.built]
        size = num_samples(inputs)
        self._is_skipping_backward = self._has_overflow = False

        def collate(indices: list[int]) -> Any:
            return (map_samples(lambda each: each[[at % size for at in indices]], inputs),)

        with keeping_random():
            net = FittedNet(model)
            super().__init__(net.parameters(), {"lr": 0.0})
            self.progress = KerasState(net)
            positions: Any = range(epoch_steps * size)
            batches = ScriptBatches(DataLoader(positions, size, collate_fn=collate))
            batches.begin_epoch(0)
            settings = me.check_settings("mean")
            self.shared = SharedSteps(me, SharedWeights(net), self, batches, 1, 0, settings)
        self.shared.loop.may_stream = False
        wrap_backward(self._around_backward)
        announce_batch_size(me, "Keras", size, 1)

    # -- called by the worker ---------------------------------------------------------------------

    def step(self, closure: None = None) -> None:  # type: ignore[override]
        """Apply the combined gradient."""
        weights = self.model.trainable_weights
        gradients = [weight.value.grad for weight in weights]
        if self._has_overflow:  # The optimizer then skips the step, and lowers its loss scale.
            gradients = [None if each is None else each * math.inf for each in gradients]
        with torch.no_grad():
            if self.progress.is_custom:
                for weight, change in zip(weights, gradients, strict=True):
                    weight.value.sub_(0 if change is None else change)
            else:
                self.model.optimizer.apply(gradients, weights)
        self.progress.before_step = None

    def state_dict(self) -> dict[str, Any]:
        return self.progress.state_dict()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self.progress.receive(state_dict)

    # -- called by the script ---------------------------------------------------------------------

    def can_share(self, model: Any) -> bool:
        """Return whether a model is the shared one, and has not gained or lost any weights."""
        trained = {id(weight.value) for weight in model.trainable_weights}
        is_same = model is self.model and self._weight_ids == [*map(id, model.weights)]
        return is_same and trained <= {*map(id, self.param_groups[0]["params"])}

    def take(self, train_step: Callable[[Any], Any], data: Any) -> bool:
        """Take a step, or pass over one that others have taken. Return False if the run is over."""
        while self._wait(self.shared.begin_step):
            if (share := self.shared.share) is not None:
                self.progress.before_step = self.progress.read()
                self._compute(train_step, data, share)
            if self._wait(self.shared.end_step):
                return True
        return False

    def _wait(self, hand_over: Callable[[], bool]) -> bool:
        group = self._computing_group() if self.has_prefetcher else None
        # The worker would give each agent its own random numbers.
        with ExitStack() as stack:
            # An interrupted script may still save the model.
            stack.callback(lambda: self.progress.settle(self.shared.is_catching_up))
            self.progress.script_random = stack.enter_context(keeping_random())
            result = hand_over()
            # From one step to the next, the worker leaves the generator as it has found it.
            is_comparable = group is not None and group == self._computing_group()
            before = self.progress.script_random["torch"][0]
            if is_comparable and not before.equal(torch.get_rng_state()):
                raise JobError(PREFETCH_ERROR)
        return result

    def _computing_group(self) -> int | None:
        """Return the version of the group, if the worker waits for a gradient."""
        member = self._me.member
        return member.membership.version if member and self.shared.loop.requested else None

    def _compute(self, train_step: Callable[[Any], Any], data: Any, share: Share) -> None:
        keras = sys.modules["keras"]
        model = self.model
        progress = self.progress
        inputs, *targets = keras.utils.unpack_x_y_sample_weight(data)
        rate = self.param_groups[0]["lr"] = float(model.optimizer.learning_rate)
        checks = [1.0, _checksum(inputs), _checksum(targets if num_samples(targets) else inputs)]
        add_up = partial(self._add_up, torch.tensor([*checks, rate]))
        size = num_samples(inputs)
        assert self._me.member is not None
        is_divided = 1 < len(self._me.member.membership.members) <= size // 2
        if is_divided and progress.may_cut is None:
            progress.may_cut = not self._holds_anywhere(not self._may_cut(inputs))
        self.shared.gradient.weight = None
        self.shared.gradient.loss = math.nan
        self._has_overflow = False
        with ExitStack() as stack:
            if is_divided and progress.may_cut and not share.keeps_whole:
                cut = Cut(share.slices([size])[0], size)
                gather = partial(cut.gather, fraction=share.fraction, add_up=add_up)
                stack.enter_context(cut.applied(model, gather))
            else:
                add_up(torch.zeros(0))
            stack.enter_context(
                self._exchanging_changes() if progress.is_custom else self._deferring()
            )
            # A step may be repeated, and Keras masks the sample weights in place.
            progress.logs = train_step(map_samples(torch.clone, data))
        for layer, num_variables in self._unbuilt:
            if len(layer.variables) != num_variables:
                raise JobError(LATE_WEIGHTS_ERROR.format(name=layer.name))

    @contextmanager
    def _deferring(self) -> Iterator[None]:
        optimizer = self.model.optimizer
        self._is_skipping_backward = not (self.shared.share or Share()).fraction
        with wrapping(optimizer, "apply", lambda *_: None):
            yield
        self._is_skipping_backward = False
        if isinstance(optimizer, sys.modules["keras"].optimizers.LossScaleOptimizer):
            gradients = self.shared.loop.gradients()
            self._has_overflow = self._holds_anywhere(
                not all(g.isfinite().all() for g in gradients)
            )
            for gradient in gradients if self._has_overflow else ():
                gradient.zero_()

    @contextmanager
    def _exchanging_changes(self) -> Iterator[None]:
        weights = [each.value for each in self.model.trainable_weights]
        earlier = [weight.detach().clone() for weight in weights]
        yield
        for weight, values in zip(weights, earlier, strict=True):
            weight.grad = values - weight.detach()
            weight.data.copy_(values)

    @contextmanager
    def _around_backward(self, loss: Tensor) -> Iterator[bool]:
        self.shared.gradient.loss = loss.detach() / self.model.optimizer.scale_loss(1.0)
        yield self._is_skipping_backward

    def _may_cut(self, inputs: Any) -> bool:
        model = self.model
        check = self.shared.check
        if check.problem:
            return False
        kind = sys.modules["keras"].layers.BatchNormalization
        if self.progress.is_custom or overrides(model, "compute_loss"):
            obstacle = "the model has its own `train_step` or `compute_loss`"
        elif any(isinstance(each, kind) and each.trainable for each in keras_layers(model)):
            obstacle = "BatchNormalization needs the statistics of whole batches"
        else:
            obstacle = find_obstacle(model, inputs, self.progress.isolate)
        if obstacle:
            check.refuse(DECLARED)
            self._me.print(WHOLE_LINE.format(obstacle=obstacle))
        return not obstacle

    def _holds_anywhere(self, condition: bool) -> bool:
        return bool(self._me.sum_over_agents(torch.tensor([float(condition)])))

    def _add_up(self, checks: Tensor, values: Tensor) -> Tensor:
        """Sum values over the agents, and check in the same exchange that they have one batch."""
        total = self._me.sum_over_agents(torch.cat([checks.to(values.device), values]))
        means = total[: len(checks)].to(checks) / float(total[0])
        _, has_same_inputs, *are_same = torch.isclose(means, checks, 1e-5, 0.0).tolist()
        if not all(are_same):
            raise JobError(BATCHES_ERROR.format(number=self.shared.number + 1))
        if not has_same_inputs:
            self._me.report_inexact(INPUTS_PROBLEM)
        return total[len(checks) :]


def _checksum(data: Any) -> float:
    vectors = (each.detach().flatten() for each in tensors_in(data))
    samples = (each[:: len(each) // NUM_CHECKED_VALUES | 1] for each in vectors)
    return sum(project(each.float().cpu().numpy()) for each in samples)
