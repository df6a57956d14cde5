"""One member's model, optimizer and scheduler: whole local steps, or gradient and step apart.

Legend: N trainable parameters as one flat vector.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Literal

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from coterie.errors import NonFiniteError
from coterie.machine.torch_device import fork_random_state
from coterie.sync.fragments import is_large
from coterie.tasks.base import IndexedTask, MultiSourceTask, RemarkingTask, as_weighted
from coterie.tasks.collecting import Collector, collector_of, score_model
from coterie.tasks.columns import row_order_checksum
from coterie.tasks.data_signature import describe_data
from coterie.tasks.hooks import NoLoss, Progress, hooks_of
from coterie.tasks.keras import KerasParts, mean_weight
from coterie.tasks.samples import to_device
from coterie.training.gradient_buckets import ignore_aborts, stream_backward
from coterie.training.optimizer_state import (
    check_optimizer_kind,
    followed_by,
    load_optimizer_state,
    needs_closure,
    optimizer_state,
    step_after_epoch,
)
from coterie.training.parameter_vector import ParameterVector, TrainedParameters, VoidGradient
from coterie.training.pipeline_stages import Stage, criterion_on, split_task_model
from coterie.training.random_state import RandomState, initial_seed
from coterie.training.sample_order import shuffle_fingerprint
from coterie.training.serialization import check_weights, copy_to_cpu
from coterie.training.user_loop import UserLoop
from coterie.transport.control.data_fingerprint import DataFingerprint
from coterie.transport.control.messages import TaskReady
from coterie.types import Batch, Layout


@dataclass(frozen=True)
class LearnerSetup:
    """What is learned, with which optimizer and schedule; a `ModelLearner` is built from it."""

    task: IndexedTask
    optimizer: Callable[[list[nn.Parameter]], Optimizer]
    scheduler: Callable[[Optimizer], LRScheduler] | None = None
    scheduler_every: Literal["epoch", "step"] = "epoch"
    device: str = "cpu"
    seed: int = 0
    user_loop: UserLoop | None = None  # computes the gradients in place of the task
    batch: int | None = None  # samples of a step over all agents
    until: Mapping[str, float] = field(default_factory=dict)  # the limits of the job
    data_fingerprint: DataFingerprint | None = None  # for agents to compare


class ModelLearner:
    """A model that is trained with its own torch optimizer."""

    def __init__(self, setup: LearnerSetup) -> None:
        self.setup, self.task = setup, setup.task
        own_loop = setup.user_loop
        with initial_seed(setup.seed):  # every member starts from the same weights
            self.model = (own_loop.model if own_loop else setup.task.build()).to(setup.device)
        self.progress = Progress(batch=setup.batch, until=setup.until)
        self.hooks = hooks_of(setup.task, self.model, self.progress)
        trainable = [p for p in self.model.parameters() if p.requires_grad]
        self.optimizer = own_loop.optimizer if own_loop else setup.optimizer(trainable)
        self.scheduler = setup.scheduler(self.optimizer) if setup.scheduler else None
        self.hooks.start(self.optimizer)
        self._trained_parameters = TrainedParameters(self.model, self.optimizer)
        self._first_layout = self.layout  # the coordinator plans with it
        self.on_new_parameters: Callable[[Layout], None] = lambda old_layout: None
        self.collector = collector_of(setup.task, self.model)
        self.keras_parts = KerasParts(self.model, None if own_loop else self.optimizer)
        self.random_state = RandomState(setup.device, self.keras_parts.generator_states)
        self._send_buffers: list[Tensor] = []
        self._original_N: Tensor | None = None  # the user's loop's gradient as sent, to compare
        self.edits_gradients = False  # whether that loop changes gradients after the backward pass
        self._weighted_task = as_weighted(setup.task)
        self.batch_weight: float | None = None  # what the last loss was a mean of, if not samples
        self.stated_weight: float | None = None  # the sum of these since it was last reset
        self._stages: dict[tuple[str, ...], tuple[Stage, ...]] = {}

    @property
    def trained(self) -> ParameterVector:
        """The parameters that members share."""
        return self._trained_parameters.vector

    @property
    def num_steps(self) -> int:
        """Steps that this learner has taken."""
        return self.progress.num_steps

    @property
    def data_epoch(self) -> int:
        """The epoch that it is in."""
        return self.progress.data_epoch

    @property
    def layout(self) -> Layout:
        """The position of each parameter in flat vectors."""
        return self.trained.layout

    @property
    def needs_closure(self) -> bool:
        """Whether a step evaluates the loss more than once, as LBFGS and collected samples do."""
        return self.collector is not None or needs_closure(self.optimizer)

    def ready(self) -> TaskReady:
        """What the coordinator has to know before it sends orders."""
        return TaskReady(
            names=self._first_layout.names,
            shapes=self._first_layout.shapes,
            num_train=self.task.num_train,
            needs_closure=self.needs_closure,
            rates_fall=getattr(self.optimizer, "rates_fall", False),
            schedule_follows=followed_by(self.scheduler),
            order_digest=shuffle_fingerprint(self.setup.seed) ^ row_order_checksum(self.task),
            batch=self.setup.user_loop.batch_size if self.setup.user_loop else None,
            sources=self.task.source_sizes if isinstance(self.task, MultiSourceTask) else (),
            signature=describe_data(self.task),
            data=self.setup.data_fingerprint,
        )

    @property
    def can_stream(self) -> bool:
        """Whether parts of a gradient may be final before the whole is."""
        if self.setup.user_loop is None:
            # Weights are known after the pass only; for some batches they may still not be samples.
            return self._weighted_task is None or not self._weighted_task.is_weighted
        return self.setup.user_loop.has_single_backward

    def request_epoch(self, data_epoch: int) -> bool:
        """Whether the user's own loop begins this epoch; a task always does."""
        self.random_state.release()  # between epochs, a script draws what all agents draw
        return self.setup.user_loop is None or self.setup.user_loop.request_epoch(data_epoch)

    def follow_script(self) -> None:
        """Share the parameters that a script, or a hook, has begun to train since the last call."""
        if (old_layout := self._trained_parameters.follow()) is not None:
            self.abandon_send_buffers()
            self.on_new_parameters(old_layout)

    def step(
        self,
        indices: Sequence[int],
        proximal_mu: float = 0.0,
        global_params_N: Tensor | None = None,
        gradient_scales: Mapping[str, float] | None = None,
    ) -> float:
        """One plain step of the torch loop; the loss before it. Raises NonFiniteError on NaN.

        With `proximal_mu`, the gradient of mu/2·‖local − global‖² is added (FedProx, Li et al.
        2020). Gradients of parameters named in `gradient_scales` are multiplied by these factors.
        """
        losses: list[float] = []

        def closure(batch: Batch) -> float:
            try:
                losses.append(self._compute_gradient(batch))
            except NoLoss:
                losses.append(0.0)
            self.keras_parts.restore_penalties(self.trained.scale_gradients(gradient_scales or {}))
            self._finish_gradient()
            if global_params_N is not None:
                self.trained.add_proximal_gradient(proximal_mu, global_params_N)
            return losses[-1]

        with self.random_state:
            for batch in self._batches(indices):
                self.optimizer.step(functools.partial(closure, batch))
        self._add_stated_weight()
        self._after_step()
        return losses[0] if losses else 0.0

    def gradient(self, indices: Sequence[int]) -> tuple[float, Tensor]:
        """The loss on some samples and its gradient as one vector; no step is taken."""
        return self.backward(indices), self.gradient_vector()

    def stream_gradient(
        self, indices: Sequence[int], sent_N: Tensor, factor: float, emit: Callable[[Tensor], None]
    ) -> float:
        """The loss on some samples, and factor·gradient in `sent_N`, emitted part by part.

        A user's own loop may still change gradients that were sent: then `sent_N` is not finite,
        and `edits_gradients` stays true from then on. It is not finite either where the loop weighs
        a batch by something else than samples, or has begun to train further parameters.
        """
        has_user_loop, trained = self.setup.user_loop is not None, self.trained
        if has_user_loop and self._original_N is None:
            self._original_N = torch.empty_like(sent_N)

        def backward() -> float:
            loss = self.backward(indices) if indices else 0.0
            states_weight = bool(indices) and self.batch_weight not in (None, len(indices))
            self.edits_gradients = self.edits_gradients or states_weight
            if self.trained is not trained or states_weight:
                raise VoidGradient(loss)
            return loss

        emit = ignore_aborts(emit) if has_user_loop else emit
        try:
            loss, has_changed = stream_backward(
                trained, backward, sent_N, factor, emit, self._original_N
            )
        except VoidGradient as error:
            return error.loss
        self.edits_gradients = self.edits_gradients or has_changed
        return loss

    def next_send_buffer(self) -> Tensor:
        """One of two in turn, so that the last result stays; a large model has only one."""
        if not self._send_buffers:  # allocating memory for every step would be slow
            num = 1 if is_large(self.layout.size) else 2
            self._send_buffers = [self.trained.no_gradient() for _ in range(num)]
        self._send_buffers.reverse()
        return self._send_buffers[0]

    def abandon_send_buffers(self) -> None:
        """Never use these buffers again: an aborted sum goes on when a silent peer answers."""
        self._send_buffers, self._original_N = [], None

    def release_gradients(self) -> None:
        """Free the gradients of a large model, unless a user's loop may still read them."""
        if self.setup.user_loop is None:
            self.trained.release_gradients()

    def gradient_vector(self) -> Tensor:
        """The last computed gradient as one vector."""
        return self.trained.gradient()

    def apply_gradient(self, gradient_N: Tensor | None = None) -> None:
        """Step the optimizer on an agreed gradient, or else on the last computed one."""
        if gradient_N is not None:
            self.trained.set_gradient(gradient_N)
        self._finish_gradient()
        self.optimizer.step()
        self._after_step()

    def reset_optimizer(self) -> None:
        """Clear the optimizer's state, which was computed from values that are not finite."""
        self.optimizer.state.clear()

    def _finish_gradient(self) -> None:
        """Let a user's loop, or the task's hooks, change the gradient before the step."""
        if self.setup.user_loop is not None:
            self.setup.user_loop.finish_gradient()
        self.hooks.before_step()

    def backward(self, indices: Sequence[int]) -> float:
        """The loss on some samples; its gradient is left in the parameters."""
        with self.random_state:
            try:
                loss = self._compute_gradient(next(self._batches(indices)))
            except (NoLoss, StopIteration):
                loss = self.batch_weight = 0.0
        self._add_stated_weight()
        return loss

    def _add_stated_weight(self) -> None:
        if self.batch_weight is not None:
            self.stated_weight = (self.stated_weight or 0.0) + self.batch_weight

    def _batches(self, indices: Sequence[int]) -> Iterator[Batch]:
        return batches_of_step(self.task, indices, self.collector, self.setup.user_loop is not None)

    def _compute_gradient(self, batch: Batch) -> float:
        """The loss on a batch; its gradient is left in the parameters."""
        self.optimizer.zero_grad()
        if self.setup.user_loop is not None:
            loss_value = self.setup.user_loop.compute_gradient(batch.data, self.data_epoch)
            self.follow_script()
            self.batch_weight = self.setup.user_loop.weight
            return loss_value
        self.batch_weight = None
        if self._weighted_task is not None:
            self.batch_weight = self._weighted_task.weight(self.model, batch)
            if not self.batch_weight:  # the loss is a mean of nothing
                return 0.0
        loss = self.task.loss(self.model, batch)
        self.batch_weight = mean_weight(loss, self.batch_weight)
        loss = self.keras_parts.total_loss(loss)
        if self.hooks.may_unfreeze:
            self.follow_script()
        value = finite_value(loss, self.num_steps + 1)
        loss.backward()  # type: ignore[no-untyped-call]
        return value

    def _after_step(self) -> None:
        self.progress.num_steps += 1
        self.progress.num_epoch_steps += 1
        if self.scheduler is not None and self.setup.scheduler_every == "step":
            self.scheduler.step()
        self.hooks.after_step()

    # -- pipelines --------------------------------------------------------------------------------

    def stages(self, cuts: tuple[str, ...]) -> tuple[Stage, ...]:
        """The model in stages that begin at these modules; they share its parameters."""
        if cuts not in self._stages:
            self._stages[cuts] = split_task_model(self.task, self.model, cuts)
        return self._stages[cuts]

    @property
    def criterion(self) -> Callable[[Any, Any], Tensor]:
        """The loss of outputs and targets; JobError for a task whose loss needs more than these."""
        return criterion_on(self.trained.device, self.task)

    def fetch(self, indices: Sequence[int]) -> Batch:
        """Training samples on the device, augmented with this learner's own random numbers."""
        with self.random_state:
            batch = self.task.fetch(indices)
        return replace(batch, data=to_device(batch.data, self.trained.device))

    def full_model_gradient(self, batch: Batch, is_last: bool) -> float | None:
        """The whole model's gradient, for a stage without the others; the last gets the loss."""
        with self.random_state:
            loss = self._compute_gradient(batch)
        return loss if is_last else None

    def step_stage(self, stage: Stage) -> None:
        """Step the optimizer on the gradients of one stage."""
        for name, parameter in self.model.named_parameters():
            if name not in stage.parameter_names:
                parameter.grad = None
        self.optimizer.step()
        self._after_step()

    # -- parameters and state ---------------------------------------------------------------------

    def vector(self) -> Tensor:
        """A copy of the parameters, on the CPU."""
        return self.trained.values()

    def load_vector(self, vector_N: Tensor) -> None:
        """Set the parameters."""
        self.trained.load(vector_N)

    def end_epoch(
        self, data_epoch: int, loss: float | None, scores: Mapping[str, float] | None = None
    ) -> None:
        """Begin a later epoch; a per-epoch schedule moves by one step for each epoch that ended.

        `loss` is the mean of the last one, and `scores` are of its end; None where not known.
        """
        while self.data_epoch < data_epoch:
            self.hooks.after_epoch(scores or {})
            self.progress.data_epoch, self.progress.num_epoch_steps = self.data_epoch + 1, 0
            if self.scheduler is not None and self.setup.scheduler_every == "epoch":
                step_after_epoch(self.scheduler, loss)

    def score(self) -> dict[str, float]:
        """Held-out metrics."""
        self.random_state.release()
        return score_model(self.task, self.model, self.progress.until)

    def scratch_copy(self) -> ModelLearner:
        """A copy to measure on, that leaves this one and the random state as they are."""
        with fork_random_state():
            return ModelLearner(replace(self.setup, user_loop=None))

    def weights(self) -> dict[str, Tensor]:
        """Copies of parameters and buffers by name, as a plain torch model loads them."""
        return {name: copy_to_cpu(value) for name, value in self.weight_views().items()}

    def weight_views(self, vector_N: Tensor | None = None) -> dict[str, Tensor]:
        """The same, not copied; with `vector_N`, the parameters are parts of it."""
        parts = {} if vector_N is None else {id(p): v for p, v in self.trained.split(vector_N)}
        state = self.model.state_dict(keep_vars=True)  # where one parameter has two names, both
        return {name: parts.get(id(value), value) for name, value in state.items()}

    def private_state(self) -> dict[str, Any]:
        """This member's own state: optimizer, schedule, counts, random numbers."""
        return {
            "draws": self.random_state.state(),
            "trained": list(self.layout.names),
            **({"collected": self.collector.state()} if self.collector else {}),
            **optimizer_state(self.optimizer, self.scheduler, self.progress),
        }

    def restore(self, weights: dict[str, Tensor], private: dict[str, Any]) -> None:
        """Load weights and private state; CheckpointError if they belong to another model."""
        check_weights(self.model.state_dict(), weights)
        check_optimizer_kind(self.optimizer, private)
        self.model.load_state_dict(weights)
        self._trained_parameters.share(private.get("trained", self.layout.names))
        self.abandon_send_buffers()
        load_optimizer_state(private, self.optimizer, self.scheduler, self.progress)
        self.random_state.restore(private.get("draws", ()))  # older checkpoints have none
        if self.collector is not None:
            self.collector.restore(private["collected"])


def batches_of_step(
    task: IndexedTask, indices: Sequence[int], collector: Collector | None, has_user_loop: bool
) -> Iterator[Batch]:
    """One batch of stored samples, or all that a collector chooses after as many new samples.

    A user's own loop fetches its samples itself, by these indices.
    """
    if collector is not None:
        yield from collector.collect(len(indices))
    else:
        yield Batch(indices, len(indices)) if has_user_loop else task.fetch(indices)


def finite_value(loss: Tensor, step: int) -> float:
    """The value of a loss; NonFiniteError, with the number of the step, for NaN and infinity.

    >>> import torch
    >>> finite_value(torch.tensor(torch.inf), 7)
    Traceback (most recent call last):
    coterie.errors.NonFiniteError: expected a finite loss, found inf at step 7; ...
    """
    value = float(loss.detach())
    if not math.isfinite(value):
        raise NonFiniteError(
            f"expected a finite loss, found {value} at step {step}; "
            "lower the learning rate, or look for broken samples"
        )
    return value


class Remarks:
    """Collects the new warnings of a learner's task."""

    def __init__(self, learner: ModelLearner) -> None:
        self._learner = learner
        self._reported: set[str] = set()

    def new_remarks(self) -> list[str]:
        """Warnings since the last call."""
        task, collector = self._learner.task, self._learner.collector
        texts = list(task.remarks(self._learner.model)) if isinstance(task, RemarkingTask) else []
        texts += collector.remarks() if collector is not None else []
        new_texts = [text for text in texts if text not in self._reported]
        self._reported.update(new_texts)
        return new_texts
