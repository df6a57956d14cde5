"""Chooses a model's preprocessing: a transform, a tokenizer or an image processor."""

from __future__ import annotations

import functools
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from copy import deepcopy
from dataclasses import replace
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from coterie.config.hub_specs import DetectionSpec
from coterie.config.images_spec import ImagesSpec
from coterie.config.table_spec import TableSpec
from coterie.config.task_specs import SeparateTask, TaskSpec
from coterie.config.use_spec import UseSpec
from coterie.data.features.text_tokenizer import TextTokenizer
from coterie.data.features.text_tokens import pretrained_tokenizer
from coterie.data.samples.arrays import TensorSpec
from coterie.data.samples.images import ImageTransform, convert_image, decode_image, on_white
from coterie.errors import JobError, quoted
from coterie.machine.dependencies.torch_modules import accepts
from coterie.runs.log.event_log import WARNING_PREFIX
from coterie.runs.signature import Signature
from coterie.serving.inputs.preprocessing import (
    Preprocessing,
    SampleTransform,
    as_text,
    encode_columns,
    read_tensors,
    refuse_input,
    resize_images,
    transform_records,
    transform_samples,
)
from coterie.serving.inputs.read_ahead import decoded
from coterie.serving.loading.source import Source
from coterie.serving.models import huggingface
from coterie.serving.models.huggingface import (
    IMAGES,
    MASK,
    SEGMENTS,
    TOKENS,
    load_tokenizer,
    tokenizer_name,
)
from coterie.serving.models.model import Arrays
from coterie.serving.models.sentence_embeddings import SentenceEncoder, TextSettings
from coterie.tasks.building.kinds import from_spec
from coterie.tasks.building.references import resolve_function
from coterie.tasks.datasets.changed_inputs import find_changing_step
from coterie.tasks.datasets.data_signature import INPUT, find_image_modes, find_transform
from coterie.tasks.images import finish_images, resize_image

TEXT, TEXT_PAIR = "text", "text_pair"  # as in the pipelines of transformers
TEXTS = (TensorSpec(INPUT, "BYTES", (-1,), "text"),)
PAIRS = (TensorSpec(INPUT, "BYTES", (-1, 2), "text"),)
NAMED_PAIRS = tuple(TensorSpec(name, "BYTES", (-1,), "text") for name in (TEXT, TEXT_PAIR))
IMAGE_FILES = (TensorSpec(INPUT, "BYTES", (-1,), "image"),)


def choose_preprocessing(
    source: Source, module: nn.Module, signature: Signature, use: UseSpec
) -> Preprocessing:
    """Return the preprocessing that `use` specifies, or else that of the training data."""
    if isinstance(source.spec, TableSpec):
        tokenize = pretrained_tokenizer(source.spec.pretrained, source.root, source.spec.revision)
        return encode_columns(source.spec.inputs, tokenize)
    named = {each.name for each in signature.inputs}
    input_shape = signature.inputs[0].shape if signature.inputs else (-1,)
    modes: tuple[str, ...] = ()
    if use.transform is not None:
        assert use.raw_content is not None  # guaranteed by the validator of UseSpec
        transform = resolve_function(use.transform, source.root)
        content = use.raw_content
        if content == "record" or (use.content is None and use.columns):
            return transform_records(transform, use.columns or (), use.content is None)
        shape = (-1,) * len(input_shape) if use.columns is None else (len(use.columns),)
    elif (
        isinstance(source.spec, ImagesSpec) and use.content in (None, "image") and not use.tokenizer
    ):
        transform = functools.partial(resize_image, spec=source.spec)
        if use.image_mode is not None:  # Otherwise, it reads every mode itself.
            transform = ImageTransform(transform, (use.image_mode,))
        finish = functools.partial(finish_images, spec=source.spec, maps_B23=None)
        return resize_images(transform, finish)
    elif signature.content and use.tokenizer is None:
        transform, modes = _transform_of_data(source)
        content = signature.content
        shape = signature.raw_shape
    elif name := use.tokenizer or (TOKENS in named and tokenizer_name(module)):
        return tokenize_texts(load_tokenizer(name, source.root), module, signature, use.columns)
    elif IMAGES in named:
        return choose_image_inputs(source, module, signature, use)
    else:
        return _unchanged_inputs(source, signature, use)
    if content == "image":
        modes = (use.image_mode,) if use.image_mode else modes
        transform = ImageTransform(transform, modes, input_shape)
    return transform_samples(transform, content, shape)


def _unchanged_inputs(source: Source, signature: Signature, use: UseSpec) -> Preprocessing:
    """Pass inputs on as they are, unless the run has changed them in a way that is not repeated."""
    if use.raw or not (problem := _describe_change(source, signature)):
        return read_tensors(signature)
    return refuse_input(
        signature,
        f"{problem}, and predictions do not apply that function. Name one that does the same to a "
        "single input, with --use transform=my_task:prepare --use content=numbers. If your inputs "
        "are already in the form that the model takes, pass --use raw=true.",
    )


def _describe_change(source: Source, signature: Signature) -> str:
    """Describe the step that changes a run's inputs, from its record or else from its data."""
    step = (source.signature() or signature).changed_by
    specs = [source.spec, *getattr(source.spec, "subtasks", {}).values()]
    keys = [key for each in specs for key in ("collate", "predict") if getattr(each, key, None)]
    if step is None and keys and source.spec is not None:
        try:
            step = find_changing_step(from_spec(source.name, source.spec, source.root))
        except Exception:
            return f"The `{keys[0]}` of {source.name} may change the input"
    return f"The `{step}` of {source.name} changes the input" if step else ""


def _transform_of_data(source: Source) -> tuple[SampleTransform, tuple[str, ...]]:
    """Return the transform of the job's test data, and the image modes it receives."""
    remedy = 'Name it in the job.yaml of the run, as task.use: {transform: "my_task:prepare"}.'
    try:
        assert source.spec is not None
        task = from_spec(source.name, source.spec, source.root)
        found, modes = find_transform(task), find_image_modes(task)
    except Exception as error:
        raise JobError(
            f"The test data of {source.name} cannot be loaded to find their transform "
            f"({quoted(error)}). " + remedy
        ) from error
    if found is None:
        raise JobError(f"The test data have no transform. {remedy}")
    of_heads = {id(t): t for t in map(find_transform, getattr(task, "tasks", {}).values())}
    others = [each for each in of_heads.values() if each is not None and each is not found]
    if isinstance(spec := source.spec, TaskSpec | SeparateTask) and (spec.collate or spec.predict):
        others.append(functools.partial(_evaluated_input, task, found))
    return functools.partial(_common_input, found, others, remedy) if others else found, modes


def _evaluated_input(task: Any, transform: SampleTransform, raw: Any) -> Any:
    """Return a sample as the model receives it after the task's `collate` and `predict`."""
    sample = transform(raw)
    batches: list[Any] = []
    with suppress(Exception):  # `predict` gets no outputs, and a sample may have another form.
        task.predict(batches.append, task.collate([(sample, *task.test[0][1:])]))
    is_known = batches and isinstance(batches[0], Tensor) and isinstance(sample, Tensor)
    return batches[0][0].cpu() if is_known else sample


def _common_input(first: Any, others: list[SampleTransform], remedy: str, raw: Any) -> Any:
    """Transform a sample, unless the run has evaluated its model on another form of it."""
    sample = first(deepcopy(raw))
    try:
        torch.testing.assert_close([each(deepcopy(raw)) for each in others], [sample] * len(others))
    except AssertionError:
        raise JobError(
            "The model needs one transform for all of its preprocessing, but the job's tasks have "
            f"different transforms, or its `collate` or `predict` changes the input. {remedy}"
        ) from None
    return sample


def tokenize_texts(
    tokenizer: Any, module: nn.Module, signature: Signature, columns: Sequence[str] | None = None
) -> Preprocessing:
    """Return preprocessing that tokenizes texts, or text pairs if two `columns` are named."""
    if len(columns or ()) > 2:
        raise JobError(
            f"A tokenizer reads one text or a pair, but {len(columns or ())} columns are named. "
            "Name one or two columns."
        )
    settings = module.settings if isinstance(module, SentenceEncoder) else TextSettings()
    max_tokens = settings.max_tokens or huggingface.max_tokens(module, tokenizer)
    names = {each.name for each in signature.inputs}
    if accepts(module, MASK):  # Padding needs a mask, even if training had none.
        names.add(MASK)
    options = {"return_token_type_ids": SEGMENTS in names} if TOKENS in names else {}
    bounded = TextTokenizer(tokenizer)

    def texts_of(inputs: Arrays) -> list[list[str]]:
        first, *second = ([as_text(raw) for raw in each] for each in _text_columns(inputs))
        return [[settings.apply(text) for text in first], *second]

    def prepare(limit: int | None, inputs: Arrays) -> Mapping[str, Tensor]:
        texts = texts_of(inputs)
        encoded = bounded.encode(texts, limit, padding=len(texts[0]) > 1, **options)
        kept = (e for e in encoded.items() if e[0] in names or TOKENS not in names)
        return {name: torch.from_numpy(np.array(ids, np.int64)) for name, ids in kept}

    def with_max_tokens(limit: int | None) -> Preprocessing:
        return Preprocessing(
            TEXTS,
            functools.partial(prepare, limit),
            max_tokens=limit,
            lengths=lambda inputs: bounded.lengths(texts_of(inputs), limit),
            tokenizes_in_threads=True,
            tokenizer=bounded,
        )

    texts = with_max_tokens(max_tokens)
    if len(columns or ()) == 2:
        return replace(texts, inputs=PAIRS, other_inputs=(NAMED_PAIRS,))
    if isinstance(module, SentenceEncoder):
        return replace(texts, with_max_tokens=with_max_tokens)
    return replace(texts, other_inputs=(PAIRS, NAMED_PAIRS))


def _text_columns(inputs: Arrays) -> list[Any]:
    if INPUT not in inputs:
        return [inputs[TEXT], inputs[TEXT_PAIR]]
    return [inputs[INPUT]] if inputs[INPUT].ndim == 1 else [*inputs[INPUT].T]


def choose_image_inputs(
    source: Source, module: nn.Module, signature: Signature, use: UseSpec
) -> Preprocessing:
    """Accept image files if the model has an image processor, and always pixel values.

    A run may have been trained with other preprocessing than that of its pretrained model, so it
    uses that model's processor only if `use.content` asks for images.
    """
    tensors = read_tensors(signature)
    has_processor = source.is_huggingface and any(source.path.glob("*processor_config.json"))
    has_processor |= isinstance(source.spec, DetectionSpec)
    if use.content != "image" and (use.content or not has_processor):
        return tensors
    try:
        name = huggingface.tokenizer_name(module) or str(source.path)
        processor = huggingface.load_image_processor(name, source.root)
    except JobError as error:
        if use.content == "image":
            raise
        print(f"{WARNING_PREFIX}The model accepts only pixel_values. {error}", file=sys.stderr)
        return tensors
    is_grey = signature.inputs[0].shape[:1] == (1,)
    mode = use.image_mode or ("L" if is_grey else "RGB")

    def process(raw: Any) -> Mapping[str, Tensor]:
        image = decoded(decode_image, raw)
        if hasattr(processor, "on_white"):
            image = on_white(image, getattr(processor, "pixel_range", None))
        image = convert_image(image, mode)
        # The processor would take the height of a tiny image for its channels.
        layout = {"input_data_format": "channels_last"} if image.height in (1, 3) else {}
        return dict(processor(images=image, return_tensors="pt", **layout))

    def prepare(inputs: Arrays) -> Any:
        if INPUT not in inputs:
            return tensors.prepare(inputs)
        # A processor pads a batch to its largest image, which would change the other predictions.
        samples = [process(raw) for raw in inputs[INPUT]]
        if len({sample[huggingface.IMAGES].shape for sample in samples}) > 1:
            raise JobError(
                "The model's image processor gives these images different sizes, so they cannot "
                "share a batch. Send them one at a time."
            )
        return {name: torch.cat([sample[name] for sample in samples]) for name in samples[0]}

    return Preprocessing(IMAGE_FILES, prepare, (tensors.inputs,), decode=decode_image)
