"""Orders documents by their relevance to a query, with the API of Cohere, Jina and vLLM."""

from __future__ import annotations

import asyncio
import uuid
from typing import Annotated, Any

import numpy as np
from pydantic import Field

from coterie.runs.log.event_text import join_some
from coterie.serving.http.openai_api.embeddings import Predict
from coterie.serving.http.parameters import Count, Json, Parameters, invalid
from coterie.serving.http.response import Response, json_response
from coterie.serving.models.results_model import sample_warnings

MAX_DOCUMENTS = 10_000
MAX_QUERY_CHARACTERS = 20_000  # The query is tokenized again for each document.


class RerankParameters(Parameters):
    HARMLESS = ("user", "priority")
    REMEDIES = {"top_k": "Use `top_n`."}  # noqa: RUF012

    query: Annotated[str, Field(max_length=MAX_QUERY_CHARACTERS)]
    documents: Annotated[list[str | Json], Field(max_length=MAX_DOCUMENTS)]
    top_n: Count | None = None
    return_documents: bool = False
    max_tokens_per_doc: Count | None = None


async def rerank(parameters: RerankParameters, model: Any, predict: Predict) -> Response:
    documents = [{"text": each} if isinstance(each, str) else each for each in parameters.documents]
    texts = [_text_of(document, index) for index, document in enumerate(documents)]
    if max_tokens := parameters.max_tokens_per_doc:
        texts = await asyncio.to_thread(_truncated, texts, max_tokens, model)
    pairs = np.array([[parameters.query, text] for text in texts], object)
    outputs = (
        await predict(model, {model.inputs[0].name: pairs}) if texts else {"score": np.ones(0)}
    )
    results = [
        {"index": index, "relevance_score": float(outputs["score"][index])}
        | ({"document": documents[index]} if parameters.return_documents else {})
        for index in np.argsort(-outputs["score"], kind="stable")[: parameters.top_n].tolist()
    ]
    about = {"id": uuid.uuid4().hex, "model": model.name}
    meta = sample_warnings(outputs, "Document")
    if unread := sorted({name for each in documents for name in each} - {"text", "id"}):
        names = join_some([f"`{name:.40}`" for name in unread], ", ")
        meta.setdefault("warnings", []).append(f"The model reads only `text`, and not {names}.")
    return json_response({**about, "results": results, "meta": meta})


def _text_of(document: Json, index: int) -> str:
    if not isinstance(text := document.get("text"), str):
        raise invalid(f"Document {index} has no text. Put it in the field `text`.", "documents")
    return text


def _truncated(texts: list[str], max_tokens: int, model: Any) -> list[str]:
    own = model.preprocessing
    if own.max_tokens is not None and max_tokens >= own.max_tokens:
        return texts
    return [own.tokenizer.truncate(text, max_tokens) for text in texts]
