"""Trains autoencoders, which detect anomalies by their reconstruction error.

Legend of shape suffixes: B samples of a batch, S test samples.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar

import torch
from torch import Tensor, nn

from coterie.config.task_specs import NEGATIVE_LOSS, TEST_LOSS
from coterie.data.metrics import auroc_of_scores
from coterie.errors import JobError
from coterie.machine.compute.torch_device import move_tensor
from coterie.machine.dependencies.torch_modules import device_of, eval_mode
from coterie.tasks.base import DatasetTask
from coterie.tasks.datasets.samples import (
    Collate,
    DatasetSource,
    ModelSource,
    UnlabelledSamples,
    built,
)
from coterie.tasks.huggingface import in_training_mode
from coterie.types import Batch

ErrorFunction = Callable[[Any, Tensor], Tensor]


def squared_error(outputs: Tensor, inputs: Tensor) -> Tensor:
    """Compute the mean squared error of each sample, with shape (B,).

    >>> squared_error(torch.zeros(2, 2), torch.tensor([[1.0, 1.0], [0.0, 2.0]]))
    tensor([1., 2.])
    """
    if outputs.shape != inputs.shape:
        raise JobError(
            f"The autoencoder's outputs have the shape {tuple(outputs.shape)}, but its inputs have "
            f"{tuple(inputs.shape)}. Make them equal, or pass your own `error` function."
        )
    return (outputs - inputs).square().flatten(1).mean(1)


@dataclass(frozen=True, eq=False)
class Autoencoder(DatasetTask):
    """A task that trains a model to reconstruct its inputs.

    Args:
        name: The name of the task and of its run.
        model: A module, which is copied, or a function that returns one.
        train: The training set, or a function that returns it. A sample is a tensor, or a tuple
            that starts with one.
        test: The test set, in the same form.
        anomalies: Anomalous samples, which are used only to compute the metric `auroc`.
        error: A function from (outputs, inputs) to one error per sample. Its mean is the loss. It
            receives whatever the model returns, so it can also implement a variational loss.
        collate: A function that combines a list of samples into a batch.
        use: How the trained model reads raw input, with the keys of `task.use` in a job file.
        precision: The precision of training, as `task.precision` in a job file.

    Raises:
        JobError: If a dataset is empty or not map-style.

    >>> samples = torch.eye(4)
    >>> task = Autoencoder("eye", lambda: nn.Linear(4, 4), samples, samples)
    >>> task.anomaly(task.build(), samples[:3]).shape
    torch.Size([3])
    """

    kind: ClassVar[str] = "autoencoder"
    name: str
    model: ModelSource
    train: DatasetSource
    test: DatasetSource
    anomalies: DatasetSource | None = None
    error: ErrorFunction = squared_error
    collate: Collate | None = None
    train_samples: UnlabelledSamples = field(init=False, repr=False)
    held_out: UnlabelledSamples = field(init=False, repr=False)
    anomaly_samples: UnlabelledSamples | None = field(init=False, repr=False)

    def __post_init__(self) -> None:
        self._set_fields(
            args=self._arguments(),
            train_samples=UnlabelledSamples.of("train", self.train, self.collate),
            held_out=UnlabelledSamples.of("test", self.test, self.collate),
            anomaly_samples=UnlabelledSamples.optional("anomalies", self.anomalies, self.collate),
        )

    @property
    def is_pipeline_safe(self) -> bool:
        """Whether a pipeline computes the same loss, which needs the standard `loss`."""
        return type(self).loss is Autoencoder.loss

    def build(self) -> nn.Module:
        return in_training_mode(built("model", self.model))

    def fetch(self, indices: Sequence[int]) -> Batch:
        """Return the training samples at `indices` as both inputs and targets."""
        inputs = self.train_samples.inputs(indices)
        return Batch((inputs, inputs), len(indices))

    def criterion(self, outputs: Any, inputs: Tensor) -> Tensor:
        """Compute the mean reconstruction error of a batch."""
        errors_B = self.error(outputs, inputs)
        if not isinstance(errors_B, Tensor) or errors_B.shape != inputs.shape[:1]:
            found = tuple(errors_B.shape) if isinstance(errors_B, Tensor) else type(errors_B)
            raise JobError(
                f"`error` returned {found} for {len(inputs)} samples. Return one value per sample, "
                "not their mean."
            )
        return errors_B.mean()

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        inputs = move_tensor(batch.data[0], device_of(model))
        return self.criterion(self.in_precision(model, lambda: model(inputs)), inputs)

    def anomaly(self, model: nn.Module, inputs: Tensor) -> Tensor:
        """Compute anomaly scores.

        Args:
            model: The trained model.
            inputs: A batch of samples.

        Returns:
            The reconstruction error of each sample, on the CPU. Anomalies have high values.
        """
        with eval_mode(model):
            device_inputs = inputs.to(device_of(model))
            return self.error(model(device_inputs), device_inputs).cpu()

    def score(self, model: nn.Module) -> dict[str, float]:
        """Return `test_loss` and `negative_loss`, and `auroc` if the task has anomalies."""
        errors_S = self._errors(model, self.held_out)
        loss = errors_S.mean().item()
        scores = {NEGATIVE_LOSS: -loss, TEST_LOSS: loss}
        if self.anomaly_samples is None:
            return scores
        anomaly_errors_S = self._errors(model, self.anomaly_samples)
        auroc = auroc_of_scores(errors_S.numpy(force=True), anomaly_errors_S.numpy(force=True))
        return {"auroc": auroc, **scores}

    def _errors(self, model: nn.Module, samples: UnlabelledSamples) -> Tensor:
        return torch.cat(
            [self.anomaly(model, inputs).double() for inputs in samples.input_batches()]
        )
