"""A learner that can train a softmax classifier through prototypes, so that its trunk is shared.

A trunk under a learned head soon memorises a few samples, and is then of no use to other tasks.
Under class means, it learns a distance that related tasks have in common. The means form a linear
layer, which is written into the head whenever the model is evaluated or saved.

Shape suffixes: N parameters, B samples of a batch, D features, C classes.
"""

from __future__ import annotations

import random
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from coterie.knowledge.nearest_mean import leave_one_out_logits, linear_head
from coterie.machine.dependencies.torch_modules import device_of, eval_mode
from coterie.separate.agents.classifier import Classifier, targets_of
from coterie.separate.agents.task_adapter import SupervisedAdapter, TaskAdapter, capture_features
from coterie.separate.agents.task_learner import STATE_FILE, StudentSettings, TaskStudent
from coterie.tasks.base import IndexedTask
from coterie.tasks.datasets.samples import to_device
from coterie.tasks.supervised import Supervised
from coterie.training.learner import LearnerSetup
from coterie.training.random_state import initial_seed
from coterie.training.serialization import unpack_state
from coterie.types import Batch

MIN_WAYS = 10  # classes in a step
MODE_KEY = "uses_prototypes"  # in the saved state


class PrototypeStudent(TaskStudent):
    """Trains exactly as the task would alone, until `uses_prototypes` is set."""

    uses_prototypes = False
    normalizes = False  # whether its loss ignores the scale of the features

    def __init__(self, setup: LearnerSetup, settings: StudentSettings, found: Classifier) -> None:
        assert isinstance(setup.task, Supervised)
        self._task = setup.task
        self._classifier = found
        self._is_head_stale = False
        super().__init__(setup, settings)

    def _make_adapter(self, task: IndexedTask, seed: int) -> TaskAdapter:
        return SupervisedAdapter(self._task, 0.0, seed, self._classifier.head_name)

    def make_scout(self) -> PrototypeStudent:
        """Return a learner with the initial weights, which trains quickly through prototypes."""
        scout = PrototypeStudent(self._learner.setup, self.settings, self._classifier)
        scout.uses_prototypes = scout.normalizes = True
        return scout

    def place(self, vector_N: Tensor) -> None:
        super().place(vector_N)
        self._is_head_stale = self.uses_prototypes

    def score(self) -> dict[str, float]:
        self._fill_head()
        return super().score()

    def weights(self) -> dict[str, Tensor]:
        self._fill_head()
        return super().weights()

    def batches(self) -> Iterator[Batch]:
        """Yield all training samples in a fixed random order, in batches that fit into memory."""
        num_batches = max(1, self.num_samples // (2 * self.settings.batch_size))
        with initial_seed(0):  # augmentations must not use up a learner's random numbers
            for indices_B in torch.randperm(self.num_samples).tensor_split(num_batches):
                yield self._task.fetch(indices_B.tolist())

    def embed(self, batches: Iterable[Batch]) -> tuple[Tensor, Tensor]:
        """Return the inputs of the head for these batches, and their targets."""
        features, targets = [], []
        for batch in batches:
            data = to_device(batch.data, device_of(self.model))
            with capture_features(self.adapter, self.model) as captured:
                self._task.predict(self.model, data)
            features.append(captured[-1])
            targets.append(targets_of(data))
        return torch.cat(features), torch.cat(targets)

    def _train_on(self, indices: Sequence[int]) -> float:
        if not self.uses_prototypes:
            return super()._train_on(indices)
        self._is_head_stale = True
        self._learner.other_loss = self._prototype_loss
        return super()._train_on([*indices, *self._draw_support(set(indices))])

    def _prototype_loss(self, batch: Batch) -> Tensor:
        return F.cross_entropy(*leave_one_out_logits(*self.embed([batch]), self.normalizes))

    def _draw_support(self, taken: set[int]) -> list[int]:
        """Draw one more sample of each class in the batch, and pairs of others if these are few."""
        draws = random.Random(f"{self.settings.seed} {self.name} {self.num_steps}")
        classes = list(self._classifier.samples_of.values())
        draws.shuffle(classes)
        classes.sort(key=taken.isdisjoint)
        num_ways = max(MIN_WAYS, sum(not taken.isdisjoint(indices) for indices in classes))
        support = []
        for indices in classes[:num_ways]:
            others = [index for index in indices if index not in taken]
            num = 2 if len(others) == len(indices) else 1
            support += draws.sample(others, min(num, len(others)))
        return support

    def _fill_head(self) -> None:
        if not self._is_head_stale:
            return
        head = self.model.get_submodule(self._classifier.head_name)
        assert isinstance(head, nn.Linear)
        with eval_mode(self.model):
            weight_CD, bias_C = linear_head(*self.embed(self.batches()), head.out_features)
            head.weight.copy_(weight_CD)
            head.bias.copy_(bias_C)
        self._is_head_stale = False

    def _state(self) -> dict[str, Any]:
        self._fill_head()
        return {**super()._state(), MODE_KEY: self.uses_prototypes}

    def _load_state(self, state: dict[str, Any]) -> None:
        super()._load_state(state)
        self.uses_prototypes = state[MODE_KEY]


def fits_saved_state(key: str, name: str, files: Mapping[str, bytes]) -> bool:
    """Return whether a learner is new, or was saved by a kind of learner that writes this key."""
    state = files.get(f"{name}/{STATE_FILE}")
    return state is None or key in unpack_state(state)
