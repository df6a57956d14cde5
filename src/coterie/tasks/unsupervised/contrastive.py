"""Contrastive learning (SimCLR), which gives two augmented views of a sample similar features.

Legend of shape suffixes: B samples of a batch, V = 2B views, E features.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import ClassVar

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from coterie.config.task_specs import TEST_LOSS
from coterie.errors import JobError
from coterie.machine.compute.torch_device import fork_random_state, move_tensor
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
from coterie.tasks.inputs.pipeline import end_wait, input_device
from coterie.tasks.unsupervised.measures import alignment, linear_probe, uniformity
from coterie.tasks.unsupervised.views import by_shape, images
from coterie.types import Batch

ViewFunction = Callable[[Tensor], Tensor]


def nt_xent(features_VE: Tensor, temperature: float, group: int | None = None) -> Tensor:
    """Compute the NT-Xent loss (Sohn 2016; Chen et al. 2020). A sample's two views are adjacent
    rows.

    Each view must identify its partner among all other views, or only among the views of `group`
    consecutive samples. With `group`, the mean over a batch equals the mean over its parts,
    provided that they hold whole groups.

    >>> alike = torch.tensor([[1.0, 0.0], [1.0, 0.0], [0.0, 1.0], [0.0, 1.0]])
    >>> round(nt_xent(alike, temperature=0.1).item(), 6)
    9.1e-05
    """
    unit_VE = F.normalize(features_VE, dim=1)
    views_per_group = 2 * group if group else max(1, len(unit_VE))
    group_losses = [
        _group_loss(group_VE, temperature) for group_VE in torch.split(unit_VE, views_per_group)
    ]
    return torch.stack(group_losses).sum() / len(unit_VE)


def _group_loss(unit_VE: Tensor, temperature: float) -> Tensor:
    """Sum the losses of the views in one group."""
    num_views = len(unit_VE)
    similarity_VV = unit_VE @ unit_VE.T / temperature
    is_self_VV = torch.eye(num_views, dtype=torch.bool, device=unit_VE.device)
    partner_V = torch.arange(num_views, device=unit_VE.device) ^ 1
    return F.cross_entropy(
        similarity_VV.masked_fill(is_self_VV, -torch.inf), partner_V, reduction="sum"
    )


class FlattenViews(nn.Module):
    """Reshapes views from (B, 2, ...) to (2B, ...). Until this first layer, a sample is one row.

    >>> FlattenViews()(torch.zeros(3, 2, 5)).shape
    torch.Size([6, 5])
    """

    def forward(self, views: Tensor) -> Tensor:
        return views.flatten(0, 1)


@dataclass(frozen=True, eq=False)
class Contrastive(DatasetTask):
    """A task that trains an encoder without labels, by matching two augmented views (SimCLR).

    Args:
        name: The name of the task and of its run.
        model: The encoder, which is copied, or a function that returns one.
        train: The training set, or a function that returns it. A sample is a tensor, or a tuple
            that starts with one.
        test: The test set, in the same form. It needs labels if `labelled` is given.
        views: A function that augments a batch at random and keeps its shape. The default depends
            on whether the samples are vectors, time series or images.
        head: A projection head that only the loss uses, or a function that returns one.
        temperature: The temperature of the NT-Xent loss.
        group: The number of consecutive samples among which negatives are taken. By default, it is
            an agent's whole batch.
        labelled: Samples of (input, label) for a linear probe, whose accuracy on `test` becomes the
            metric. Without them, the metrics are alignment and uniformity.
        collate: A function that combines a list of samples into a batch.
        use: How the trained model reads raw input, with the keys of `task.use` in a job file.
        precision: The precision of training, as `task.precision` in a job file.

    Raises:
        JobError: If `temperature` or `group` is out of range, or a dataset is empty or not
            map-style.

    >>> samples = torch.randn(8, 4)
    >>> task = Contrastive("tiny", lambda: nn.Linear(4, 2), samples, samples)
    >>> sorted(task.score(task.build()))
    ['alignment', 'test_loss', 'uniformity']
    """

    kind: ClassVar[str] = "contrastive"
    name: str
    model: ModelSource
    train: DatasetSource
    test: DatasetSource
    views: ViewFunction = by_shape
    head: ModelSource | None = None
    temperature: float = 0.5
    group: int | None = None
    labelled: DatasetSource | None = None
    collate: Collate | None = None
    train_samples: UnlabelledSamples = field(init=False, repr=False)
    held_out: UnlabelledSamples = field(init=False, repr=False)
    labelled_samples: UnlabelledSamples | None = field(init=False, repr=False)

    def __post_init__(self) -> None:
        if self.temperature <= 0 or (self.group is not None and self.group < 2):
            raise JobError(
                "`temperature` must be greater than 0 and `group` at least 2, but they are "
                f"{self.temperature:g} and {self.group}."
            )
        self._set_fields(
            args=self._arguments(),
            train_samples=UnlabelledSamples.of("train", self.train, self.collate),
            held_out=UnlabelledSamples.of("test", self.test, self.collate),
            labelled_samples=UnlabelledSamples.optional("labelled", self.labelled, self.collate),
        )

    @property
    def is_pipeline_safe(self) -> bool:
        """Always False, because negatives would come only from the same micro-batch."""
        return False

    def build(self) -> nn.Module:
        """Create a model with the submodules `encoder` and `head`."""
        head = nn.Identity() if self.head is None else built("head", self.head)
        encoder = in_training_mode(built("model", self.model))
        return nn.Sequential(OrderedDict(views=FlattenViews(), encoder=encoder, head=head))

    def fetch(self, indices: Sequence[int]) -> Batch:
        """Return two random views of each training sample at `indices`, with shape (B, 2, ...)."""
        inputs = self.train_samples.inputs(indices)
        if self.views in (by_shape, images) and inputs.dim() == 4:  # These work on any device.
            end_wait()
            inputs = move_tensor(inputs, input_device())
        return self._draw_views(inputs)

    def criterion(self, features_VE: Tensor, _: Tensor) -> Tensor:
        """Compute the mean loss over all views of a batch."""
        return nt_xent(features_VE.flatten(1), self.temperature, self.group)

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        views, unused = batch.data
        views = move_tensor(views, device_of(model))
        return self.criterion(self.in_precision(model, lambda: model(views)), unused)

    def embed(self, model: nn.Module, inputs: Tensor) -> Tensor:
        """Compute the encoder's features.

        Args:
            model: The trained model, including its head.
            inputs: A batch of samples.

        Returns:
            One row of features for each sample, on the CPU.
        """
        encoder = model.get_submodule("encoder")
        with eval_mode(model):
            features: Tensor = encoder(inputs.to(device_of(model)))
            return features.flatten(1).cpu()

    def score(self, model: nn.Module) -> dict[str, float]:
        """Return the accuracy of a linear probe, or alignment and uniformity without labels."""
        with fork_random_state():
            torch.manual_seed(0)  # the same views each time, to compare models
            features = list(self._project_views(model))
        sizes = [len(a) for a, _, _ in features]
        total = sum(sizes)

        def mean(values: Iterator[float]) -> float:
            return sum(v * n for v, n in zip(values, sizes, strict=True)) / total

        loss = {TEST_LOSS: mean(loss for _, _, loss in features)}
        if self.labelled_samples is not None:
            probe_train = self._embed_labelled(model, self.labelled_samples)
            probe_test = self._embed_labelled(model, self.held_out)
            return {"accuracy": linear_probe(probe_train, probe_test), **loss}
        return {
            "alignment": mean(alignment(a, b) for a, b, _ in features),
            "uniformity": mean(uniformity(a) for a, _, _ in features),
            **loss,
        }

    def _project_views(self, model: nn.Module) -> Iterator[tuple[Tensor, Tensor, float]]:
        """Yield the projections of both views, and the loss, for each test batch."""
        with eval_mode(model):
            for inputs in self.held_out.input_batches():
                views, _ = self._draw_views(inputs).data
                features_VE = model(views.to(device_of(model))).flatten(1).cpu()
                loss = nt_xent(features_VE, self.temperature, self.group)
                yield features_VE[0::2], features_VE[1::2], loss.item()

    def _embed_labelled(
        self, model: nn.Module, samples: UnlabelledSamples
    ) -> tuple[Tensor, Tensor]:
        pairs = [
            (self.embed(model, inputs), labels) for inputs, labels in samples.labelled_batches()
        ]
        features, labels = zip(*pairs, strict=True)
        return torch.cat(features), torch.cat(labels)

    def _draw_views(self, inputs: Tensor) -> Batch:
        both = self.views(inputs), self.views(inputs)
        for view in both:
            if view.shape != inputs.shape:
                raise JobError(
                    f"`views` changed the shape of a batch from {tuple(inputs.shape)} to "
                    f"{tuple(view.shape)}. It must keep the shape."
                )
        return Batch((torch.stack(both, 1), inputs.new_zeros(len(inputs))), len(inputs))
