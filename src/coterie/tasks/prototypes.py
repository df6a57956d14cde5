"""Few-shot classification with prototypical networks.

Legend of shape suffixes: B query samples, E support samples, S samples of a dataset, D features, C
classes.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, ClassVar

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import Subset, default_collate

from coterie.combine import class_means, nearness
from coterie.config.task_specs import TEST_LOSS
from coterie.errors import JobError
from coterie.machine.dependencies.torch_modules import device_of, eval_mode
from coterie.tasks.base import DatasetTask
from coterie.tasks.datasets.samples import (
    Collate,
    DatasetSource,
    MapStyle,
    ModelSource,
    UnlabelledSamples,
    built,
    gather,
    resolve_dataset,
    split_labelled,
    to_device,
)
from coterie.tasks.huggingface import in_training_mode
from coterie.types import Batch


@dataclass(frozen=True, eq=False)
class Prototypes(DatasetTask):
    """A task that trains a prototypical network (Snell et al. 2017) for few-shot classification.

    Each training sample is a query once per epoch, and is classified by the nearest mean of random
    support samples. Test samples are classified among all classes, by the means of all training
    samples.

    Args:
        name: The name of the task and of its run.
        model: The feature extractor, which is copied, or a function that returns one.
        train: The training set of (input, label) pairs, or a function that returns it.
        test: The test set, in the same form.
        ways: The minimum number of classes in a batch. Random classes are added to those of the
            queries.
        shots: The number of support samples of each class.
        temperature: The factor on the mean squared distances that gives the logits.
        collate: A function that combines a list of samples into a batch.
        use: How the trained model reads raw input, with the keys of `task.use` in a job file.
        precision: The precision of training, as `task.precision` in a job file.

    Raises:
        JobError: If an argument is out of range, there are fewer than two classes, a class has
            fewer than two training samples, or a test class has none.

    >>> pairs = torch.utils.data.TensorDataset(torch.eye(4), torch.tensor([3, 3, 7, 7]))
    >>> task = Prototypes("two", lambda: nn.Linear(4, 2), pairs, pairs, shots=1)
    >>> task.loss(task.build(), task.fetch([0, 2])).shape, sorted(task.score(task.build()))
    (torch.Size([]), ['accuracy', 'test_loss'])
    """

    kind: ClassVar[str] = "prototypes"
    name: str
    model: ModelSource
    train: DatasetSource
    test: DatasetSource
    ways: int = 10
    shots: int = 2
    temperature: float = 20.0
    collate: Collate | None = None
    train_samples: MapStyle = field(init=False, repr=False)
    held_out: MapStyle = field(init=False, repr=False)
    labels: tuple[int, ...] = field(init=False, repr=False)  # by class index
    class_index_S: Tensor = field(init=False, repr=False)  # of the training samples

    def __post_init__(self) -> None:
        if self.ways < 2 or self.shots < 1 or not 0 < self.temperature < math.inf:
            raise JobError(
                f"{self.name}: `ways` must be at least 2, `shots` at least 1 and `temperature` "
                f"greater than 0, but they are {self.ways}, {self.shots} and {self.temperature}."
            )
        train_samples = resolve_dataset("train", self.train)
        held_out = resolve_dataset("test", self.test)
        labels_S = self._labels(train_samples)
        labels, class_index_S, counts_C = torch.unique(
            labels_S, return_inverse=True, return_counts=True
        )
        if len(labels) < 2 or int(counts_C.min()) < 2:
            raise JobError(
                f"{self.name}: The training set needs at least two classes with two samples each, "
                f"but it has {len(labels)} classes, and the smallest has {int(counts_C.min())} "
                "samples."
            )
        known = set(labels.tolist())
        if unknown := sorted(set(self._labels(held_out).tolist()) - known):
            raise JobError(
                f"{self.name}: Class {unknown[0]} is in the test set but not in the training set. "
                "Add training samples for it, or remove it."
            )
        self._set_fields(
            args=self._arguments(),
            train_samples=train_samples,
            held_out=held_out,
            labels=tuple(labels.tolist()),
            class_index_S=class_index_S,
        )

    def build(self) -> nn.Module:
        return in_training_mode(built("model", self.model))

    def under(self, model: ModelSource) -> Prototypes:
        """Return a copy of the task with another model."""
        return replace(self, model=model)

    def only(self, indices: Sequence[int]) -> Prototypes:
        """Return a copy of the task with only the training samples at `indices`."""
        return replace(self, train=Subset(self.train_samples, indices))  # type: ignore[arg-type]

    def examples(self, indices: Sequence[int]) -> tuple[Tensor, Tensor]:
        """Return the inputs and class indices of the training samples at `indices`."""
        return self._inputs(indices), self.class_index_S[torch.as_tensor(list(indices))]

    def means(self, model: nn.Module, inputs_E: Tensor, places_E: Tensor) -> Tensor:
        """Compute the mean features of each class, with shape (C, D), without gradients."""
        with eval_mode(model):
            return class_means(model(inputs_E).flatten(1), places_E, len(self.labels))[0]

    def fetch(self, indices: Sequence[int]) -> Batch:
        """Return the queries at `indices` followed by support samples, with their class indices."""
        query_B = self.class_index_S[torch.as_tensor(list(indices), dtype=torch.long)]
        support_E = self._draw_support(indices, query_B)
        inputs = self._inputs([*indices, *support_E.tolist()])
        return Batch((inputs, (query_B, self.class_index_S[support_E])), len(indices))

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        """Compute the mean cross-entropy of the queries."""
        device = device_of(model)
        inputs, targets = to_device(batch.data, device)
        return self.judge(self.in_precision(model, lambda: model(inputs)), targets, device)

    def judge(self, predictions: Any, targets: Any, device: torch.device) -> Tensor:
        """Compute the loss from the features of the queries and support samples."""
        query_B, support_E = targets
        features_BD = predictions.flatten(1)
        present_classes = sorted({*query_B.tolist(), *support_E.tolist()})
        index_C = torch.zeros(len(self.labels), dtype=torch.long, device=device)
        index_C[torch.tensor(present_classes, device=device)] = torch.arange(
            len(present_classes), device=device
        )
        means_CD, _ = class_means(
            features_BD[len(query_B) :], index_C[support_E], len(present_classes)
        )
        logits_BC = nearness(features_BD[: len(query_B)], means_CD, self.temperature)
        return F.cross_entropy(logits_BC, index_C[query_B])

    def score(self, model: nn.Module) -> dict[str, float]:
        """Return `accuracy` and `test_loss` over all classes."""
        device = device_of(model)
        labels = torch.tensor(self.labels)
        num_correct = 0
        losses = []
        with eval_mode(model):
            features = [
                model(x.to(device)).flatten(1) for x, _ in self._batches(self.train_samples)
            ]
            means_CD, _ = class_means(
                torch.cat(features), self.class_index_S.to(device), len(labels)
            )
            for inputs, labels_B in self._batches(self.held_out):
                logits_BC = nearness(
                    model(inputs.to(device)).flatten(1), means_CD, self.temperature
                )
                targets_B = torch.searchsorted(labels, labels_B).to(device)
                num_correct += int((logits_BC.argmax(1) == targets_B).sum())
                losses.append(float(F.cross_entropy(logits_BC, targets_B, reduction="sum")))
        num_samples = len(self.held_out)
        return {"accuracy": num_correct / num_samples, TEST_LOSS: math.fsum(losses) / num_samples}

    def _draw_support(self, indices: Sequence[int], query_B: Tensor) -> Tensor:
        """Draw support samples. Queries are used only if their class has too few others."""
        order_S = torch.randperm(self.num_train)
        is_query_S = torch.zeros(self.num_train, dtype=torch.bool)
        is_query_S[torch.as_tensor(list(indices), dtype=torch.long)] = True
        order_S = torch.cat([order_S[~is_query_S[order_S]], order_S[is_query_S[order_S]]])
        others_C = torch.randperm(len(self.labels)).tolist()
        class_order = dict.fromkeys([*sorted(set(query_B.tolist())), *others_C])
        num_classes = max(self.ways, len(set(query_B.tolist())))
        class_index_S = self.class_index_S[order_S]
        return torch.cat(
            [order_S[class_index_S == c][: self.shots] for c in list(class_order)[:num_classes]]
        )

    def _inputs(self, indices: Sequence[int]) -> Tensor:
        data = gather(self.train_samples, indices, self.collate or default_collate)
        return split_labelled(data)[0]

    def _labels(self, samples: MapStyle) -> Tensor:
        return torch.cat([labels for _, labels in self._batches(samples)])

    def _batches(self, samples: MapStyle) -> Iterator[tuple[Tensor, Tensor]]:
        return UnlabelledSamples(samples, self.collate or default_collate).labelled_batches()
