"""Contrastive learning (SimCLR): two views of a sample get similar features, other samples do not.

Legend of shape suffixes: B samples of a batch, V = 2B views, E features.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from coterie.config.task_specs import TEST_LOSS
from coterie.errors import JobError
from coterie.machine.torch_device import fork_random_state
from coterie.tasks.base import DatasetTask
from coterie.tasks.huggingface import in_training_mode
from coterie.tasks.measures import alignment, linear_probe, uniformity
from coterie.tasks.samples import (
    Collate,
    DatasetSource,
    ModelSource,
    UnlabelledSamples,
    built,
    device_of,
    eval_mode,
)
from coterie.tasks.views import by_shape
from coterie.types import Batch

ViewFunction = Callable[[Tensor], Tensor]


def nt_xent(features_VE: Tensor, temperature: float, group: int | None = None) -> Tensor:
    """The normalised, temperature-scaled cross-entropy; a sample's two views are adjacent rows.

    Each view has to identify its partner among all others (Sohn 2016; Chen et al. 2020). With
    `group`, only among those of `group` consecutive samples: then the mean over a batch equals the
    mean over its parts, if all parts hold whole groups.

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
    """The sum over the views of one group."""
    num_views = len(unit_VE)
    similarity_VV = unit_VE @ unit_VE.T / temperature
    is_self_VV = torch.eye(num_views, dtype=torch.bool, device=unit_VE.device)
    partner_V = torch.arange(num_views, device=unit_VE.device) ^ 1
    return F.cross_entropy(
        similarity_VV.masked_fill(is_self_VV, -torch.inf), partner_V, reduction="sum"
    )


class FlattenViews(nn.Module):
    """The views of a batch, (B, 2, ...), as rows, (2B, ...).

    >>> FlattenViews()(torch.zeros(3, 2, 5)).shape
    torch.Size([6, 5])
    """

    def forward(self, views: Tensor) -> Tensor:
        """The model begins with this module, so that until then one sample is one row."""
        return views.flatten(0, 1)


@dataclass(frozen=True, eq=False)
class Contrastive(DatasetTask):
    """Trains an encoder to recognise two views of the same sample.

    `model` makes the encoder, whose features are the result; `head` makes a projection that only
    the loss uses. `views` changes a batch at random and keeps its shape; the default depends on the
    samples' shape. `train` and `test` hold tensors, or tuples that begin with one. With `labelled`,
    samples of (input, label), the score is the accuracy on `test` of a linear probe trained on
    them; `test` then needs labels too.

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
    args: Mapping[str, Any] = field(init=False, repr=False)
    train_samples: UnlabelledSamples = field(init=False, repr=False)
    held_out: UnlabelledSamples = field(init=False, repr=False)
    labelled_samples: UnlabelledSamples | None = field(init=False, repr=False)

    def __post_init__(self) -> None:
        if self.temperature <= 0 or (self.group is not None and self.group < 2):
            raise JobError(
                "expected a temperature above 0 and groups of at least two samples, found "
                f"temperature {self.temperature:g} and group {self.group}"
            )
        self._set_fields(
            args=self._arguments(),
            train_samples=UnlabelledSamples.of("train", self.train, self.collate),
            held_out=UnlabelledSamples.of("test", self.test, self.collate),
            labelled_samples=UnlabelledSamples.optional("labelled", self.labelled, self.collate),
        )

    @property
    def is_pipeline_safe(self) -> bool:
        """False: a sample would be compared only with those of its micro-batch."""
        return False

    def build(self) -> nn.Module:
        """A new model with the modules `encoder` and `head`."""
        head = nn.Identity() if self.head is None else built("head", self.head)
        encoder = in_training_mode(built("model", self.model))
        return nn.Sequential(OrderedDict(views=FlattenViews(), encoder=encoder, head=head))

    def fetch(self, indices: Sequence[int]) -> Batch:
        """Two random views of each training sample at `indices`, (B, 2, ...)."""
        return self._draw_views(self.train_samples.inputs(indices))

    def criterion(self, features_VE: Tensor, _: Tensor) -> Tensor:
        """The mean loss over all views of a batch."""
        return nt_xent(features_VE.flatten(1), self.temperature, self.group)

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        """The mean loss over all views of the batch, on the model's device."""
        views, unused = batch.data
        return self.criterion(model(views.to(device_of(model))), unused)

    def embed(self, model: nn.Module, inputs: Tensor) -> Tensor:
        """The encoder's features, (B, ...) to (B, E), on the CPU."""
        encoder = model.get_submodule("encoder")
        with eval_mode(model):
            features: Tensor = encoder(inputs.to(device_of(model)))
            return features.flatten(1).cpu()

    def score(self, model: nn.Module) -> dict[str, float]:
        """The accuracy of a linear probe if there are labels; else alignment and uniformity."""
        with fork_random_state():
            torch.manual_seed(0)  # the same views each time, to compare models
            features = list(self._project_views(model))
        sizes = [len(a) for a, _, _ in features]
        total = sum(sizes)

        def mean(values: Iterator[float]) -> float:
            return sum(v * n for v, n in zip(values, sizes, strict=True)) / total

        loss = {TEST_LOSS: mean(loss for _, _, loss in features)}
        if self.labelled_samples is not None:
            probe_train, probe_test = (
                self._embed_labelled(model, self.labelled_samples),
                self._embed_labelled(model, self.held_out),
            )
            return {"accuracy": linear_probe(probe_train, probe_test), **loss}
        return {
            "alignment": mean(alignment(a, b) for a, b, _ in features),
            "uniformity": mean(uniformity(a) for a, _, _ in features),
            **loss,
        }

    def _project_views(self, model: nn.Module) -> Iterator[tuple[Tensor, Tensor, float]]:
        """The projections of both views of held-out samples, and their loss."""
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
                    f"expected views shaped as the samples, {tuple(inputs.shape)}, found "
                    f"{tuple(view.shape)}; keep the shape in views"
                )
        return Batch((torch.stack(both, 1), inputs.new_zeros(len(inputs))), len(inputs))
