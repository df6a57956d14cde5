"""Infers a model's signature, meaning its inputs and their preprocessing, from a task's data."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from types import SimpleNamespace
from typing import Any, Literal

import numpy as np
import torch
from torch import Tensor, nn

from coterie.data.pretrained.base_files import processor_digests
from coterie.machine.compute.torch_device import fork_random_state
from coterie.machine.dependencies.torch_modules import base_model
from coterie.runs.signature import MAX_NAME_CHARS, MAX_NAMES, InputTensor, Signature
from coterie.tasks.base import IndexedTask
from coterie.tasks.datasets.changed_inputs import find_changing_step
from coterie.tasks.huggingface import LABELS
from coterie.tasks.outputs import ANSWER_SPAN
from coterie.tasks.type_checks import is_multi_task, is_reinforcement, is_remote
from coterie.tasks.unstored_weights import pin_unstored

NUM_SAMPLES = 3  # samples that are compared to find variable sizes
NUM_IMAGES = 16  # images whose modes are compared
INPUT = "input"
DATATYPES = {
    torch.bool: "BOOL",
    torch.uint8: "UINT8",
    torch.int8: "INT8",
    torch.int16: "INT16",
    torch.int32: "INT32",
    torch.int64: "INT64",
    torch.float16: "FP16",
    torch.bfloat16: "FP32",  # numpy has no such type
    torch.float32: "FP32",
    torch.float64: "FP64",
}


def pin_model(task: IndexedTask, model: nn.Module) -> dict[str, Any]:
    """Return the fields of a signature that identify what the user's code has to load again."""
    if _stated_signature(task) is not None:  # Its job pins the base model.
        return {}
    name = getattr(getattr(base_model(model), "config", None), "name_or_path", None)
    files = processor_digests(name) if name and isinstance(name, str) else {}
    return {"processor_files": files, "unstored_weights": pin_unstored(model)}


def describe_data(task: IndexedTask) -> Signature:
    """Infer the signature of a task's model. Anything that the data does not reveal stays empty.

    >>> from coterie.tasks.supervised import Supervised
    >>> pairs = torch.utils.data.TensorDataset(torch.eye(2), torch.tensor([0, 1]))
    >>> describe_data(Supervised("eye", torch.nn.Linear(2, 2), pairs, pairs)).inputs
    (InputTensor(name='input', datatype='FP32', shape=(2,)),)
    """
    if (stated := _stated_signature(task)) is not None:
        return stated
    datasets = [*datasets_of(task, "train"), *datasets_of(task, "test")]
    inputs: tuple[InputTensor, ...] = ()
    raw: dict[str, Any] = {}
    with suppress(Exception):  # training will report the same error properly
        inputs = _describe_inputs(task)
        raw = _describe_raw(task)
    with suppress(Exception):
        raw["changed_by"] = find_changing_step(task)
    return Signature(
        inputs=inputs,
        classes=_first_names(datasets, _class_names),
        columns=_first_names(datasets, _column_names),
        **raw,
    )


def _stated_signature(task: object) -> Signature | None:
    """Return the signature of a task that builds a Hugging Face model and so knows its inputs."""
    signature = getattr(task, "signature", None)
    return signature if isinstance(signature, Signature) else None


def describe_dataset(dataset: object) -> dict[str, Any]:
    """Return what a signature needs from a dataset, for agents that only receive its samples."""
    task = SimpleNamespace(test=dataset)
    raw = {}
    datasets = list(datasets_of(task, "test"))
    with suppress(Exception):
        raw = _describe_raw(task)
    classes, columns = (_first_names(datasets, names) for names in (_class_names, _column_names))
    return {"classes": classes, "columns": columns, "raw": raw}


def _describe_raw(task: object) -> dict[str, Any]:
    for dataset in datasets_of(task, "test"):
        if is_remote(dataset):
            return dict(dataset.description["signature"]["raw"])
    content = content_of(raw := _raw_sample(task, 0))
    return {"content": content, "raw_shape": tuple(np.shape(raw)) if content == "numbers" else ()}


def find_transform(task: object) -> Callable[[Any], Any] | None:
    """Return the test set's `transform`. That of the training set may be random."""
    dataset = _transforming_dataset(task)
    return None if dataset is None else dataset.transform


def find_image_modes(task: object) -> tuple[str, ...]:
    """Return the PIL modes of the images that the test set's `transform` receives."""
    dataset = _transforming_dataset(task)
    last = len(dataset) - 1 if hasattr(dataset, "__len__") else 0
    indices = {last * number // (NUM_IMAGES - 1) for number in range(NUM_IMAGES)}
    samples = (_raw_sample(task, index) for index in sorted(indices))
    return tuple(dict.fromkeys(each.mode for each in samples if content_of(each) == "image"))


def content_of(sample: object) -> Literal["", "numbers", "text", "image"]:
    """Classify a raw sample, or return "" if a client could not send it.

    >>> content_of("a text"), content_of(np.zeros(3)), content_of(None)
    ('text', 'numbers', '')
    """
    if isinstance(sample, str):
        return "text"
    if isinstance(sample, Tensor | np.ndarray | float | int):
        return "numbers"
    return "image" if hasattr(sample, "getbands") else ""  # PIL may not be installed


def _transforming_dataset(task: object) -> Any:
    found = (each for each in datasets_of(task, "test"))
    return next((each for each in found if callable(getattr(each, "transform", None))), None)


def _raw_sample(task: object, index: int) -> Any:
    """Return what the test set's `transform` receives for a sample, or None without one."""
    dataset = copy.copy(_transforming_dataset(task))
    if dataset is None:
        return None
    given: list[object] = []
    transform = dataset.transform

    def record(sample: object) -> Any:
        given.append(sample)
        return transform(sample)

    dataset.transform = record
    with fork_random_state():
        dataset[index]
    return next(iter(given), None)


def datasets_of(task: object, role: str) -> Iterator[object]:
    """Yield a task's training or test set, and then each dataset that it wraps."""
    if is_multi_task(task):
        task = next(iter(task.tasks.values()))
    wrapper_names = ("dataset", "table", "inputs", "stream")
    found = getattr(task, {"train": "train_samples", "test": "held_out"}[role], None)
    found = getattr(task, role, None) if found is None else found
    while found is not None and not isinstance(found, Tensor):
        yield found
        found = next(
            (part for n in wrapper_names if (part := getattr(found, n, None)) is not None), None
        )


def _describe_inputs(task: IndexedTask) -> tuple[InputTensor, ...]:
    if is_reinforcement(task):
        spaces = task.spaces
        datatype = "UINT8" if spaces.observation_dtype is np.uint8 else "FP32"
        return (InputTensor(name=INPUT, datatype=datatype, shape=task.input_shape),)
    with fork_random_state():
        samples = [
            _named_inputs(task, task.fetch([index]).data)
            for index in range(min(NUM_SAMPLES, task.num_train))
        ]
    return tuple(
        InputTensor(
            name=name,
            datatype=DATATYPES[tensor.dtype],
            shape=_common_shape([sample[name] for sample in samples]),
        )
        for name, tensor in samples[0].items()
    )


def _named_inputs(task: IndexedTask, data: Any) -> dict[str, Tensor]:
    """Return the model's input tensors from a batch of one sample."""
    if getattr(task, "kind", "") == "contrastive":
        data = data[0][:, 0]  # the first of two views
    return name_inputs([data[0].inputs] if is_multi_task(task) else data)


def name_inputs(data: Any) -> dict[str, Tensor]:
    """Return the input tensors of a batch by name, without its labels.

    >>> [*name_inputs([torch.ones(1), torch.ones(1)])], [*name_inputs({"ids": torch.ones(1)})]
    (['input'], ['ids'])
    """
    data = data[0] if isinstance(data, tuple | list) else data
    if isinstance(data, Tensor):
        return {INPUT: data}
    if isinstance(data, Mapping):
        labels = {LABELS, *ANSWER_SPAN}
        named = {name: part for name, part in data.items() if name not in labels}
    else:
        named = {f"{INPUT}_{number}": part for number, part in enumerate(data)}
    return {name: part for name, part in named.items() if isinstance(part, Tensor)}


def _common_shape(tensors: list[Tensor]) -> tuple[int, ...]:
    """Return the shape of one sample, with -1 where the samples differ."""
    sizes = zip(*(tensor.shape[1:] for tensor in tensors), strict=True)
    return tuple(size[0] if len(set(size)) == 1 else -1 for size in sizes)


def _first_names(datasets: list[object], names_in: Callable[[Any], object]) -> tuple[str, ...]:
    for dataset in datasets:
        names = names_in(dataset)
        if isinstance(names, Mapping) or not hasattr(names, "__iter__") or isinstance(names, str):
            continue
        texts = tuple(str(name) for name in names)
        if 0 < len(texts) <= MAX_NAMES and max(map(len, texts)) <= MAX_NAME_CHARS:
            return texts
    return ()


def _class_names(dataset: Any) -> object:
    """Return the class names of a torchvision or Hugging Face dataset."""
    if is_remote(dataset):
        return dataset.description["signature"]["classes"]
    features = getattr(dataset, "features", None)
    if isinstance(features, Mapping):
        labels = (features.get(name) for name in (LABELS, "label"))
        return next((names for label in labels if (names := getattr(label, "names", None))), None)
    return getattr(dataset, "classes", None)


def _column_names(dataset: Any) -> object:
    if is_remote(dataset):
        return dataset.description["signature"]["columns"]
    return getattr(dataset, "columns", getattr(dataset, "feature_names", None))
