"""Handles the POST requests of the OpenAI and Anthropic APIs for a server's models."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping
from contextlib import aclosing, contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, cast

import orjson

from coterie.llm.generation.request import InvalidRequest, Output, Sampled
from coterie.serving.http import response as paths
from coterie.serving.http.anthropic_api.message import MessageWriter, count_message_tokens
from coterie.serving.http.anthropic_api.request import CountParameters, MessagesParameters
from coterie.serving.http.body import Body
from coterie.serving.http.events import Emit
from coterie.serving.http.generation.writer import Identity, Writer
from coterie.serving.http.openai_api import tokens
from coterie.serving.http.openai_api.chat_completion import ChatCompletionWriter
from coterie.serving.http.openai_api.embeddings import Predict, embed, embedding_model
from coterie.serving.http.openai_api.parameters import (
    ChatParameters,
    CompletionParameters,
    EmbeddingParameters,
)
from coterie.serving.http.openai_api.responses import ResponsesWriter
from coterie.serving.http.openai_api.responses_request import ResponsesParameters
from coterie.serving.http.openai_api.text_completion import TextCompletionWriter
from coterie.serving.http.openai_api.transcriptions import (
    read_transcription,
    transcribe,
)
from coterie.serving.http.parameters import Parameters, read_parameters
from coterie.serving.http.rerank import RerankParameters, rerank
from coterie.serving.http.response import Refusal, Response, json_response
from coterie.serving.models.model import RERANKING, SPEECH, ServedModel, served_models
from coterie.serving.models.results_model import task_name, with_results

if TYPE_CHECKING:
    from coterie.serving.async_engine import AsyncEngine
    from coterie.serving.models.language_model import LanguageModel


class Route(NamedTuple):
    """A route of a language model. `handle` returns a `Writer` if it generates, or else JSON."""

    summary: str
    parameters: type[Parameters]
    handle: Callable[..., Any]


LANGUAGE_ROUTES: Mapping[str, Route] = {
    paths.CHAT_PATH: Route(
        "Respond to a conversation with the OpenAI API", ChatParameters, ChatCompletionWriter
    ),
    paths.COMPLETIONS_PATH: Route(
        "Continue or score a text with the OpenAI API", CompletionParameters, TextCompletionWriter
    ),
    paths.RESPONSES_PATH: Route(
        "Respond to a conversation with the Responses API", ResponsesParameters, ResponsesWriter
    ),
    paths.MESSAGES_PATH: Route(
        "Respond to a conversation with the Anthropic API", MessagesParameters, MessageWriter
    ),
    paths.COUNT_PATH: Route(
        "Count the tokens of a conversation", CountParameters, count_message_tokens
    ),
    paths.TOKENIZE_PATH: Route(
        "Get the token ids of a text", tokens.TokenizeParameters, tokens.tokenize
    ),
    paths.DETOKENIZE_PATH: Route(
        "Get the text of token ids", tokens.DetokenizeParameters, tokens.detokenize
    ),
}


class ClientApis:
    """Responds to the requests for `API_PATHS`. Only a language model has an engine."""

    def __init__(self, model: ServedModel, engine: AsyncEngine | None, predict: Predict) -> None:
        self._model = model
        self._with_results = with_results(model)
        self._engine = engine
        self._predict = predict

    async def respond(
        self,
        path: str,
        body: Body,
        emit: Emit | None,
        progress: bytes | None,
        content_type: bytes = b"",
    ) -> Response:
        """Handle a request. `progress` has the records that an interrupted response emitted."""
        if path == paths.EMBEDDINGS_PATH:
            if (model := embedding_model(self._model)) is None:
                raise self._wrong_kind("a sentence-transformers model", path)
            parameters = read_parameters(EmbeddingParameters, body)
            self._named(parameters.model)
            return await embed(parameters, model, self._predict)
        if path in paths.RERANK_PATHS:
            if task_name(self._model) != RERANKING:
                raise self._wrong_kind("a cross-encoder with one output", path)
            self._named((ranking := read_parameters(RerankParameters, body)).model)
            return await rerank(ranking, self._with_results, self._predict)
        if path == paths.TRANSCRIPTIONS_PATH:
            if task_name(self._model) != SPEECH:
                raise self._wrong_kind("a model for speech recognition", path)
            fields, audio = read_transcription(content_type, bytes(body))
            self._named(fields.model)
            return await transcribe(fields, audio, self._with_results, self._predict)
        if self._engine is None:
            raise self._wrong_kind("a causal language model that the engine supports", path)
        # Rendering and tokenizing a long chat would stall the streams of other clients.
        if path not in paths.GENERATION_PATHS:
            return await asyncio.to_thread(self._look_up, LANGUAGE_ROUTES[path], body)
        assert emit is not None, "`send_with_events` provides it for these paths"
        records = orjson.loads(progress) if progress else []
        writer, first = await asyncio.to_thread(self._prepare, LANGUAGE_ROUTES[path], body, records)
        begin = partial(emit, first, orjson.dumps(writer.identity))
        generating = self._engine.generate(writer.unfinished(), None if records else begin)
        async with aclosing(generating) as outputs:
            async for index, output in outputs:
                emit(writer.add(index, output), orjson.dumps([index, output], default=tuple))
        return writer.end()

    def _look_up(self, route: Route, body: Body) -> Response:
        parameters = read_parameters(route.parameters, body)
        with _own_names(parameters):
            return json_response(route.handle(parameters, self._language_model(parameters.model)))

    def _prepare(self, route: Route, body: Body, records: list[Any]) -> tuple[Writer, bytes]:
        """Return the response in the state that the records describe, and its first bytes."""
        parameters: Any = read_parameters(route.parameters, body)
        identity = Identity(**records[0]) if records else Identity.draw(parameters.seed)
        with _own_names(parameters):
            writer = route.handle(parameters, self._language_model(parameters.model), identity)
        first = writer.begin()
        for index, output in records[1:]:
            scores = tuple(Sampled(*each) for each in output["prompt_logprobs"])
            writer.add(index, Output(**output | {"prompt_logprobs": scores}))
        return writer, first

    def _language_model(self, requested: str) -> LanguageModel:
        return cast("LanguageModel", self._named(requested))

    def _named(self, requested: str) -> ServedModel:
        """Return the model that a request names, or the first if it names none."""
        models = {each.name: each for each in served_models(self._model)}
        # A model from the Hub is served without its owner's name.
        for name in (requested or self._model.name, requested.rpartition("/")[2]):
            if name in models:
                return models[name]
        raise paths.unknown_model(requested, [*models])

    def _wrong_kind(self, kind: str, path: str) -> Refusal:
        name = self._model.name
        return Refusal(
            404,
            f"{path} needs {kind}, and {name} is not one. Send requests to "
            f"/v1/models/{name}:predict instead.",
            parameter="model",
        )


@contextmanager
def _own_names(parameters: Parameters) -> Iterator[None]:
    """Make the model's errors name a parameter as the request's API does."""
    try:
        yield
    except InvalidRequest as error:
        name = parameters.OWN_NAMES.get(error.parameter, error.parameter)
        message = str(error).replace(f"`{error.parameter}`", f"`{name}`")
        raise type(error)(message, name) from None
