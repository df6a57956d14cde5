"""A minimal in-process student, which consists of a trunk, a classification method and an
optimizer.

Legend of shape suffixes: N parameters, B samples of a batch, S held-out samples, D features, C
classes.
"""

from __future__ import annotations

import contextlib
import copy
import math
import zlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, Protocol

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.optim import Optimizer

from coterie.combine import class_means, nearness
from coterie.errors import JobError, NonFiniteError, TrainingError
from coterie.knowledge.acceptance import calibrated_log_likelihood
from coterie.knowledge.student import AuxiliaryLoss, StudentBatch
from coterie.machine.compute.torch_device import fork_random_state
from coterie.types import Layout


class ClassificationMethod(Protocol):
    """Defines how classes are predicted from features, and how that is trained."""

    def head(self) -> nn.Module:
        """Create the module that maps features to predictions."""

    def draw(self, targets_B: Tensor) -> Tensor:
        """Draw the indices of the next training batch with torch's global generator."""

    def loss(self, head: nn.Module, features_BD: Tensor, targets_B: Tensor) -> Tensor:
        """Compute the mean loss of a batch that `draw` selected."""

    def predictions(
        self, head: nn.Module, features_BD: Tensor, means: Callable[[], Tensor]
    ) -> Tensor:
        """Return the logits of all classes. `means` returns the training set's class means."""


@dataclass(frozen=True)
class LinearMethod:
    """A linear head that is trained with cross-entropy on batches drawn with replacement.

    Args:
        num_features: The number of features that the trunk returns.
        num_classes: The number of classes.
        batch: The batch size.

    >>> LinearMethod(4, 3, batch=2).head()
    Linear(in_features=4, out_features=3, bias=True)
    """

    num_features: int
    num_classes: int
    batch: int = 32

    def head(self) -> nn.Module:
        return nn.Linear(self.num_features, self.num_classes)

    def draw(self, targets_B: Tensor) -> Tensor:
        return torch.randint(len(targets_B), (self.batch,))

    def loss(self, head: nn.Module, features_BD: Tensor, targets_B: Tensor) -> Tensor:
        return F.cross_entropy(head(features_BD), targets_B)

    def predictions(
        self, head: nn.Module, features_BD: Tensor, means: Callable[[], Tensor]
    ) -> Tensor:
        logits_BC: Tensor = head(features_BD)
        return logits_BC


@dataclass(frozen=True)
class EpisodicMethod:
    """A prototypical network (Snell et al. 2017), which is trained on episodes and needs no head.

    Args:
        ways: The number of classes in an episode.
        shots: The number of support samples of each class.
        queries: The number of samples of each class that are classified.
        temperature: The factor on the mean squared distances that gives the logits.

    >>> EpisodicMethod(ways=2, shots=1, queries=1).draw(torch.tensor([0, 0, 1, 1])).shape
    torch.Size([4])
    """

    ways: int = 10
    shots: int = 2
    queries: int = 2
    temperature: float = 20.0

    def head(self) -> nn.Module:
        return nn.Identity()

    def draw(self, targets_B: Tensor) -> Tensor:
        """Draw the samples of an episode, ordered by class."""
        num_per_class = self.shots + self.queries
        order_B = torch.randperm(len(targets_B))
        indices_by_class = [
            order_B[targets_B[order_B] == c] for c in sorted(set(targets_B.tolist()))
        ]
        large_classes = [indices for indices in indices_by_class if len(indices) >= num_per_class]
        if len(large_classes) < 2:
            raise TrainingError(
                f"An episode needs at least two classes with {num_per_class} samples, but there "
                f"are {len(large_classes)}. Add samples, or use fewer shots and queries."
            )
        chosen = torch.randperm(len(large_classes))[: self.ways].tolist()
        return torch.cat([large_classes[c][:num_per_class] for c in chosen])

    def loss(self, head: nn.Module, features_BD: Tensor, targets_B: Tensor) -> Tensor:
        """Compute the cross-entropy of the queries, given the episode's class means."""
        num_per_class = self.shots + self.queries
        episode = features_BD.view(-1, num_per_class, features_BD.shape[1])
        means_CD = episode[:, : self.shots].mean(1)
        query_BD = episode[:, self.shots :].reshape(-1, features_BD.shape[1])
        query_targets_B = torch.arange(len(episode), device=query_BD.device).repeat_interleave(
            self.queries
        )
        return F.cross_entropy(nearness(query_BD, means_CD, self.temperature), query_targets_B)

    def predictions(
        self, head: nn.Module, features_BD: Tensor, means: Callable[[], Tensor]
    ) -> Tensor:
        return nearness(features_BD, means(), self.temperature)


@dataclass(frozen=True, eq=False)
class ToyTask:
    """The data and model of a `ToyStudent`.

    Args:
        task: The name of the task.
        trunk: A function that returns the feature extractor.
        train: The training inputs, and their indices into `classes`.
        held_out: The inputs and class indices for the acceptance test.
        classes: The class names.
        method: A `LinearMethod` or an `EpisodicMethod`.
        optimizer: A function from the parameters to an optimizer. The default is Adam.

    Raises:
        JobError: If the targets do not match the inputs or the classes.

    >>> data, method = (torch.eye(4), torch.arange(4) % 2), LinearMethod(3, 2)
    >>> ToyTask("parity", lambda: nn.Linear(4, 3), data, data, ("even", "odd"), method).task
    'parity'
    """

    task: str
    trunk: Callable[[], nn.Module]
    train: tuple[Tensor, Tensor]
    held_out: tuple[Tensor, Tensor]
    classes: tuple[str, ...]
    method: ClassificationMethod
    optimizer: Callable[[list[nn.Parameter]], Optimizer] = lambda p: torch.optim.Adam(p, lr=1e-3)

    def __post_init__(self) -> None:
        for role, (inputs_B, targets_B) in (("train", self.train), ("held_out", self.held_out)):
            if len(inputs_B) != len(targets_B):
                raise JobError(
                    f"{self.task}: `{role}` has {len(inputs_B)} inputs but {len(targets_B)} "
                    "targets."
                )
            if len(targets_B) and not 0 <= int(targets_B.min()) <= int(targets_B.max()) < len(
                self.classes
            ):
                raise JobError(
                    f"{self.task}: The targets in `{role}` must be from 0 to "
                    f"{len(self.classes) - 1}. List every class in `classes`."
                )


def derive_seed(name: str, seed: int) -> int:
    """Derive the seed of a student's own random numbers.

    >>> derive_seed("ann", 0) != derive_seed("bob", 0) != derive_seed("bob", 1)
    True
    """
    return zlib.crc32(f"{name}/{seed}".encode())


class ToyStudent:
    """A `Student` that trains on a `ToyTask` in this process.

    Args:
        name: The name of the student. It also seeds the batches, because averaging students that
            saw the same batches would gain nothing.
        course: The task.
        seed: The seed of the initial weights, which are equal for equal seeds and trunks.

    >>> data = (torch.eye(4), torch.arange(4) % 2)
    >>> task = ToyTask("parity", lambda: nn.Linear(4, 3), data, data, ("even", "odd"),
    ...                LinearMethod(3, 2, batch=4))
    >>> student = ToyStudent("ann", task)
    >>> before = student.held_out().mean()
    >>> losses = [student.step() for _ in range(20)]
    >>> bool(student.held_out().mean() > before), student.layout.names[0]
    (True, 'trunk.weight')
    """

    def __init__(self, name: str, course: ToyTask, seed: int = 0) -> None:
        self.name = name
        self.course = course
        self.num_steps = 0
        with fork_random_state():
            torch.manual_seed(seed)
            self.model = nn.ModuleDict({"trunk": course.trunk()})
            self.model["head"] = course.method.head()
            torch.manual_seed(derive_seed(name, seed))
            self._rng_state = torch.get_rng_state()
        self.layout = Layout.of(self.model)
        self._parameters = [p for p in self.model.parameters() if p.requires_grad]
        self.optimizer = course.optimizer(self._parameters)
        self._auxiliary_losses: dict[str, AuxiliaryLoss] = {}
        self._cached_means: Tensor | None = None

    @property
    def task(self) -> str:
        return self.course.task

    @property
    def classes(self) -> tuple[str, ...]:
        return self.course.classes

    @property
    def num_samples(self) -> int:
        return len(self.course.train[1])

    def vector(self) -> Tensor:
        """Return a flat copy of the parameters."""
        return torch.cat([p.detach().reshape(-1) for p in self._parameters])

    def place(self, vector_N: Tensor) -> None:
        """Set the parameters from a flat vector."""
        with torch.no_grad():
            for parameter, (_, where) in zip(self._parameters, self.layout.slices(), strict=True):
                parameter.copy_(vector_N[where].view(parameter.shape))
        self._cached_means = None

    def features(self, inputs_B: Tensor) -> Tensor:
        """Return the flattened output of the trunk, with shape (B, D)."""
        features: Tensor = self.model["trunk"](inputs_B)
        return features.flatten(1)

    def predictions(self, inputs_B: Tensor) -> Tensor:
        """Return the logits, with shape (B, C)."""
        features_BD = self.features(inputs_B)
        return self.course.method.predictions(self.model["head"], features_BD, self._class_means)

    def examples(self) -> tuple[Tensor, Tensor]:
        """Return all training inputs and their class indices."""
        return self.course.train

    def loss(self, inputs_B: Tensor, targets_B: Tensor) -> Tensor:
        """Compute the cross-entropy of its predictions."""
        return F.cross_entropy(self.predictions(inputs_B), targets_B)

    def gradient(self, inputs_B: Tensor, targets_B: Tensor) -> Tensor:
        """Return the flat gradient of the loss, with zeros for unused parameters."""
        gradients = torch.autograd.grad(
            self.loss(inputs_B, targets_B), self._parameters, materialize_grads=True
        )
        return torch.cat([gradient.reshape(-1) for gradient in gradients])

    def held_out(self) -> Tensor:
        """Return the calibrated log-likelihood of each held-out target."""
        inputs_S, targets_S = self.course.held_out
        if not len(targets_S):
            return torch.zeros(0)
        with self._eval_mode():
            return calibrated_log_likelihood(self.predictions(inputs_S), targets_S)

    def accuracy(self, inputs_S: Tensor, targets_S: Tensor) -> float:
        """Return the fraction of samples that are classified correctly."""
        with self._eval_mode():
            predicted_S = self.predictions(inputs_S).argmax(1)
        return float((predicted_S == targets_S).double().mean())

    def step(self) -> float:
        """Take one optimizer step.

        Returns:
            The loss, including the auxiliary losses.

        Raises:
            NonFiniteError: If the loss is not finite.
            TrainingError: If the student has neither samples nor auxiliary losses.
        """
        with self._own_rng():
            loss = self._training_loss()
            if not math.isfinite(value := float(loss.detach())):
                raise NonFiniteError(
                    f"{self.name}: The loss is {value} at step {self.num_steps + 1}. Lower the "
                    "learning rate, or check the samples."
                )
            self.optimizer.zero_grad()
            loss.backward()  # type: ignore[no-untyped-call]
            self.optimizer.step()
        self.num_steps += 1
        self._cached_means = None
        return value

    def attend(self, key: str, term: AuxiliaryLoss | None) -> None:
        """Add the auxiliary loss `term` to all later steps, or remove the one with this key."""
        self._auxiliary_losses.pop(key, None)
        if term is not None:
            self._auxiliary_losses[key] = term

    def snapshot(self) -> dict[str, Any]:
        """Save the parameters, buffers, optimizer, random state and auxiliary losses."""
        return {
            "model": copy.deepcopy(self.model.state_dict()),
            "optimizer": copy.deepcopy(self.optimizer.state_dict()),
            "num_steps": self.num_steps,
            "draws": self._rng_state.clone(),
            "terms": dict(self._auxiliary_losses),
        }

    def restore(self, kept: object) -> None:
        """Restore a snapshot, which remains usable afterwards."""
        assert isinstance(kept, dict)
        self.model.load_state_dict(kept["model"])
        self.optimizer.load_state_dict(copy.deepcopy(kept["optimizer"]))
        self.num_steps, self._rng_state = kept["num_steps"], kept["draws"].clone()
        self._auxiliary_losses = dict(kept["terms"])
        self._cached_means = None

    def _training_loss(self) -> Tensor:
        inputs_B, targets_B = self.course.train
        if not len(targets_B) and not self._auxiliary_losses:
            raise TrainingError(
                f"{self.name} has neither samples nor knowledge updates to train on. Give it "
                "samples, or wait for an update of labels."
            )
        drawn_B = self.course.method.draw(targets_B) if len(targets_B) else targets_B
        batch = StudentBatch(inputs_B[drawn_B], targets_B[drawn_B], torch.zeros(0))
        if len(targets_B):
            features_BD = self.features(batch.inputs_B)
            batch = StudentBatch(batch.inputs_B, batch.targets_B, features_BD)
            own_loss = self.course.method.loss(self.model["head"], features_BD, batch.targets_B)
        else:
            own_loss = torch.zeros(())
        return sum(
            (auxiliary_loss(self, batch) for auxiliary_loss in self._auxiliary_losses.values()),
            start=own_loss,
        )

    def _class_means(self) -> Tensor:
        if self._cached_means is None:  # expensive, and constant until the next step
            inputs_B, targets_B = self.course.train
            with self._eval_mode():
                features_BD = self.features(inputs_B)
            self._cached_means, count_C = class_means(features_BD, targets_B, len(self.classes))
            if not bool(count_C.all()):
                raise TrainingError(
                    f"{self.name}: The class {self.classes[int(count_C.argmin())]} has no training "
                    "sample to compute its mean from. Add one, or remove the class."
                )
        return self._cached_means

    @contextlib.contextmanager
    def _own_rng(self) -> Iterator[None]:
        outer_state = torch.get_rng_state()
        torch.set_rng_state(self._rng_state)
        try:
            yield
        finally:
            self._rng_state = torch.get_rng_state()
            torch.set_rng_state(outer_state)

    @contextlib.contextmanager
    def _eval_mode(self) -> Iterator[None]:
        modes = {module: module.training for module in self.model.modules()}
        self.model.eval()
        try:
            with torch.no_grad():
                yield
        finally:
            for module, training in modes.items():
                module.training = training
