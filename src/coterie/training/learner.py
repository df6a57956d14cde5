"""The learner: one agent's model, optimizer and scheduler.

It can take a whole local step, or compute a gradient and step on an exchanged one separately. The
shape suffix N stands for the trainable parameters as one flat vector.
"""

from __future__ import annotations

import functools
import math
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, Literal

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from coterie.cluster.transport.control.data_fingerprint import DataFingerprint
from coterie.cluster.transport.control.messages import SimulatorUse, TaskReady
from coterie.machine.compute.less_memory import with_less_memory
from coterie.machine.compute.memory_limit import own_limit_bytes
from coterie.machine.compute.precision import FLOAT16_REMEDY, slow_dtype
from coterie.machine.compute.torch_device import (
    device_for,
    device_free_bytes,
    fork_random_state,
    saved_random_state,
)
from coterie.machine.dependencies.libraries import loaded_libraries
from coterie.machine.dependencies.torch_import import keep_freed_memory
from coterie.machine.dependencies.torch_internals import (
    can_skip_steps,
    has_gradient_hooks,
    skipping_step,
)
from coterie.migrations.checkpoints import migrate_evaluations, migrate_learner
from coterie.runs.contents import Contents
from coterie.runs.signature import Signature
from coterie.sync.fragments import is_large
from coterie.tasks.base import (
    AccumulatingTask,
    DivisibleTask,
    IndexedTask,
    MultiSourceTask,
    ShrinkingTask,
    as_weighted,
)
from coterie.tasks.collecting import SharingCollector, collector_of, score_model
from coterie.tasks.datasets.columns import row_order_checksum
from coterie.tasks.datasets.data_signature import describe_data, pin_model
from coterie.tasks.hooks import NoLoss, Progress, TrainingHooks, hooks_of
from coterie.tasks.host_inputs import pair_to_device
from coterie.tasks.inputs.pipeline import InputPipeline
from coterie.tasks.kept_environments import keep_environments
from coterie.tasks.keras import KerasParts, mean_weight
from coterie.tasks.learning_check import check_learning
from coterie.tasks.supervised import Supervised
from coterie.tasks.type_checks import is_language_model, is_reinforcement, is_table
from coterie.tasks.unstored_weights import check_resumed, summarize_unstored
from coterie.training.backward_passes import BackwardPasses, finite_value
from coterie.training.baseline import Baseline
from coterie.training.batch_parts import BatchParts
from coterie.training.gradient_buckets import ignore_aborts, stream_backward
from coterie.training.gradient_check import GradientCheck, measure_slope, slope_on_device
from coterie.training.layer_needs import has_batch_norm, has_fragile_embeddings, has_padding_row
from coterie.training.loss_scale import LossScale
from coterie.training.optimizer_settings import SETTINGS_KEY, describe_settings, keeping_changes
from coterie.training.optimizer_state import (
    check_optimizer_kind,
    followed_by,
    load_optimizer_state,
    needs_closure,
    optimizer_state,
    step_after_epoch,
    step_with_closure,
)
from coterie.training.outliers import total_norm
from coterie.training.parameter_vector import ParameterVector, TrainedParameters, VoidGradient
from coterie.training.pipeline_stages import Stage, criterion_on, split_task_model
from coterie.training.random_state import RandomState, initial_seed
from coterie.training.rare_features import RareFeatures
from coterie.training.sample_order import (
    PositionOrder,
    SampleOrder,
    SequentialOrder,
    sample_order_of,
    shuffle_fingerprint,
)
from coterie.training.serialization import check_weights, copy_to_cpu
from coterie.training.shared_frozen import SharedFrozen, is_shareable, share_frozen
from coterie.training.sketches import describe_platform
from coterie.training.started_step import Loss, StartedStep
from coterie.training.step_scaling import StepScale, can_scale_steps, scaled_step
from coterie.training.user_loop import CountRound, UserLoop
from coterie.types import Batch, Layout

if TYPE_CHECKING:
    from coterie.tasks.building.table_task import EncodedTableTask
    from coterie.training.policy_evaluator import PolicyEvaluator

AMPLE_BYTES = 8 << 30  # of free memory, in which fragmentation does no harm
MAX_GRADIENT_NORMS = 4096  # more than the local steps of a round
TRIAL_COPIES = 8  # of the trained weights, for a trial's gradients, state and activations


@dataclass(frozen=True)
class LearnerSetup:
    """The task, optimizer and scheduler from which a `ModelLearner` is built."""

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
    data_contents: Contents | None = None  # set if agents on several machines compare their copies
    count_round: CountRound | None = None  # set if a framework counts the steps on every agent
    stable_shares: bool = False  # whether the user's loop needs the same rows of every batch
    is_alone: bool = False  # whether the run can have no other agents


class ModelLearner:
    """A model that is trained with its own torch optimizer."""

    is_updating = False  # whether `step` may have changed only some of the weights so far
    _started: StartedStep | None = None  # set while a step is queued without waits

    def __init__(self, setup: LearnerSetup, frozen_of: nn.Module | None = None) -> None:
        own_loop = setup.user_loop
        keep_environments(setup.task)
        with initial_seed(setup.seed):  # every agent starts from the same weights
            if own_loop:
                model = own_loop.model
            else:
                model = setup.task.build()
            setup = replace(setup, device=device_for(model, setup.device))
            if frozen_of is not None:
                share_frozen(model, frozen_of)
            self.model = model.to(setup.device)
        self.setup = setup
        self.task = setup.task
        self._pins = pin_model(self.task, self.model) if frozen_of is None else {}
        self._frozen_contents: Contents = {}
        if setup.data_contents is not None and self._pins:
            self._frozen_contents = summarize_unstored(self.model)
        self.base_warnings: list[str] = []
        self._check_lines: list[str] | None = None
        is_pretrained = isinstance(self.task, Supervised) and self.task.score_batch_size
        is_unlimited = is_pretrained and not own_limit_bytes()
        if is_unlimited and setup.device == "cpu" and device_free_bytes("cpu") > AMPLE_BYTES:
            keep_freed_memory()
        self.inputs = InputPipeline(setup.device)
        self.baseline = Baseline(self.task, self.model)
        self.progress = Progress(batch=setup.batch, until=setup.until)
        self.hooks = hooks_of(setup.task, self.model, self.progress)
        if own_loop:
            self.optimizer = own_loop.optimizer
        else:
            trainable = [p for p in self.model.parameters() if p.requires_grad]
            self.optimizer = setup.optimizer(trainable)
        self.scheduler = setup.scheduler(self.optimizer) if setup.scheduler else None
        self.note_settings()
        self.hooks.start(self.optimizer)
        self._trained_parameters = TrainedParameters(self.model, self.optimizer)
        self._first_layout = self.layout  # the coordinator plans with it
        self.on_new_parameters: Callable[[Layout], None] = lambda old_layout: None
        self.make_room: Callable[[], bool] = lambda: False  # returns whether it freed any memory
        self.collector = collector_of(setup.task, self.model)
        self.evaluator = self._make_evaluator()
        self.keras_parts = KerasParts(self.model, None if own_loop else self.optimizer)
        self.random_state = RandomState(setup.device, self.keras_parts.generator_states)
        self._send_buffers: list[Tensor] = []
        self._original_N: Tensor | None = None  # a copy of the sent gradient, to detect edits
        self.edits_gradients = False  # whether that loop changes gradients after the backward pass
        self._weighted_task = as_weighted(setup.task)
        self.accumulating_task = setup.task if isinstance(setup.task, AccumulatingTask) else None
        self.batch_parts = BatchParts(setup.task, self.model)
        self.batch_weight: float | None = None  # the last loss's divisor, if it is not samples
        self.stated_weight: float | None = None  # the sum of these since it was last reset
        self.observe_gradient: Callable[[], None] | None = None  # in each local step
        self.is_judged = False  # whether a group compares its gradients with those of others
        self.gradient_norms = deque[tuple[Tensor, float]](maxlen=MAX_GRADIENT_NORMS)  # with weights
        self.first_loss: float | None = None  # of this learner's first batch
        self.gradient_check = GradientCheck()
        self._loss_scale = LossScale()
        self.rare_features = RareFeatures()
        self._stages: dict[tuple[str, ...], tuple[Stage, ...]] = {}

    def _make_evaluator(self) -> PolicyEvaluator | None:
        """Create the evaluator of a policy, if the task has a simulator."""
        task = self.setup.task
        if not is_reinforcement(task):
            return None
        from coterie.training.policy_evaluator import PolicyEvaluator, has_simulator

        if not has_simulator(task, self.collector):
            return None
        return PolicyEvaluator(task, self.model, self.collector, self.setup.until, self.baseline)

    def check_learning(self) -> list[str]:
        """Make the check before the first step once, and return its lines."""
        if self._check_lines is None:
            self._check_lines = check_learning(self.task, self.model)
        return self._check_lines

    @property
    def trained(self) -> ParameterVector:
        """The parameters that members share."""
        return self._trained_parameters.vector

    @property
    def num_steps(self) -> int:
        """The number of optimizer steps taken so far."""
        return self.progress.num_steps

    @property
    def data_epoch(self) -> int:
        """The current epoch."""
        return self.progress.data_epoch

    @property
    def layout(self) -> Layout:
        """The position of each parameter in flat vectors."""
        return self.trained.layout

    @property
    def needs_closure(self) -> bool:
        """Whether a step evaluates the loss several times, as with LBFGS or collected samples."""
        return self.collector is not None or needs_closure(self.optimizer)

    def ready(self) -> TaskReady:
        """Build the message with what the coordinator must know before it sends orders."""
        num_test = 0
        score_batch_size = 0
        if isinstance(self.task, DivisibleTask) and self.task.is_divisible:
            num_test = self.task.num_test
            score_batch_size = self.task.score_batch_size
        return TaskReady(
            num_test=num_test,
            score_batch_size=score_batch_size,
            names=self._first_layout.names,
            shapes=self._first_layout.shapes,
            num_train=self.sample_order.num_train,
            needs_closure=self.needs_closure,
            collects_samples=self.collector is not None,
            rates_fall=getattr(self.optimizer, "rates_fall", False),
            can_scale_steps=can_scale_steps(self.optimizer),
            # A script's agents normalise over the whole batch together.
            has_batch_norm=self.setup.user_loop is None and has_batch_norm(self.model),
            has_fragile_embeddings=has_fragile_embeddings(self.model, self.optimizer),
            has_padding_row=has_padding_row(self.model),
            schedule_follows=followed_by(self.scheduler),
            order_digest=self.order_digest,
            batch=self.setup.user_loop.batch_size if self.setup.user_loop else None,
            sources=self.task.source_sizes if isinstance(self.task, MultiSourceTask) else (),
            signature=self.signature(),
            data=self.setup.data_fingerprint,
            data_contents=self.setup.data_contents or {},
            frozen_contents=self._frozen_contents,
            sample_costs=self.sample_costs,
            counts_steps=self.setup.count_round is not None,
            needs_common_steps=getattr(self.optimizer, "needs_common_steps", False),
            stable_shares=self.setup.stable_shares,
            fixed_rounds=self._fixed_rounds_cause(),
            has_gradient_hooks=not is_language_model(self.task)
            and any(map(has_gradient_hooks, self.trained.parameters)),
            platform=describe_platform(self.trained.device),
            libraries=loaded_libraries(),
            simulator=self._simulator_use(),
        )

    def _simulator_use(self) -> SimulatorUse | None:
        if self.evaluator is None:
            return None
        return SimulatorUse(
            can_share_rollouts=isinstance(self.collector, SharingCollector),
            has_adaptive_evaluation=self.evaluator.is_adaptive,
        )

    @contextmanager
    def checking_rollouts(self, check: Callable[[], None]) -> Iterator[None]:
        """Call `check` before each step of a simulator, so that it can raise Aborted."""
        if not is_reinforcement(self.task):
            yield
            return
        copies = self.task.environment_source.options.copies
        before = copies.before_step
        copies.before_step = check
        try:
            yield
        finally:
            copies.before_step = before

    @property
    def _has_step_hooks(self) -> bool:
        return (
            self.hooks.may_unfreeze or type(self.hooks).after_step is not TrainingHooks.after_step
        )

    def _fixed_rounds_cause(self) -> Literal["", "hooks", "stream", "falling-rate"]:
        if self._has_step_hooks:
            return "hooks"
        if isinstance(self.sample_order, SequentialOrder):
            return "stream"
        if getattr(self.optimizer, "rates_fall", False):
            return "falling-rate"
        return ""

    @property
    def sample_order(self) -> SampleOrder:
        """The mapping from leased positions to the indices that this learner takes."""
        loop = self.setup.user_loop
        seed = self.setup.seed
        if loop is not None and loop.num_positions is not None:
            return PositionOrder(loop.num_positions, seed)
        return sample_order_of(self.task, seed)

    @property
    def order_digest(self) -> int:
        """A checksum that differs between learners that put other samples at the same position."""
        return shuffle_fingerprint(self.setup.seed) ^ row_order_checksum(self.task)

    @property
    def sample_costs(self) -> tuple[int, ...]:
        """The relative work for each training sample, or () if it is not known to vary.

        The texts of a table have no costs of their own on a GPU, where the longest one of a batch
        decides the work for all of them.
        """
        if self._padded_task:
            return ()
        return getattr(self.task, "sample_costs", ())

    @property
    def _padded_task(self) -> EncodedTableTask | None:
        """The task, if this device pads each of its batches to the longest text."""
        if is_table(self.task) and self.setup.device != "cpu":
            return self.task
        return None

    def longest_samples(self) -> list[int]:
        """Return the samples that make a padded batch the largest, if this device pads batches."""
        return self._padded_task.longest_rows() if self._padded_task else []

    def padding_fraction(self, batches: Sequence[Sequence[int]]) -> float:
        """Return how much of the work on these batches is known to go into padding."""
        if not is_table(self.task):
            return 0.0
        return self.task.padding_fraction(batches, is_grouped=self.setup.device == "cpu")

    def excess_cost(self, batches: Iterable[Sequence[int]]) -> float:
        """Return how much more work some batches are than average ones, in average samples."""
        task = self._padded_task
        if task:
            return sum(len(batch) * (task.padded_cost(batch) - 1) for batch in batches)
        costs = self.sample_costs
        if not costs:
            return 0.0
        return sum(costs[index] / self._mean_cost - 1 for batch in batches for index in batch)

    @functools.cached_property
    def _mean_cost(self) -> float:
        return sum(self.sample_costs) / len(self.sample_costs)

    @property
    def can_stream(self) -> bool:
        """Whether parts of a gradient can be sent before the backward pass has ended."""
        if self.batch_parts.max_samples is not None:
            return False
        if self.setup.user_loop is None:
            # A batch's weight is known only after the pass, too late for streaming.
            return self._weighted_task is None or not self._weighted_task.is_weighted
        return self.setup.user_loop.has_single_backward

    def request_epoch(self, data_epoch: int) -> bool:
        """Return whether the user's own loop begins this epoch, or True without such a loop."""
        self.random_state.release()  # between epochs, a script draws what all agents draw
        return self.setup.user_loop is None or self.setup.user_loop.request_epoch(data_epoch)

    def follow_script(self) -> None:
        """Share the parameters that a script or a hook has begun to train since the last call."""
        old_layout = self._trained_parameters.follow()
        if old_layout is not None:
            self.abandon_send_buffers()
            self.on_new_parameters(old_layout)

    def step(
        self,
        indices: Sequence[int],
        proximal_mu: float = 0.0,
        global_params_N: Tensor | None = None,
        gradient_scales: Mapping[str, float] | None = None,
        is_counted: bool = True,
        scale: StepScale | None = None,
    ) -> float:
        """Take one optimizer step on some samples, and return the loss before it.

        Call this for a step that needs no other agent, such as a local step. To step on an
        exchanged gradient, call `gradient` and then `apply_gradient`. A task that collects its own
        samples may update the weights several times, which counts as one step.

        Args:
            indices: The training samples. A task that collects samples uses only their number.
            proximal_mu: The weight of FedProx's proximal term (Li et al. 2020).
            global_params_N: The parameters towards which that term pulls, or None for no term.
            gradient_scales: Factors for the gradients of the named parameters.
            is_counted: If False, the caller is responsible for calling `count_step`.
            scale: The factors of a step in scaled timed rounds.

        Raises:
            NonFiniteError: If the loss is NaN or infinite. The step is then not counted.
        """
        batches = self._batches(indices)
        losses = self.train_on(batches, proximal_mu, global_params_N, gradient_scales, scale)
        self._add_stated_weight()
        if is_counted:
            self.count_step()
        return losses[0] if losses else 0.0

    @property
    def has_late_steps(self) -> bool:
        """Whether `start_step` returns before the step has ended."""
        if self.trained.device.type != "cuda":
            return False
        # Scripts, collectors, line searches and hooks act on the result of each step.
        return not (self.setup.user_loop or self.needs_closure or self._has_step_hooks)

    def start_step(
        self,
        indices: Sequence[int],
        proximal_mu: float = 0.0,
        global_params_N: Tensor | None = None,
        scale: StepScale | None = None,
    ) -> StartedStep:
        """Act like `step` without counting it, but on a GPU return before the step has ended.

        A loss that is not finite may then raise NonFiniteError only in the result's `wait`, when it
        has spoiled the weights and the optimizer's state. Wait for all steps before either is read.
        """
        step = StartedStep(self.trained.device if self.has_late_steps else None)
        if step.is_late:
            self._started = step
            try:
                self._update(self._batches(indices), proximal_mu, global_params_N, None, scale)
            finally:
                self._started = None
            self._add_stated_weight()
        else:
            loss = self.step(indices, proximal_mu, global_params_N, is_counted=False, scale=scale)
            step.losses.append(loss)
        step.close()
        return step

    def train_on(
        self,
        batches: Iterable[Batch],
        proximal_mu: float = 0.0,
        global_params_N: Tensor | None = None,
        gradient_scales: Mapping[str, float] | None = None,
        scale: StepScale | None = None,
    ) -> list[float]:
        """Step the optimizer on each batch without counting that, and return the losses."""
        losses = self._update(batches, proximal_mu, global_params_N, gradient_scales, scale)
        return [*map(float, losses)]

    def _update(
        self,
        batches: Iterable[Batch],
        proximal_mu: float,
        global_params_N: Tensor | None,
        gradient_scales: Mapping[str, float] | None,
        scale: StepScale | None,
    ) -> list[Loss]:
        losses: list[Loss] = []
        updating = ExitStack()
        started = self._started

        def closure(batch: Batch) -> Any:
            try:
                losses.append(self._compute_gradient(batch))
            except NoLoss:
                losses.append(0.0)
            self.keras_parts.restore_penalties(self.trained.scale_gradients(gradient_scales or {}))
            if self.observe_gradient is not None:
                self.observe_gradient()
            if self.is_judged:
                self._note_norm(batch.size if self.batch_weight is None else self.batch_weight)
            if started is not None and started.overflowed is not None:
                updating.enter_context(skipping_step(self.optimizer, started.overflowed))
            if scale is not None:  # A script saves and steps its scheduler before this point.
                updating.enter_context(scaled_step(self.optimizer, scale))
            self._finish_gradient()
            if global_params_N is not None:
                self.trained.add_proximal_gradient(proximal_mu, global_params_N)
            self.is_updating = True
            return losses[-1]

        with self.random_state:
            for batch in batches:
                with updating:
                    step_with_closure(self.optimizer, functools.partial(closure, batch))
                    if scale is not None:
                        overflowed = started.overflowed if started else None
                        self.rare_features.finish_step(self.optimizer, scale.gain, overflowed)
                self.is_updating = False
        return losses

    def _note_norm(self, weight: float) -> None:
        norm = total_norm(p.grad for p in self.trained.parameters if p.grad is not None)
        if self._started is None:
            self.gradient_norms.append((norm, weight))
            return
        may_skip = self._started.overflowed is not None

        def note(value: float) -> None:
            is_skipped = may_skip and not math.isfinite(value)
            self.gradient_norms.append((torch.tensor(value), 0.0 if is_skipped else weight))

        self._started.read_later(norm, note)

    def gradient(self, indices: Sequence[int]) -> tuple[float, Tensor]:
        """Return the loss on some samples and its gradient as one vector, without stepping.

        Gradients from earlier calls are not accumulated. To complete the step, exchange the vector
        and pass the result to `apply_gradient`.
        """
        return self.backward(indices), self.gradient_vector()

    def stream_gradient(
        self, indices: Sequence[int], sent_N: Tensor, factor: float, emit: Callable[[Tensor], None]
    ) -> float:
        """Return the loss on some samples, and emit `factor` times its gradient in `sent_N`.

        `sent_N` ends up not finite if a user's loop changes gradients that were already sent,
        weights the batch by something other than its samples, or unfreezes parameters. In the first
        two cases, `edits_gradients` is True from then on.
        """
        has_user_loop = self.setup.user_loop is not None
        trained = self.trained
        if has_user_loop and self._original_N is None:
            self._original_N = torch.empty_like(sent_N)

        def backward() -> float:
            loss = self.backward(indices) if indices else 0.0
            states_weight = bool(indices) and self.batch_weight not in (None, len(indices))
            if states_weight:
                self.edits_gradients = True
            if self.trained is not trained or states_weight:
                raise VoidGradient(loss)
            return loss

        if has_user_loop:
            emit = ignore_aborts(emit)
        try:
            # A scaled gradient is right only after the pass, which may also have to be repeated.
            loss, has_changed = stream_backward(
                trained, backward, sent_N, factor, emit, self._original_N, not self._scales_loss
            )
        except VoidGradient as error:
            return error.loss
        if has_changed:
            self.edits_gradients = True
        return loss

    def next_send_buffer(self) -> Tensor:
        """Alternate between two buffers, so the last result survives. Large models have one."""
        if not self._send_buffers:  # allocating memory for every step would be slow
            num = 1 if is_large(self.layout.size) else 2
            self._send_buffers = [self.trained.no_gradient() for _ in range(num)]
        self._send_buffers.reverse()
        return self._send_buffers[0]

    def abandon_send_buffers(self) -> None:
        """Stop using these buffers, since an aborted sum resumes if a silent peer responds."""
        self._send_buffers = []
        self._original_N = None

    def release_gradients(self) -> None:
        """Free the gradients of a large model, unless a user's loop may still read them."""
        if self.setup.user_loop is None:
            self.trained.release_gradients()

    def gradient_vector(self) -> Tensor:
        """Return the last computed gradient as one vector."""
        return self.trained.gradient()

    def apply_gradient(self, gradient_N: Tensor | None = None) -> None:
        """Step the optimizer on the given gradient, or else on the last computed one.

        Call this once for each step, after the exchange. Gradient clipping and the task's hooks
        run here, so they see the combined gradient, as they would on one machine. The step is
        counted, which also advances a per-step scheduler.
        """
        if gradient_N is not None:
            self.trained.set_gradient(gradient_N)
        self._finish_gradient()
        self.optimizer.step()
        self.count_step()

    def reset_optimizer(self) -> None:
        """Clear the optimizer's state, which was computed from values that are not finite."""
        self.optimizer.state.clear()
        self._loss_scale.unsettle()

    def _finish_gradient(self) -> None:
        """Let a user's loop, or the task's hooks, change the gradient before the step."""
        if self.setup.user_loop is not None:
            self.setup.user_loop.finish_gradient()
        self.hooks.before_step()

    def backward(self, indices: Sequence[int]) -> float:
        """Return the loss on some samples, and leave its gradient in the parameters."""
        with self.random_state:
            try:
                loss = float(self._compute_gradient(next(self._batches(indices))))
            except NoLoss, StopIteration:
                loss = 0.0
                self.batch_weight = 0.0
        self._add_stated_weight()
        return loss

    def _add_stated_weight(self) -> None:
        if self.batch_weight is not None:
            self.stated_weight = (self.stated_weight or 0.0) + self.batch_weight

    def _batches(self, indices: Sequence[int]) -> Iterator[Batch]:
        """Yield one batch of stored samples, or a collector's batches of new ones."""
        if self.collector is not None:
            yield from self.collector.collect(len(indices))
        elif self.setup.user_loop is not None:  # it fetches the samples itself
            yield Batch(indices, len(indices))
        else:
            yield self._read(indices)

    def _read(self, indices: Sequence[int]) -> Batch:
        with self.inputs.reading(indices):
            return self.task.fetch(indices)

    def _compute_gradient(self, batch: Batch) -> Loss:
        """Return the loss on a batch, and leave its gradient in the parameters."""
        self.optimizer.zero_grad()
        if self.setup.user_loop is not None:
            loss_value = self.setup.user_loop.compute_gradient(batch.data, self.data_epoch)
            self.follow_script()
            self.batch_weight = self.setup.user_loop.weight
            return self._note_loss(loss_value)
        self.batch_weight = None
        if self._weighted_task is not None:
            self.batch_weight = self._weighted_task.weight(self.model, batch)
            if not self.batch_weight:  # the batch has no targets
                return 0.0
        # Only a task that repeats the same micro-batches can also repeat their dropout.
        restore = None
        if self.accumulating_task is not None:
            restore = saved_random_state()
        rewind = saved_random_state() if self._is_check_due() else None
        loss = with_less_memory(
            lambda: self._task_gradient(batch, rewind),
            lambda: self._use_less_memory(batch, restore),
        )
        self._note_loss(loss)
        if rewind is not None:
            self._check_gradient(loss, functools.partial(self._repeat_loss, batch, rewind))
        return loss

    def _note_loss(self, loss: Loss) -> Loss:
        started = self._started
        number = self.num_steps + 1

        def note(value: float) -> None:
            if started is not None:
                remedy = FLOAT16_REMEDY if self._scales_loss else ""
                started.losses.append(finite_value(value, number, remedy))
            if self.first_loss is None:
                self.first_loss = value

        if started is None:
            note(float(loss))
        else:
            started.read_later(torch.as_tensor(loss), note)
        return loss

    def _check_gradient(self, loss: Loss, repeat: Callable[[], Loss]) -> None:
        if self._started is not None and isinstance(loss, Tensor):
            slope = slope_on_device(self.model, loss, repeat)
            self._started.read_later(slope, self.gradient_check.add)
        else:
            self.gradient_check.add(measure_slope(self.model, float(loss), repeat))

    def _is_check_due(self) -> bool:
        # The task of a stream carries a state from one batch to the next.
        if not (self.is_judged and self.gradient_check.count_step()):
            return False
        return not isinstance(self.sample_order, SequentialOrder)

    def _repeat_loss(self, batch: Batch, rewind_draws: Callable[[], None]) -> Loss:
        """Compute a batch's loss again. Without gradients, a compiled model would compile anew."""
        rewind_draws()
        if self.accumulating_task is not None:
            losses = self.accumulating_task.partial_losses(self.model, batch)
        elif self.batch_parts.max_samples is not None:
            losses = self.batch_parts.partial_losses(batch)
        else:
            losses = iter([self.keras_parts.total_loss(self.task.loss(self.model, batch))])
        values = map(Tensor.detach, losses)
        return sum(map(float, values)) if self._started is None else sum(map(Tensor.float, values))

    def _use_less_memory(self, batch: Batch, restore_draws: Callable[[], None] | None) -> bool:
        """Discard a pass that ran out of memory, and return whether another one may fit."""
        self.optimizer.zero_grad()
        if restore_draws is not None:
            restore_draws()
        if self.make_room():
            return True
        if isinstance(self.task, ShrinkingTask):
            return self.task.use_less_memory()
        return self.batch_parts.reduce(batch)

    def _task_gradient(self, batch: Batch, rewind_draws: Callable[[], None] | None) -> Loss:
        def compute_losses() -> Iterable[Tensor]:
            # The gradient check needs the dropout of the last pass, which may be a repeated one.
            if rewind_draws is not None:
                rewind_draws()
            return self._partial_losses(batch)

        return self._propagate(compute_losses)

    def _partial_losses(self, batch: Batch) -> Iterable[Tensor]:
        if self.accumulating_task is not None:
            return self.accumulating_task.partial_losses(self.model, batch)
        if self.batch_parts.max_samples is not None:
            return self.batch_parts.partial_losses(batch)
        loss = self.task.loss(self.model, batch)
        self.batch_weight = mean_weight(loss, self.batch_weight)
        loss = self.keras_parts.total_loss(loss)
        if self.hooks.may_unfreeze:
            self.follow_script()
        return [loss]

    @property
    def _scales_loss(self) -> bool:
        is_float16 = getattr(self.task, "dtype", None) is torch.float16
        return is_float16 and self.setup.user_loop is None

    def _propagate(self, compute_losses: Callable[[], Iterable[Tensor]]) -> Loss:
        """Return the sum of some losses, and leave its gradient in parameters that had none."""
        passes = BackwardPasses(compute_losses, self.num_steps + 1, self._started)
        if not self._scales_loss:
            return passes.run()
        can_skip = can_skip_steps(self.optimizer)
        return passes.run_scaled(self._loss_scale, self.trained.parameters, can_skip)

    def count_step(self) -> None:
        """Count an optimizer step, and advance a per-step scheduler."""
        self.progress.num_steps += 1
        self.progress.num_epoch_steps += 1
        if self.scheduler is not None and self.setup.scheduler_every == "step":
            self.scheduler.step()
        self.hooks.after_step()

    # -- pipelines --------------------------------------------------------------------------------

    def stages(self, cuts: tuple[str, ...]) -> tuple[Stage, ...]:
        """Split the model into stages that begin at these modules and share its parameters."""
        if cuts not in self._stages:
            self._stages[cuts] = split_task_model(self.task, self.model, cuts)
        return self._stages[cuts]

    @property
    def criterion(self) -> Callable[[Any, Any], Tensor]:
        """The loss function of outputs and targets. It raises JobError if the task needs more."""
        return criterion_on(self.trained.device, self.task)

    def fetch(self, indices: Sequence[int]) -> Batch:
        """Fetch training samples onto the device, augmented with this learner's random state."""
        with self.random_state:
            batch = self._read(indices)
        return replace(batch, data=pair_to_device(self.model, batch.data, self.trained.device))

    def full_model_gradient(self, batch: Batch, is_last: bool) -> float | None:
        """Compute the whole model's gradient in place of a pipeline, for simulations."""
        with self.random_state:
            loss = float(self._compute_gradient(batch))
        return loss if is_last else None

    def step_stage(self, stage: Stage) -> None:
        """Step the optimizer on the gradients of one stage."""
        for name, parameter in self.model.named_parameters():
            if name not in stage.parameter_names:
                parameter.grad = None
        self.optimizer.step()
        self.count_step()

    # -- parameters and state ---------------------------------------------------------------------

    def vector(self) -> Tensor:
        """Return a copy of the parameters on the CPU."""
        return self.trained.values()

    def load_vector(self, vector_N: Tensor) -> None:
        """Set the parameters."""
        self.trained.load(vector_N)

    def end_epoch(
        self, data_epoch: int, loss: float | None, scores: Mapping[str, float] | None = None
    ) -> None:
        """Advance to a later epoch, and step a per-epoch scheduler once for each epoch that ended.

        `loss` is the mean training loss of the last epoch, and `scores` are its evaluation metrics.
        Either may be None.
        """
        while self.data_epoch < data_epoch:
            self.hooks.after_epoch(scores or {})
            self.progress.data_epoch = self.data_epoch + 1
            self.progress.num_epoch_steps = 0
            if self.scheduler is not None and self.setup.scheduler_every == "epoch":
                step_after_epoch(self.scheduler, loss)

    def score(self) -> dict[str, float]:
        """Evaluate the model on the held-out data."""
        self.random_state.release()
        if self.evaluator is not None:
            return self.evaluator.evaluate("required", self.data_epoch)
        scores = score_model(self.task, self.model, self.progress.until)
        return {**scores, **getattr(self.collector, "training_metrics", dict)()}

    def scratch_copy(self) -> ModelLearner:
        """Create a fresh learner for profiling, without changing this one or the random state."""
        with fork_random_state():
            return _ScratchLearner(self)

    @property
    def allows_trials(self) -> bool:
        """Whether steps of a copy are worth the memory that they would take on a GPU.

        A single agent has no shares to plan, and a trial could need more than its real steps.
        """
        if torch.device(self.setup.device).type in ("cpu", "meta"):
            return True
        parameters = (each for each in self.model.parameters() if not is_shareable(each))
        trial_bytes = TRIAL_COPIES * sum(each.nbytes for each in parameters)
        return not self.setup.is_alone and trial_bytes <= device_free_bytes(self.setup.device)

    def warm_up(self, indices: Sequence[int]) -> None:
        """Step a copy, which loads modules and kernels that no measurement should include."""
        # A language model has run while it was checked, and a slow type would delay its warning.
        if is_language_model(self.task) or not self.allows_trials:
            return
        if is_large(self.layout.size):  # Its trial begins with a warm-up anyway.
            return
        if self.evaluator is None and slow_dtype(self.model) is None:
            self.scratch_copy().step(indices)

    def signature(self) -> Signature:
        """Describe the task's data, and the parts of the model that checkpoints do not store."""
        return describe_data(self.task).model_copy(update=self._pins)

    def weights(self) -> dict[str, Tensor]:
        """Return a copy of the model's state dict on the CPU."""
        return {name: copy_to_cpu(value) for name, value in self.weight_views().items()}

    def weight_views(self, vector_N: Tensor | None = None) -> dict[str, Tensor]:
        """Return the state dict without copying, with the parameters from `vector_N` if given."""
        parts = {}
        if vector_N is not None:
            parts = {id(parameter): part for parameter, part in self.trained.split(vector_N)}
        state = self.model.state_dict(keep_vars=True)  # includes both names of a tied parameter
        return {name: parts.get(id(value), value) for name, value in state.items()}

    def note_settings(self) -> None:
        """Remember the hyperparameters with which the optimizer and its scheduler begin."""
        every = self.setup.scheduler_every
        self._first_settings = describe_settings(self.optimizer, self.scheduler, every)

    def resuming(self, private: dict[str, Any]) -> AbstractContextManager[set[str]]:
        """Keep the hyperparameters that have changed, while the block loads a checkpoint."""
        is_per_step = self.setup.scheduler_every == "step"
        return keeping_changes(
            self.optimizer,
            self.scheduler,
            self._first_settings,
            private,
            lambda: self.num_steps if is_per_step else self.data_epoch,
        )

    def private_state(self) -> dict[str, Any]:
        """Return this agent's own state: optimizer, scheduler, counters and random state."""
        state: dict[str, Any] = {SETTINGS_KEY: self._first_settings}
        if any(self._pins.values()):
            state["pins"] = self._pins
        if self.setup.user_loop is not None and self.setup.user_loop.reads_ahead:
            state["reads_ahead"] = True
        state["draws"] = self.random_state.state()
        state["trained"] = list(self.layout.names)
        if self.collector:
            state["collected"] = self.collector.state()
        if self.evaluator:
            state["evaluations"] = self.evaluator.state()
        state.update(optimizer_state(self.optimizer, self.scheduler, self.progress))
        return state

    def restore(self, weights: dict[str, Tensor], private: dict[str, Any]) -> None:
        """Load weights and private state, or raise CheckpointError if they do not fit."""
        private = migrate_learner(private, self.layout.names)
        check_weights(self.model.state_dict(), weights)
        check_optimizer_kind(self.optimizer, private)
        if self._pins and "pins" in private:
            self._check_base_model(private["pins"])
        self.model.load_state_dict(weights)
        self._trained_parameters.share(private["trained"])
        self.abandon_send_buffers()
        load_optimizer_state(private, self.optimizer, self.scheduler, self.progress)
        self._loss_scale.unsettle()
        self.random_state.restore(private["draws"])
        if self.setup.user_loop is not None and private.get("reads_ahead"):
            self.setup.user_loop.expect_read_ahead()
        if self.collector is not None:
            self.collector.restore(private["collected"])
        if self.evaluator is not None:
            self.evaluator.restore(migrate_evaluations(private))

    def _check_base_model(self, pins: Mapping[str, Any]) -> None:
        """Compare what the user's code has loaded with the pins of a checkpoint."""

        def compute() -> None:
            self.task.loss(self.model, self.task.fetch([0, 0]))

        is_script = self.setup.user_loop is not None
        self.base_warnings += check_resumed(
            self.model, pins, self._pins, None if is_script else compute
        )


class _ScratchLearner(ModelLearner):
    """A learner for trials, which uses the memory of the original's frozen weights."""

    def __init__(self, original: ModelLearner) -> None:
        super().__init__(replace(original.setup, user_loop=None), frozen_of=original.model)
        self._frozen = SharedFrozen(self.model, original.model)

    def step(self, *args: Any, **options: Any) -> float:
        return self._frozen.run(functools.partial(super().step, *args, **options))

    def backward(self, indices: Sequence[int]) -> float:
        return self._frozen.run(functools.partial(super().backward, indices))
