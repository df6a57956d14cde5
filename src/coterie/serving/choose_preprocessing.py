"""Chooses how raw input becomes what a model reads: as the job says, or else its data."""

from __future__ import annotations

import functools
import inspect
from pathlib import Path
from typing import Any

from torch import nn

from coterie.config.fields import CallableRef
from coterie.config.use_spec import UseSpec
from coterie.data.images import ImageTransform
from coterie.errors import JobError, quoted
from coterie.runs.signature import Signature
from coterie.serving.huggingface import IMAGES, TOKENS, load_tokenizer, tokenizer_name
from coterie.serving.huggingface_inputs import choose_image_inputs, tokenize_texts
from coterie.serving.preprocessing import (
    Preprocessing,
    SampleTransform,
    read_tensors,
    transform_samples,
)
from coterie.serving.source import Source
from coterie.tasks.data_signature import find_image_modes, find_transform
from coterie.tasks.kinds import from_spec
from coterie.tasks.references import instantiate, resolve


def choose_preprocessing(
    source: Source, module: nn.Module, signature: Signature, use: UseSpec
) -> Preprocessing:
    """What the model of a source is given, and how that is prepared."""
    named = {each.name for each in signature.inputs}
    input_shape = signature.inputs[0].shape if signature.inputs else (-1,)
    modes: tuple[str, ...] = ()
    if use.transform is not None:
        assert use.raw_content is not None  # its validator sees to it
        transform, content = make_transform(use.transform, source.root), use.raw_content
        shape = (-1,) * len(input_shape) if use.columns is None else (len(use.columns),)
    elif signature.content and use.tokenizer is None:
        transform, modes = _transform_of_data(source)
        content, shape = signature.content, signature.raw_shape
    elif name := use.tokenizer or (TOKENS in named and tokenizer_name(module)):
        return tokenize_texts(load_tokenizer(name, source.root), module, signature, use.columns)
    elif IMAGES in named:
        return choose_image_inputs(source, module, signature, use)
    else:
        return read_tensors(signature)
    if content == "image":
        modes = (use.image_mode,) if use.image_mode else modes
        transform = ImageTransform(transform, modes, input_shape)
    return transform_samples(transform, content, shape)


def make_transform(ref: CallableRef, root: str | Path) -> SampleTransform:
    """The function that a reference names; of a class, an object of it.

    >>> make_transform(CallableRef(call="builtins:round", kwargs={"ndigits": 1}), ".")(0.31)
    0.3
    """
    target: Any = resolve(ref, root)
    if inspect.isclass(target):
        made: SampleTransform = instantiate(ref, root)
        return made
    return functools.partial(target, **ref.kwargs) if ref.kwargs else target


def _transform_of_data(source: Source) -> tuple[SampleTransform, tuple[str, ...]]:
    """The `transform` of the job's test data, and the modes of the images that it receives."""
    remedy = 'name it in the run\'s job.yaml, as task.use: {transform: "my_task:prepare"}'
    try:
        assert source.spec is not None
        task = from_spec(source.name, source.spec, source.root)
        found, modes = find_transform(task), find_image_modes(task)
    except Exception as error:
        raise JobError(
            f"expected the test data of {source.name} for their transform, found {quoted(error)}; "
            + remedy
        ) from error
    if found is None:
        raise JobError(f"expected test data with a transform, found none; {remedy}")
    return found, modes
