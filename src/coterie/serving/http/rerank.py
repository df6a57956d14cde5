"""Orders documents by their relevance to a query, with the API of Cohere, Jina and vLLM."""

from __future__ import annotations

import uuid
from typing import Annotated, Literal

import numpy as np
from pydantic import Field

from coterie.serving.http.openai_api.embeddings import Predict
from coterie.serving.http.parameters import Count, Parameters
from coterie.serving.http.response import Response, json_response
from coterie.serving.models.model import ServedModel
from coterie.serving.models.results_model import sample_warnings

MAX_DOCUMENTS = 10_000
MAX_QUERY_CHARACTERS = 20_000  # The query is tokenized again for each document.
Document = str | Annotated[dict[Literal["text"], str], Field(min_length=1)]


class RerankParameters(Parameters):
    HARMLESS = ("user", "priority")
    REMEDIES = {"top_k": "Use `top_n`."}  # noqa: RUF012

    query: Annotated[str, Field(max_length=MAX_QUERY_CHARACTERS)]
    documents: Annotated[list[Document], Field(max_length=MAX_DOCUMENTS)]
    top_n: Count | None = None
    return_documents: bool = False


async def rerank(parameters: RerankParameters, model: ServedModel, predict: Predict) -> Response:
    texts = [each if isinstance(each, str) else each["text"] for each in parameters.documents]
    pairs = np.array([[parameters.query, text] for text in texts], object)
    outputs = (
        await predict(model, {model.inputs[0].name: pairs}) if texts else {"score": np.ones(0)}
    )
    results = [
        {"index": index, "relevance_score": float(outputs["score"][index])}
        | ({"document": {"text": texts[index]}} if parameters.return_documents else {})
        for index in np.argsort(-outputs["score"], kind="stable")[: parameters.top_n].tolist()
    ]
    about = {"id": uuid.uuid4().hex, "model": model.name}
    return json_response(
        {**about, "results": results, "meta": sample_warnings(outputs, "Document")}
    )
