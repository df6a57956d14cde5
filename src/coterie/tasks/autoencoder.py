"""Learning to reconstruct samples, and to detect anomalies by their reconstruction error.

Legend of shape suffixes: B samples of a batch, S held-out samples.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar

import torch
from torch import Tensor, nn

from coterie.config.task_specs import NEGATIVE_LOSS, TEST_LOSS
from coterie.errors import JobError
from coterie.tasks.base import DatasetTask
from coterie.tasks.huggingface import in_training_mode
from coterie.tasks.measures import auroc
from coterie.tasks.samples import (
    Collate,
    DatasetSource,
    ModelSource,
    UnlabelledSamples,
    built,
    device_of,
    eval_mode,
)
from coterie.types import Batch

ErrorFunction = Callable[[Any, Tensor], Tensor]


def squared_error(outputs: Tensor, inputs: Tensor) -> Tensor:
    """The mean squared error of each sample, (B, ...) and (B, ...) to (B,).

    >>> squared_error(torch.zeros(2, 2), torch.tensor([[1.0, 1.0], [0.0, 2.0]]))
    tensor([1., 2.])
    """
    if outputs.shape != inputs.shape:
        raise JobError(
            f"expected outputs shaped as the inputs, {tuple(inputs.shape)}, found "
            f"{tuple(outputs.shape)}; correct the model, or pass your own error function"
        )
    return (outputs - inputs).square().flatten(1).mean(1)


@dataclass(frozen=True, eq=False)
class Autoencoder(DatasetTask):
    """Trains a model to return its inputs.

    `train` and `test` hold tensors, or tuples that begin with one. `error` maps (outputs, inputs)
    to one error per sample, (B,); its mean is the loss, and large errors mark anomalies. A
    variational model fits too with an `error` of its own, which receives whatever the model
    returns. `anomalies` are unusual samples, used by the score alone.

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
    args: Mapping[str, Any] = field(init=False, repr=False)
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
        """Whether a pipeline computes the same loss: not for a subclass with its own `loss`."""
        return type(self).loss is Autoencoder.loss

    def build(self) -> nn.Module:
        """A new model, or a copy of the given one."""
        return in_training_mode(built("model", self.model))

    def fetch(self, indices: Sequence[int]) -> Batch:
        """The training samples at `indices`, as inputs and targets."""
        inputs = self.train_samples.inputs(indices)
        return Batch((inputs, inputs), len(indices))

    def criterion(self, outputs: Any, inputs: Tensor) -> Tensor:
        """The mean error of a batch."""
        errors_B = self.error(outputs, inputs)
        if not isinstance(errors_B, Tensor) or errors_B.shape != inputs.shape[:1]:
            found = tuple(errors_B.shape) if isinstance(errors_B, Tensor) else type(errors_B)
            raise JobError(
                f"expected an error for each of {len(inputs)} samples, found {found}; "
                "return one value a sample, not their mean"
            )
        return errors_B.mean()

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        """The mean error of the batch, on the model's device."""
        inputs = batch.data[0].to(device_of(model))
        return self.criterion(model(inputs), inputs)

    def anomaly(self, model: nn.Module, inputs: Tensor) -> Tensor:
        """The error of each sample, (B, ...) to (B,), on the CPU; high for anomalies."""
        with eval_mode(model):
            device_inputs = inputs.to(device_of(model))
            return self.error(model(device_inputs), device_inputs).cpu()

    def score(self, model: nn.Module) -> dict[str, float]:
        """The held-out error and its negative; with anomalies also `auroc`, their separation."""
        errors_S = self._errors(model, self.held_out)
        loss = errors_S.mean().item()
        scores = {NEGATIVE_LOSS: -loss, TEST_LOSS: loss}
        if self.anomaly_samples is None:
            return scores
        return {"auroc": auroc(errors_S, self._errors(model, self.anomaly_samples)), **scores}

    def _errors(self, model: nn.Module, samples: UnlabelledSamples) -> Tensor:
        return torch.cat(
            [self.anomaly(model, inputs).double() for inputs in samples.input_batches()]
        )
