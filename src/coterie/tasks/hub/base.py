"""The base class of the tasks that fine-tune encoder-decoders and detectors."""

from __future__ import annotations

import abc
import hashlib
import itertools
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, ClassVar

import torch
from torch import Tensor, nn

from coterie.config.hub_specs import DetectionSpec, Seq2SeqSpec
from coterie.data.files.sources import DataSource
from coterie.data.samples.held_out import Samples, note_left_out, unseen
from coterie.data.samples.sample_files import warn
from coterie.errors import JobError
from coterie.llm.training_data.validation_split import split_records
from coterie.machine.dependencies.torch_modules import device_of, eval_mode
from coterie.runs.signature import Signature
from coterie.runs.verdict import BASE_MODEL
from coterie.tasks.datasets.samples import Collate, batches_between
from coterie.tasks.hooks import NormClipping, Progress, TrainingHooks
from coterie.tasks.hub.model import build_hub_model, processor_of
from coterie.tasks.inputs.pipeline import read_batch
from coterie.tasks.mixed_precision import MixedPrecision
from coterie.tasks.sharing.loading import LoadedData, load_data
from coterie.types import Batch


class HubTraining(MixedPrecision, abc.ABC):
    """A task whose samples go through the model's processor, in `collate` or in its loss."""

    kind: ClassVar[str]
    score_batch_size: int
    is_divisible = True
    auto_dtypes = (torch.bfloat16,)  # The activations of models such as T5 overflow float16.
    signature = Signature()  # The model's own processor describes its inputs.

    def __init__(self, name: str, spec: Seq2SeqSpec | DetectionSpec, root: str) -> None:
        self.name, self.spec, self.root = name, spec, root
        self.precision = spec.precision
        self.args = spec.model_dump(exclude={"kind"})
        self.processor = processor_of(spec, root)
        self.collate: Collate = list
        data = load_data(f"{spec.train} for {name}", self.read)
        (self.train, self.test), self.summary = data.datasets, data.summary
        self.num_train, self.num_test = map(len, data.datasets)
        self.examples_digest = data.summary["digests"][0]

    @abc.abstractmethod
    def read(self) -> LoadedData:
        """Return the training and test samples, with their `digests` in the summary."""

    @abc.abstractmethod
    def loss(self, model: nn.Module, batch: Batch) -> Tensor: ...

    @abc.abstractmethod
    def score_batch(self, model: nn.Module, batch: Batch) -> Any:
        """Return what `combine_scores` needs from a test batch."""

    @abc.abstractmethod
    def combine_scores(self, outputs: Iterable[Any]) -> dict[str, float]: ...

    def hold_out(self, samples: Sequence[Any], keys: Sequence[bytes]) -> list[list[Any]]:
        """Return the training and test samples. Those with equal keys stay on one side."""
        former_keys = None if self.spec.splits_by_content else keys
        if not (is_held := split_records(Samples.of(keys), self.spec.holdout, former_keys)).any():
            raise JobError(f"{self.spec.train} has too few samples to hold some out. Add more.")
        return [[*itertools.compress(samples, side)] for side in (~is_held, is_held)]

    def scored(
        self, test: Sequence[Any], keys: Sequence[bytes], train_keys: Sequence[bytes]
    ) -> list[Any]:
        """Return the samples of the job's test data, without those that are trained on."""
        is_scored = unseen(Samples.of(train_keys), Samples.of(keys))
        is_scored |= not self.spec.splits_by_content
        warn(DataSource.of(self.spec.test or self.spec.train), note_left_out(is_scored, "samples"))
        return [*itertools.compress(test, is_scored)]

    def build(self) -> nn.Module:
        model: nn.Module = build_hub_model(self.spec, self.root)
        return model.train()

    def fetch(self, indices: Sequence[int]) -> Batch:
        return Batch(read_batch(self.train, indices, self.collate), len(indices))

    def hooks(self, model: nn.Module, progress: Progress) -> TrainingHooks:
        return NormClipping(model, self.spec.max_grad_norm)

    def score(self, model: nn.Module) -> dict[str, float]:
        with eval_mode(model):
            return self.combine_scores(output for _, output in self.score_batches(model))

    def score_batches(
        self, model: nn.Module, bounds: Sequence[int] = ()
    ) -> Iterator[tuple[int, Any]]:
        bounds = bounds or [*range(0, self.num_test, self.score_batch_size), self.num_test]
        for size, data in batches_between(self.test, bounds, self.collate):
            yield size, self.score_batch(model, Batch(data, size))

    def trivial_scores(self, model: nn.Module) -> tuple[str, dict[str, float]]:
        """Evaluate the pretrained model."""
        return BASE_MODEL, self.score(self.build().to(device_of(model)))


def digest(samples: Iterable[Any]) -> str:
    """Return a hash of plain values, by which agents detect that their data differs."""
    total = hashlib.sha256()
    for sample in samples:
        total.update(ascii(sample).encode())
    return total.hexdigest()
