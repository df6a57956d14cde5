"""Responds to requests for embeddings with a sentence-transformers model."""

from __future__ import annotations

import asyncio
import base64
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any

import numpy as np
import orjson

from coterie.serving.http.openai_api.parameters import EmbeddingParameters
from coterie.serving.http.parameters import invalid, unsupported
from coterie.serving.http.response import Response
from coterie.serving.models.model import EMBEDDING, Arrays, ServedModel

Predict = Callable[[ServedModel, Arrays], Awaitable[Arrays]]


def embedding_model(model: ServedModel) -> ServedModel | None:
    """Return the form of a model that computes sentence embeddings, or None if it has none."""
    pooled: ServedModel = getattr(model, "pooled", None) or model
    reads_texts = getattr(getattr(pooled, "preprocessing", None), "with_max_tokens", None)
    return pooled if reads_texts and [spec.name for spec in pooled.outputs] == [EMBEDDING] else None


async def embed(parameters: EmbeddingParameters, model: ServedModel, predict: Predict) -> Response:
    """Return the embeddings of a request's texts."""
    texts = parameters.texts()
    size = model.outputs[0].shape[-1]
    if parameters.encoding_format not in ("float", "base64"):
        raise unsupported("encoding_format", parameters.encoding_format, 'Use "float" or "base64".')
    if parameters.dimensions not in (None, size):
        raise unsupported("dimensions", parameters.dimensions, f"The embeddings have {size}.")
    inputs = {model.inputs[0].name: np.array(texts, dtype=object)}
    wanted = parameters.truncate_prompt_tokens
    if wanted is not None and wanted != -1:
        model = await asyncio.to_thread(_with_max_tokens, model, wanted)
    num_tokens = await asyncio.to_thread(_count_tokens, inputs, model, wanted is not None)
    outputs = await predict(model, inputs)
    is_base64 = parameters.encoding_format == "base64"
    data = [
        {
            "object": "embedding",
            "index": index,
            "embedding": base64.b64encode(row.tobytes()).decode() if is_base64 else row,
        }
        for index, row in enumerate(np.ascontiguousarray(outputs[EMBEDDING], "<f4"))
    ]
    usage = {"prompt_tokens": num_tokens, "total_tokens": num_tokens}
    response = {"object": "list", "data": data, "model": model.name, "usage": usage}
    return Response(orjson.dumps(response, option=orjson.OPT_SERIALIZE_NUMPY))


def _with_max_tokens(model: Any, max_tokens: int) -> Any:
    """Return a model that truncates to `max_tokens`, including its prompt and special tokens."""
    own = model.preprocessing
    (num_added,) = own.lengths({model.inputs[0].name: np.array([""], object)})
    if max_tokens <= num_added:
        remedy = f"Set it to more than {num_added}, or to -1 for the model's limit."
        raise unsupported("truncate_prompt_tokens", max_tokens, remedy)
    if own.max_tokens is not None and max_tokens >= own.max_tokens:
        return model
    return replace(model, preprocessing=own.with_max_tokens(max_tokens))


def _count_tokens(inputs: Arrays, model: Any, truncates: bool) -> int:
    """Count the tokens that the model reads. Refuse a longer text unless the request allows it."""
    limit = model.preprocessing.max_tokens
    lengths = model.preprocessing.lengths(inputs)
    for index, length in enumerate(lengths):
        if limit is not None and length > limit and not truncates:
            raise invalid(
                f"Text {index} of `input` has more than the {limit} tokens that the model reads. "
                "Divide it into shorter texts, or set `truncate_prompt_tokens` to -1.",
                "input",
                "context_length_exceeded",
            )
    return int(sum(min(length, limit or length) for length in lengths))
