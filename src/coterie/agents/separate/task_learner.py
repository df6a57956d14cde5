"""One learner of a separate task: it trains on its own samples, and takes knowledge updates.

It implements the `Student` of `coterie.knowledge`. The part before the last layer is its trunk,
which knowledge updates call `trunk.*`, whatever the model's own names are.

Legend of shape suffixes: N parameters, B samples of a batch, S held-out samples, D features,
C classes.
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping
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

from coterie.agents.separate.task_adapter import (
    HEAD,
    MAX_EXAMPLES,
    TaskAdapter,
    adapter_for,
    are_class_indices,
    capture_features,
)
from coterie.errors import CheckpointError, KnowledgeUpdateError
from coterie.knowledge.student import AuxiliaryLoss, StudentBatch
from coterie.tasks.base import IndexedTask
from coterie.tasks.samples import device_of, eval_mode, to_device
from coterie.training.learner import LearnerSetup, ModelLearner, Remarks, finite_value
from coterie.training.sample_order import SampleOrder
from coterie.training.serialization import copy_to_cpu, pack_state, tensor_parts, unpack_state
from coterie.training.snapshot import MODEL_FILE
from coterie.types import Batch, Layout

TRUNK = "trunk"
STATE_FILE = "state.safetensors"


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


class TaskStudent:
    """A model that learns one task, and exchanges knowledge with other learners."""

    def __init__(self, setup: LearnerSetup, settings: StudentSettings) -> None:
        name_seed = zlib.crc32(settings.student.encode())
        self.settings = settings
        self._adapter = self._make_adapter(setup.task, name_seed)
        self._learner = _StudentLearner(replace(setup, task=self._adapter.task, seed=settings.seed))
        self._learner.random_state.seed(settings.seed, settings.student)
        self._train_indices = self._adapter.train_indices
        self._sample_order = SampleOrder(len(self._train_indices), name_seed)
        self._epoch_order: tuple[int, NDArray[np.int64]] | None = None
        self.data_epoch, self.position = 0, 0
        self.num_samples_seen = 0  # repeated ones included
        self.published_bytes: dict[str, int] = {}  # by transfer method
        self.received_bytes: dict[str, int] = {}
        self._learner.set_student(self, self._adapter)
        self.remarks = Remarks(self._learner)

    def _make_adapter(self, task: IndexedTask, seed: int) -> TaskAdapter:
        return adapter_for(task, self.settings.held_out_fraction, seed)

    @property
    def name(self) -> str:
        """Its name in knowledge updates."""
        return self.settings.student

    @property
    def task(self) -> str:
        """The name of its task."""
        return self.settings.task

    @property
    def num_steps(self) -> int:
        """Optimizer steps so far."""
        return self._learner.num_steps

    @property
    def num_samples(self) -> int:
        """Its own training samples, by which its updates are weighted."""
        return len(self._train_indices)

    @property
    def num_epochs(self) -> float:
        """Epochs so far, with the fraction of the current one."""
        return self.data_epoch + self.position / len(self._train_indices)

    @property
    def model(self) -> nn.Module:
        """Its model."""
        return self._learner.model

    @cached_property
    def layout(self) -> Layout:
        """The layout of its trainable parameters; those before the last layer are `trunk.*`."""
        own = self._learner.layout
        return Layout(tuple(self._shared_name(name) for name in own.names), own.shapes)

    def _shared_name(self, name: str) -> str:
        head_name = self._adapter.head_name(self.model)
        if head_name and (name == head_name or name.startswith(f"{head_name}.")):
            return f"{HEAD}.{name.removeprefix(head_name).removeprefix('.')}"
        return name if name.startswith(f"{TRUNK}.") else f"{TRUNK}.{name}"

    @cached_property
    def classes(self) -> tuple[str, ...]:
        """The common names of its classes, in the order of predictions."""
        return self._adapter.class_names(self.model, self.task, self.settings.class_names)

    def vector(self) -> Tensor:
        """A copy of the parameters, (N,), on the CPU."""
        return self._learner.vector()

    def place(self, vector_N: Tensor) -> None:
        """Set the parameters."""
        self._learner.load_vector(vector_N)

    def features(self, inputs_B: Tensor) -> Tensor:
        """The trunk's outputs, (B, D), with a gradient unless torch's are off.

        Raises KnowledgeUpdateError where the model does not call its head.
        """
        with self._eval_without_grad(), capture_features(self._adapter, self.model) as captured:
            self.model(inputs_B.to(device_of(self.model)))
        if not captured:
            raise KnowledgeUpdateError(
                f"expected the model of {self.task} to call its head, "
                f"{self._adapter.head_name(self.model)}, found that it does not; name the module "
                f"that predicts {HEAD}"
            )
        return captured[-1]

    def predictions(self, inputs_B: Tensor) -> Tensor:
        """Logits, (B, C), with a gradient unless torch's are off."""
        with self._eval_without_grad():
            return self._adapter.logits(self.model, inputs_B)

    def examples(self) -> tuple[Tensor, Tensor]:
        """Its training inputs and their class indices, on the model's device.

        Raises KnowledgeUpdateError if they have no classes.
        """
        inputs_B, class_indices_B = self._adapter.examples(MAX_EXAMPLES)
        if not are_class_indices(class_indices_B, len(self.classes)):
            raise KnowledgeUpdateError(
                f"expected a class for each sample of {self.task}, numbered below "
                f"{len(self.classes)}, found {class_indices_B.dtype} of "
                f"{tuple(class_indices_B.shape)}, from {class_indices_B.min():g} to "
                f"{class_indices_B.max():g}; name all classes, or share parameters"
            )
        device = device_of(self.model)
        return inputs_B.to(device), class_indices_B.to(device)

    def loss(self, inputs_B: Tensor, targets_B: Tensor) -> Tensor:
        """Its mean loss on samples, with a gradient unless torch's are off."""
        with self._eval_without_grad():
            return self._adapter.loss(self.model, inputs_B, targets_B)

    def held_out(self) -> Tensor:
        """Its utility on each of its held-out samples, (S,), as its kind of task defines it."""
        return self._adapter.held_out_utility(self.model)

    def step(self) -> float:
        """One optimizer step on a batch of its own, with all auxiliary losses; the loss."""
        if self._epoch_order is None or self._epoch_order[0] != self.data_epoch:
            # The cache of orders is too small for many learners that take turns.
            self._epoch_order = self.data_epoch, self._sample_order.order(self.data_epoch)
        positions = self._epoch_order[1][self.position : self.position + self.settings.batch_size]
        loss = self._learner.step([int(self._train_indices[i]) for i in positions])
        self.num_samples_seen += len(positions)
        self.position += len(positions)
        if self.position >= len(self._train_indices):
            self.data_epoch, self.position = self.data_epoch + 1, 0
            self._learner.end_epoch(self.data_epoch, loss)
        return loss

    def attend(self, key: str, term: AuxiliaryLoss | None) -> None:
        """Set the auxiliary loss under this key for all later steps; None removes it."""
        self._learner.auxiliary_losses.pop(key, None)
        if term is not None:
            self._learner.auxiliary_losses[key] = term

    def score(self) -> dict[str, float]:
        """Metrics on the task's test set."""
        return self._learner.score()

    # -- state ------------------------------------------------------------------------------------

    def weights(self) -> dict[str, Tensor]:
        """Copies of its parameters and buffers by name."""
        return self._learner.weights()

    def snapshot(self) -> object:
        """A copy of all that `step` changes."""
        return self._state(), dict(self._learner.auxiliary_losses)

    def restore(self, kept: object) -> None:
        """Return to a snapshot."""
        assert isinstance(kept, tuple)
        state, auxiliary_losses = kept
        self._load_state(copy_to_cpu(state))
        self._learner.auxiliary_losses = dict(auxiliary_losses)

    def files(self) -> dict[str, bytes]:
        """The model as a plain safetensors file, and all else that is needed to resume.

        Auxiliary losses and trust in teachers are left out: the other agent reads updates again.
        """
        state = self._state()
        weights = state.pop("weights")
        return {
            f"{self.name}/{MODEL_FILE}": b"".join(tensor_parts(weights, {})),
            f"{self.name}/{STATE_FILE}": pack_state(state),
        }

    def resume(self, files: Mapping[str, bytes]) -> None:
        """Resume from another agent's files; CheckpointError for another model's state."""
        try:
            weights = safetensors.torch.load(files[f"{self.name}/{MODEL_FILE}"])
            state = unpack_state(files[f"{self.name}/{STATE_FILE}"])
        except (LookupError, SafetensorError) as error:
            raise CheckpointError(
                f"expected the model and the state of {self.name}, found others ({error!r}); "
                "start this learner from the beginning"
            ) from error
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
        }

    def _load_state(self, state: dict[str, Any]) -> None:
        self._learner.restore(state["weights"], state["private"])
        self.data_epoch, self.position = state["data_epoch"], state["position"]
        self.num_samples_seen = state["num_learned"]
        self.published_bytes = dict(state["published_bytes"])
        self.received_bytes = dict(state["heard_bytes"])

    def _eval_without_grad(self) -> AbstractContextManager[None]:
        """Evaluation mode where torch's gradients are off, so that nothing changes."""
        return nullcontext() if torch.is_grad_enabled() else eval_mode(self.model)


class _StudentLearner(ModelLearner):
    """A learner that adds auxiliary losses to the loss of its task."""

    def __init__(self, setup: LearnerSetup) -> None:
        super().__init__(setup)
        self.auxiliary_losses: dict[str, AuxiliaryLoss] = {}
        self._student: TaskStudent
        self._adapter: TaskAdapter

    def set_student(self, student: TaskStudent, adapter: TaskAdapter) -> None:
        """Set what auxiliary losses are called with."""
        self._student, self._adapter = student, adapter

    def update(self, batch: Batch) -> None:
        """Step the optimizer on a batch that counts as none of the learner's steps."""
        self._compute_gradient(batch)
        self._finish_gradient()
        self.optimizer.step()

    def _compute_gradient(self, batch: Batch) -> float:
        if not self.auxiliary_losses:
            return super()._compute_gradient(batch)
        self.optimizer.zero_grad()
        with capture_features(self._adapter, self.model) as captured:
            loss = self.keras_parts.total_loss(self.task.loss(self.model, batch))
        value = finite_value(loss, self.num_steps + 1)
        inputs_B, targets_B = self._adapter.split_batch(
            to_device(batch.data, device_of(self.model))
        )
        # Without features, no auxiliary loss needs them: see `features`.
        batch_context = StudentBatch(
            inputs_B, targets_B, captured[-1] if captured else torch.empty(0)
        )
        for auxiliary_loss in self.auxiliary_losses.values():
            loss = loss + auxiliary_loss(self._student, batch_context)
        finite_value(loss, self.num_steps + 1)
        loss.backward()  # type: ignore[no-untyped-call]
        return value
