"""Responds to requests for embeddings with a sentence-transformers model."""

from __future__ import annotations

import asyncio
import base64
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import numpy as np
import orjson

from coterie.serving.http.openai_api.parameters import EmbeddingParameters
from coterie.serving.http.parameters import invalid, unsupported
from coterie.serving.http.response import Response
from coterie.serving.models.model import EMBEDDING, MAX_BYTES_PER_TOKEN, Arrays, ServedModel

Predict = Callable[[ServedModel, Arrays], Awaitable[Arrays]]


def embedding_model(model: ServedModel) -> ServedModel | None:
    """Return the form of a model that computes sentence embeddings, or None if it has none."""
    pooled: ServedModel = getattr(model, "pooled", None) or model
    can_count = getattr(getattr(pooled, "preprocessing", None), "count_tokens", None)
    return pooled if can_count and [spec.name for spec in pooled.outputs] == [EMBEDDING] else None


async def embed(parameters: EmbeddingParameters, model: ServedModel, predict: Predict) -> Response:
    """Return the embeddings of a request's texts."""
    texts = parameters.texts()
    size = model.outputs[0].shape[-1]
    if parameters.encoding_format not in ("float", "base64"):
        raise unsupported("encoding_format", parameters.encoding_format, 'Use "float" or "base64".')
    if parameters.dimensions not in (None, size):
        raise unsupported("dimensions", parameters.dimensions, f"The embeddings have {size}.")
    num_tokens = await asyncio.to_thread(_count_tokens, texts, model)
    outputs = await predict(model, {model.inputs[0].name: np.array(texts, dtype=object)})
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


def _count_tokens(texts: Sequence[str], model: Any) -> int:
    """Count the tokens of all texts, and refuse a text that the model would truncate."""
    limit = model.preprocessing.max_tokens
    total = 0
    for index, text in enumerate(texts):
        is_huge = limit is not None and len(text) > limit * MAX_BYTES_PER_TOKEN
        num_tokens = limit + 1 if is_huge else model.preprocessing.count_tokens(text)
        if limit is not None and num_tokens > limit:
            raise invalid(
                f"Text {index} of `input` has more than the {limit} tokens that the model reads. "
                "Divide it into shorter texts.",
                "input",
                "context_length_exceeded",
            )
        total += num_tokens
    return total
