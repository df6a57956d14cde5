"""A narrow copy of a model with random weights, on which its architecture can be tested.

The copy keeps every block, because blocks can differ by their number and depend on each other.
Every larger integer of the configuration shrinks, whatever its name. Sizes that depend on each
other, such as the width and the heads of a Mamba layer, are then adjusted until the copy runs.
"""

from __future__ import annotations

import dataclasses
import re
import sys
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch

from coterie.data.pretrained.weights import ModelSource
from coterie.errors import JobError, quoted
from coterie.llm.models.description import blocks_of
from coterie.llm.models.skeleton import empty_model, new_model
from coterie.llm.training.attention import row_arguments

MAX_PARAMS = 40_000_000
VOCABULARY_SIZE = 64
HEAD_SIZE = 16
NUM_HEADS = 2
WINDOW = 4
OTHER_SIZE = NUM_HEADS * HEAD_SIZE
MAX_ATTEMPTS = 40
# These patterns of keys only propose sizes. A copy is used once it has been built and has run.
HEAD_SIZES = re.compile(r"head_(dim|size)|d_head|rotary_dim|kv_channels")
COUNTS = re.compile(r"heads?(_|$)|groups?$")
LIMITS = {
    re.compile(r"token_(id|index)"): 0,
    re.compile(r"max_position"): sys.maxsize,  # Rotary embeddings compare these lengths.
    re.compile(r"vocab"): VOCABULARY_SIZE,
    re.compile(r"window(_size)?$|attention_chunk"): WINDOW,
    re.compile(r"experts_per_tok|^(moe_)?top_?k"): 2,
    re.compile(r"experts$"): 8,
    COUNTS: NUM_HEADS,
}

Resize = Callable[[str, int], int]  # from a key and its value to the new value


def tiny_copy(source: ModelSource) -> tuple[ModelSource, Any]:
    """Return the source of a tiny copy, and the copy. Raise JobError if none can be built."""
    whole = empty_model(source)
    num_blocks = len(blocks_of(whole))
    problems = []
    for config, _ in zip(_candidates(whole), range(MAX_ATTEMPTS), strict=False):
        tiny = dataclasses.replace(source, config=config)
        try:
            empty = _quietly(empty_model, tiny)
            if empty.num_parameters() <= MAX_PARAMS and len(blocks_of(empty)) == num_blocks:
                model = _quietly(new_model, tiny)
                with torch.no_grad():
                    model(**row_arguments(torch.arange(1, 3), [2]))
                return tiny, model
        except Exception as error:  # each architecture has its own rules for its sizes
            problems.append(f"{quoted(error):.200}")
    raise JobError(
        f"{source.name} cannot be split, because no tiny copy of it can be built to test the "
        f"split ({next(iter(problems), 'it stays too large')}). Use an agent that can hold the "
        "whole model."
    )


def _quietly(build: Callable[[ModelSource], Any], tiny: ModelSource) -> Any:
    """Build a model without warnings about sizes, which the user has not chosen."""
    from transformers.utils import logging

    verbosity = logging.get_verbosity()
    logging.set_verbosity_error()
    try:
        return build(tiny)
    finally:
        logging.set_verbosity(verbosity)


def _candidates(whole: Any) -> Iterator[dict[str, Any]]:
    """Yield smaller configurations, and then variants of them in which one size is larger."""
    config = whole.config.to_dict()
    # Some settings, such as the factors of rotary embeddings, only fit the original head size.
    narrow = _shrinking(whole, HEAD_SIZE)
    wide = _shrinking(whole, _head_size(whole))
    yield from (_resized(config, each) for each in (narrow, wide))
    if whole.num_parameters() <= MAX_PARAMS:
        yield config
    changed = [
        *dict.fromkeys(key for key, value in _integers(config) if narrow(key, value) < value)
    ]
    for key in sorted(changed, key=lambda each: not COUNTS.search(each)):
        for resize in (narrow, wide):
            yield _resized(config, _doubling(resize, key))


def _shrinking(whole: Any, head_size: int) -> Resize:
    width = whole.get_input_embeddings().weight.shape[1]
    num_blocks = len(blocks_of(whole))

    def resize(key: str, value: int) -> int:
        if HEAD_SIZES.search(key):
            return min(value, head_size)
        if limits := [limit for pattern, limit in LIMITS.items() if pattern.search(key)]:
            return min(value, *limits)
        if value <= num_blocks:  # It may count or name blocks.
            return value
        return min(value, NUM_HEADS * head_size if value == width else OTHER_SIZE)

    return resize


def _doubling(resize: Resize, doubled_key: str) -> Resize:
    return lambda key, value: min(value, resize(key, value) * (2 if key == doubled_key else 1))


def _head_size(whole: Any) -> int:
    config = whole.config.get_text_config()
    # Unlike the attributes, the dictionary can be read when sizes vary by layer.
    values = config.to_dict()
    size, num_heads = (
        values.get(config.attribute_map.get(key, key))
        for key in ("head_dim", "num_attention_heads")
    )
    if type(size) is not int and type(num_heads) is int:
        size = whole.get_input_embeddings().weight.shape[1] // num_heads
    return size if type(size) is int else HEAD_SIZE


def _resized(value: Any, resize: Resize, key: str = "") -> Any:
    if isinstance(value, Mapping):
        return {name: _resized(each, resize, str(name)) for name, each in value.items()}
    if isinstance(value, list | tuple):
        return [_resized(each, resize, key) for each in value]
    return resize(key, value) if type(value) is int else value


def _integers(value: Any, key: str = "") -> Iterator[tuple[str, int]]:
    if isinstance(value, Mapping):
        for name, each in value.items():
            yield from _integers(each, str(name))
    elif isinstance(value, list | tuple):
        for each in value:
            yield from _integers(each, key)
    elif type(value) is int:
        yield key, value
