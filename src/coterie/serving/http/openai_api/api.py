"""Handles the requests of the OpenAI API for one model."""

from __future__ import annotations

import asyncio
import secrets
from contextlib import aclosing
from datetime import UTC, datetime
from functools import partial
from typing import TYPE_CHECKING, Any

import orjson

from coterie.llm.generation.request import Output
from coterie.serving.http.body import Body
from coterie.serving.http.events import Emit
from coterie.serving.http.openai_api.choices import make_choices
from coterie.serving.http.openai_api.completion import Completion, Identity, Vocabulary
from coterie.serving.http.openai_api.embeddings import Predict, embed, embedding_model
from coterie.serving.http.openai_api.parameters import (
    ChatParameters,
    CompletionParameters,
    EmbeddingParameters,
    read_parameters,
)
from coterie.serving.http.response import CHAT_PATH, EMBEDDINGS_PATH, Refusal, Response
from coterie.serving.models.model import ServedModel

if TYPE_CHECKING:
    from coterie.serving.async_engine import AsyncEngine


class OpenAiApi:
    """Responds to the API's POST requests. Only a language model has an engine."""

    def __init__(self, model: ServedModel, engine: AsyncEngine | None, predict: Predict) -> None:
        self._model, self._engine, self._predict = model, engine, predict

    async def respond(
        self, path: str, body: Body, emit: Emit | None, progress: bytes | None
    ) -> Response:
        """Handle a request. `progress` has the records that an interrupted response emitted."""
        if path == EMBEDDINGS_PATH:
            if (model := embedding_model(self._model)) is None:
                raise self._wrong_kind("a sentence-transformers model", path)
            parameters = read_parameters(EmbeddingParameters, body, self._model.name)
            return await embed(parameters, model, self._predict)
        if self._engine is None:
            raise self._wrong_kind("a causal language model that the engine supports", path)
        assert emit is not None, "`send_with_events` provides it for these paths"
        records = orjson.loads(progress) if progress else []
        # Rendering and tokenizing a long chat would stall the streams of other clients.
        completion = await asyncio.to_thread(self._prepare, path, body, records)
        begin = partial(emit, completion.begin(), orjson.dumps(completion.identity))
        generating = self._engine.generate(completion.unfinished(), None if records else begin)
        async with aclosing(generating) as outputs:
            async for index, output in outputs:
                emit(completion.add(index, output), orjson.dumps([index, output]))
        return completion.end()

    def _prepare(self, path: str, body: Body, records: list[Any]) -> Completion:
        """Return the response in the state that the records describe."""
        assert self._engine is not None
        model = self._engine.model
        parameters: ChatParameters | CompletionParameters
        if path == CHAT_PATH:
            parameters = read_parameters(ChatParameters, body, model.name)
        else:
            parameters = read_parameters(CompletionParameters, body, model.name)
        identity = Identity(**records[0]) if records else _new_identity(parameters.seed)
        choices = make_choices(parameters, model, identity.seed)
        vocabulary = Vocabulary(model.token_bytes, model.end_tokens)
        completion = Completion(parameters, model.name, identity, choices, vocabulary)
        for index, output in records[1:]:
            completion.add(index, Output(**output))
        return completion

    def _wrong_kind(self, kind: str, path: str) -> Refusal:
        name = self._model.name
        return Refusal(
            404,
            f"{path} needs {kind}, and {name} is not one. Send requests to "
            f"/v1/models/{name}:predict instead.",
            parameter="model",
        )


def _new_identity(seed: int | None) -> Identity:
    created = int(datetime.now(UTC).timestamp())
    return Identity(secrets.token_hex(12), created, secrets.randbits(63) if seed is None else seed)
