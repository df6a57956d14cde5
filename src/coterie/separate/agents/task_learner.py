"""The learner of a separate task, which trains on its own samples and accepts knowledge updates.

It implements `coterie.knowledge.Student`. Knowledge updates call the parameters before the last
layer `trunk.*`, whatever their names in the model are.

Shape suffixes: N parameters, B samples of a batch, S held-out samples, D features, C classes.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

import numpy as np
import safetensors.torch
import torch
from numpy.typing import NDArray
from safetensors import SafetensorError
from torch import Tensor, nn

from coterie.errors import CheckpointError, KnowledgeUpdateError
from coterie.knowledge.student import AuxiliaryLoss, StudentBatch
from coterie.machine.dependencies.torch_modules import device_of, eval_mode
from coterie.separate.agents.task_adapter import (
    HEAD,
    MAX_EXAMPLES,
    TaskAdapter,
    adapter_for,
    are_class_indices,
    capture_features,
)
from coterie.tasks.base import IndexedTask
from coterie.tasks.datasets.samples import to_device
from coterie.training.backward_passes import finite_value
from coterie.training.learner import LearnerSetup, ModelLearner
from coterie.training.optimizer_state import learning_rate_of
from coterie.training.remarks import Remarks
from coterie.training.sample_order import SampleOrder
from coterie.training.serialization import copy_to_cpu, pack_state, tensor_parts, unpack_state
from coterie.training.snapshot import MODEL_FILE
from coterie.training.started_step import Loss
from coterie.types import Batch, Layout

TRUNK = "trunk"
STATE_FILE = "state.safetensors"
SHARES_KEY = "shares_model"  # in the saved state of learners that compare models


@dataclass(frozen=True)
class StudentSettings:
    """The name, task and batch size of a learner.

    >>> StudentSettings("digits-2", "digits", batch_size=8).held_out_fraction
    0.0
    """

    student: str
    task: str
    batch_size: int
    seed: int = 0
    held_out_fraction: float = 0.0  # of its training samples, for acceptance tests
    class_names: tuple[str, ...] = ()  # common to all learners; by default its task's own
    plays_tests: bool = False  # of a learner that acts: whether it measures returns for updates
    num_recent: int = 0  # and of how many steps of the environment its updates tell
    test_steps: int = 0  # and about how many of them one test takes
    compares_models: bool = False  # whether scouts decide if it shares its whole model
    keeps_duplicates: bool = False  # whether duplicates stay on one side of its split


class TaskStudent:
    """Trains a model on one task, and exchanges knowledge with other learners."""

    def __init__(self, setup: LearnerSetup, settings: StudentSettings) -> None:
        name_seed = zlib.crc32(settings.student.encode())
        self.settings = settings
        self.adapter = self._make_adapter(setup.task, name_seed)
        setup = replace(setup, task=self.adapter.task, seed=settings.seed)
        self._learner = _StudentLearner(setup, self, self.adapter)
        self._learner.random_state.seed(settings.seed, settings.student)
        self._train_indices = self.adapter.train_indices
        self._sample_order = SampleOrder(len(self._train_indices), name_seed)
        self._epoch_order: tuple[int, NDArray[np.int64]] | None = None
        self.shares_model = False
        self.data_epoch = 0
        self.position = 0
        self.num_samples_seen = 0  # repeated ones included
        self.published_bytes: dict[str, int] = {}  # by transfer method
        self.received_bytes: dict[str, int] = {}
        self.remarks = Remarks(self._learner)
        self.baseline = self._learner.baseline

    def _make_adapter(self, task: IndexedTask, seed: int) -> TaskAdapter:
        return adapter_for(
            task, self.settings.held_out_fraction, seed, self.settings.keeps_duplicates
        )

    @property
    def learning_rate(self) -> float | None:
        """The learning rate of the optimizer's first parameter group."""
        return learning_rate_of(self._learner.optimizer)

    @property
    def name(self) -> str:
        """The learner's name in knowledge updates."""
        return self.settings.student

    @property
    def task(self) -> str:
        """The name of the learner's task."""
        return self.settings.task

    @property
    def num_steps(self) -> int:
        return self._learner.num_steps

    @property
    def num_samples(self) -> int:
        """The number of training samples, which weights this learner's updates."""
        return len(self._train_indices)

    @property
    def num_epochs(self) -> float:
        """The number of epochs so far, including the fraction of the current one."""
        return self.data_epoch + self.position / len(self._train_indices)

    @property
    def trained_task(self) -> IndexedTask:
        """The task that has built the model."""
        return self._learner.task

    @property
    def model(self) -> nn.Module:
        return self._learner.model

    @cached_property
    def layout(self) -> Layout:
        """The layout of the trainable parameters, named `trunk.*` and `head.*`."""
        own = self._learner.layout
        return Layout(tuple(self._shared_name(name) for name in own.names), own.shapes)

    def _shared_name(self, name: str) -> str:
        head_name = self.adapter.head_name(self.model)
        if head_name and (name == head_name or name.startswith(f"{head_name}.")):
            return f"{HEAD}.{name.removeprefix(head_name).removeprefix('.')}"
        return name if name.startswith(f"{TRUNK}.") else f"{TRUNK}.{name}"

    @cached_property
    def classes(self) -> tuple[str, ...]:
        """The class names that learners share, in the order of the logits."""
        return self.adapter.class_names(self.model, self.task, self.settings.class_names)

    def vector(self) -> Tensor:
        """Return a flat copy of the parameters on the CPU."""
        return self._learner.vector()

    def place(self, vector_N: Tensor) -> None:
        """Set the parameters."""
        self._learner.load_vector(vector_N)

    def features(self, inputs_B: Tensor) -> Tensor:
        """Return the trunk's outputs, of shape (B, D).

        Raises KnowledgeUpdateError where the model does not call its head.
        """
        with self._eval_without_grad(), capture_features(self.adapter, self.model) as captured:
            self.model(inputs_B.to(device_of(self.model)))
        if not captured:
            raise KnowledgeUpdateError(
                f"The model of {self.task} never calls its head, "
                f"{self.adapter.head_name(self.model)}. Give the module that makes the "
                f"predictions the name `{HEAD}`."
            )
        return captured[-1]

    def predictions(self, inputs_B: Tensor) -> Tensor:
        """Return the logits, of shape (B, C)."""
        with self._eval_without_grad():
            return self.adapter.logits(self.model, inputs_B)

    def examples(self) -> tuple[Tensor, Tensor]:
        """Return training inputs and their class indices, on the model's device.

        Raises KnowledgeUpdateError if they have no classes.
        """
        inputs_B, class_indices_B = self.adapter.examples(MAX_EXAMPLES)
        if not are_class_indices(class_indices_B, len(self.classes)):
            raise KnowledgeUpdateError(
                f"The targets of {self.task} must be class indices below {len(self.classes)}, but "
                f"they are {class_indices_B.dtype} of shape {tuple(class_indices_B.shape)}, from "
                f"{class_indices_B.min():g} to {class_indices_B.max():g}. Name all classes, or "
                "share parameters."
            )
        device = device_of(self.model)
        return inputs_B.to(device), class_indices_B.to(device)

    def loss(self, inputs_B: Tensor, targets_B: Tensor) -> Tensor:
        """Return the mean loss on these samples."""
        with self._eval_without_grad():
            return self.adapter.loss(self.model, inputs_B, targets_B)

    def held_out(self) -> Tensor:
        """Return the model's utility on each held-out sample, of shape (S,)."""
        return self.adapter.held_out_utility(self.model)

    def step(self) -> float:
        """Take one optimizer step, with all auxiliary losses, and return the task's loss."""
        if self._epoch_order is None or self._epoch_order[0] != self.data_epoch:
            # The cache of orders is too small for many learners that take turns.
            self._epoch_order = self.data_epoch, self._sample_order.order(self.data_epoch)
        order = self._epoch_order[1][self.position :]
        self._learner.inputs.expect(self._batches_of(order))
        indices = next(self._batches_of(order))
        loss = self._train_on(indices)
        self.num_samples_seen += len(indices)
        self.position += len(indices)
        if self.position >= len(self._train_indices):
            self.data_epoch = self.data_epoch + 1
            self.position = 0
            self._learner.end_epoch(self.data_epoch, loss)
        return loss

    def _batches_of(self, order: NDArray[np.int64]) -> Iterator[list[int]]:
        size = self.settings.batch_size
        for start in range(0, len(order), size):
            yield [int(self._train_indices[i]) for i in order[start : start + size]]

    def _train_on(self, indices: Sequence[int]) -> float:
        return self._learner.step(indices)

    def attend(self, key: str, term: AuxiliaryLoss | None) -> None:
        """Set the auxiliary loss under this key for later steps, or remove it with None."""
        self._learner.auxiliary_losses.pop(key, None)
        if term is not None:
            self._learner.auxiliary_losses[key] = term

    def score(self) -> dict[str, float]:
        """Evaluate the model on the task's test set."""
        return self._learner.score()

    # -- state ------------------------------------------------------------------------------------

    def weights(self) -> dict[str, Tensor]:
        """Return copies of the parameters and buffers by name."""
        return self._learner.weights()

    def snapshot(self) -> object:
        """Return a copy of everything that `step` changes."""
        return self._state(), dict(self._learner.auxiliary_losses)

    def restore(self, kept: object) -> None:
        """Return to a snapshot."""
        assert isinstance(kept, tuple)
        state, auxiliary_losses = kept
        self._load_state(copy_to_cpu(state))
        self._learner.auxiliary_losses = dict(auxiliary_losses)

    def files(self) -> dict[str, bytes]:
        """Return the model as a safetensors file, and the remaining state that resuming needs.

        Auxiliary losses and trust in teachers are left out, because a resumed learner reads updates
        again.
        """
        state = self._state()
        weights = state.pop("weights")
        return {
            f"{self.name}/{MODEL_FILE}": b"".join(tensor_parts(weights, {})),
            f"{self.name}/{STATE_FILE}": pack_state(state),
        }

    def resume(self, files: Mapping[str, bytes]) -> None:
        """Load the result of `files`, or raise CheckpointError if it belongs to another model."""
        try:
            weights = safetensors.torch.load(files[f"{self.name}/{MODEL_FILE}"])
            state = unpack_state(files[f"{self.name}/{STATE_FILE}"])
        except (LookupError, SafetensorError) as error:
            raise CheckpointError(
                f"The saved model or state of {self.name} is missing or damaged ({error!r}). "
                "Train this task from the beginning."
            ) from error
        with self._learner.resuming(state["private"]):
            self._load_state({**state, "weights": weights})

    def _state(self) -> dict[str, Any]:
        return {
            "weights": self._learner.weights(),
            "private": copy_to_cpu(self._learner.private_state()),
            "data_epoch": self.data_epoch,
            "position": self.position,
            "num_learned": self.num_samples_seen,
            "published_bytes": dict(self.published_bytes),
            "heard_bytes": dict(self.received_bytes),
            **({SHARES_KEY: self.shares_model} if self.settings.compares_models else {}),
        }

    def _load_state(self, state: dict[str, Any]) -> None:
        self._learner.restore(state["weights"], state["private"])
        self.data_epoch = state["data_epoch"]
        # An epoch is shorter if a resumed job holds out more samples.
        self.position = min(state["position"], len(self._train_indices) - 1)
        self.num_samples_seen = state["num_learned"]
        self.published_bytes = dict(state["published_bytes"])
        self.received_bytes = dict(state["heard_bytes"])
        self.shares_model = self.settings.compares_models and state[SHARES_KEY]

    def _eval_without_grad(self) -> AbstractContextManager[None]:
        """Use evaluation mode if gradients are disabled, so that buffers do not change."""
        return nullcontext() if torch.is_grad_enabled() else eval_mode(self.model)


class _StudentLearner(ModelLearner):
    """A learner that adds auxiliary losses to the loss of its task."""

    def __init__(self, setup: LearnerSetup, student: TaskStudent, adapter: TaskAdapter) -> None:
        super().__init__(setup)
        self.auxiliary_losses: dict[str, AuxiliaryLoss] = {}
        self.other_loss: Callable[[Batch], Tensor] | None = None  # replaces the task's loss
        self._student = student
        self.adapter = adapter

    def update(self, batch: Batch) -> None:
        """Take an optimizer step that is not counted in `num_steps`."""
        self._compute_gradient(batch)
        self._finish_gradient()
        self.optimizer.step()

    def _compute_gradient(self, batch: Batch) -> Loss:
        if (other_loss := self.other_loss) is not None:
            self.optimizer.zero_grad()
            return self._propagate(lambda: [other_loss(batch)])
        if not self.auxiliary_losses:
            return super()._compute_gradient(batch)
        self.optimizer.zero_grad()
        own_losses: list[float] = []  # A pass that overflows in float16 is repeated.
        self._propagate(lambda: [self._total_loss(batch, own_losses)])
        return own_losses[-1]

    def _total_loss(self, batch: Batch, own_losses: list[float]) -> Tensor:
        """Return the sum of all losses, and append that of the task to `own_losses`."""
        with capture_features(self.adapter, self.model) as captured:
            loss = self.keras_parts.total_loss(self.task.loss(self.model, batch))
        own_losses.append(finite_value(loss, self.num_steps + 1))
        inputs_B, targets_B = self.adapter.split_batch(to_device(batch.data, device_of(self.model)))
        # Without features, no auxiliary loss needs them: see `features`.
        batch_context = StudentBatch(
            inputs_B, targets_B, captured[-1] if captured else torch.empty(0)
        )
        for auxiliary_loss in self.auxiliary_losses.values():
            loss = loss + auxiliary_loss(self._student, batch_context)
        return loss
