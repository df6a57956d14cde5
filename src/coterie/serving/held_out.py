"""Answers some of a run's own test samples, to see at once what its model does."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from torch import Tensor

from coterie.config.fields import CallableRef
from coterie.config.named_code import THIS_PROCESS
from coterie.errors import JobError
from coterie.serving.answers import Answer, answer_all
from coterie.serving.open import OpenedModel
from coterie.serving.preprocessing import read_tensors
from coterie.serving.raw_tables import federated_task
from coterie.serving.source import Source
from coterie.serving.torch_model import TorchModel, as_array
from coterie.tasks.data_signature import datasets_of, name_inputs
from coterie.tasks.huggingface import LABELS
from coterie.tasks.kinds import from_spec
from coterie.tasks.samples import MapStyle, gather

NUM_SHOWN = 10


def answer_test_samples(model: OpenedModel, run: str, runs: Path) -> Iterator[Answer]:
    """The answers to the first samples of the job's test data, with their targets."""
    source = Source.find(run, runs)
    no_samples = JobError(
        f"expected a file with samples, found none, nor test data of {run}; add one"
    )
    if source.spec is None or not isinstance(model, TorchModel):
        raise no_samples
    test = getattr(source.spec, "test", None)
    if isinstance(test, CallableRef) and test.call.startswith(f"{THIS_PROCESS}:"):
        raise no_samples
    task: Any
    if source.job is not None and source.job.federation is not None:
        task = federated_task(source.job.model_copy(update={"root": source.root}))
    else:
        task = from_spec(source.name, source.spec, source.root)
    dataset = next((each for each in datasets_of(task, "test") if isinstance(each, MapStyle)), None)
    if dataset is None:  # it learns from a stream, or by acting
        raise no_samples
    indices = range(min(NUM_SHOWN, len(dataset)))
    collate = getattr(task, "collate", None)
    data = gather(dataset, indices, collate) if collate else gather(dataset, indices)
    inputs = {name: as_array(tensor) for name, tensor in name_inputs(data).items()}
    prepared = replace(model, preprocessing=read_tensors(model.signature))
    targets = _targets(data, model.class_names)
    for place, answer in enumerate(answer_all(prepared, inputs)):
        yield {"target": targets[place], **answer} if targets else answer


def _targets(data: Any, class_names: Sequence[str]) -> list[Any]:
    """The label of each sample by its name; none if they are more than a number each."""
    if isinstance(data, Tensor):
        return []
    found = data.get(LABELS) if isinstance(data, Mapping) else data[-1]
    if not isinstance(found, Tensor) or found[0].numel() != 1:
        return []
    values: list[Any] = found.flatten().tolist()
    if found.is_floating_point():
        return values
    # A test set without labels marks them with -1 or -100, which must not index the names.
    return [class_names[value] if 0 <= value < len(class_names) else value for value in values]
