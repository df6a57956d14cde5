"""Turns a chat or a prompt into requests for the engine, and reads their outputs as events."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING

from coterie.errors import JobError
from coterie.llm.chat.history import warn_once
from coterie.llm.generation.request import (
    FinishReason,
    InvalidRequest,
    Output,
    Request,
)
from coterie.llm.responses.events import CallEnd, Event, Reasoning, Text
from coterie.serving.http.generation.chat import Chat, Decoding
from coterie.serving.http.parameters import Json
from coterie.serving.inputs.prompt_size import check_size

if TYPE_CHECKING:
    from coterie.serving.models.language_model import LanguageModel

# With a small stride, requests with consecutive seeds would get some of the same choices.
SEED_STRIDE = 0x9E3779B97F4A7C15


def _as_text(output: Output) -> list[Event]:
    return [Text(output.text)] if output.text else []


@dataclass
class Choice:
    """One of the alternative responses to a request."""

    request: Request
    read: Callable[[Output], list[Event]] = _as_text
    outputs: list[Output] = field(default_factory=list)
    events: list[Event] = field(default_factory=list)
    num_reasoning_tokens: int = 0

    @property
    def finish_reason(self) -> FinishReason | None:
        return self.outputs[-1].finish_reason if self.outputs else None

    @property
    def ends_with_calls(self) -> bool:
        """Whether the model has finished, and waits for the results of complete calls."""
        return self.finish_reason == "stop" and CallEnd() in self.events

    def add(self, output: Output) -> list[Event]:
        """Add a token, and return the events that it completes."""
        self.outputs.append(output)
        self.events += (events := self.read(output))
        if any(isinstance(event, Reasoning) for event in events):
            self.num_reasoning_tokens = len(self.outputs)
        return events

    def rest(self) -> Request:
        """Return the engine's request for the tokens that are still missing."""
        if not self.outputs:
            return self.request
        generated = tuple(output.token for output in self.outputs)
        return replace(self.request, generated=generated, prompt_logprobs=None)


def chat_choices(chat: Chat, model: LanguageModel, seed: int) -> list[Choice]:
    """Return the choices of the response to a chat, or raise `InvalidRequest`."""
    chat = _with_usable_tools(chat, model)
    rules = chat.rules
    options = model.template_options(chat.effort, chat.template_options)
    request = _decoded(_render(chat, model, options), chat.decoding, model)
    request = model.constrained(request, rules, model.markup(request, options))
    reader = partial(
        model.reader,
        request,
        tools=rules.tools,
        options=options,
        separates_reasoning=chat.separates_reasoning,
        is_json=rules.schema is not None,
        max_calls=None if rules.allows_several_calls else 1,
    )
    return [Choice(each, reader().add) for each in _seeded(request, chat.decoding, seed)]


def text_choices(
    request: Request, decoding: Decoding, model: LanguageModel, seed: int
) -> list[Choice]:
    """Return the choices that continue a prompt, or raise `InvalidRequest`."""
    return [*map(Choice, _seeded(_decoded(request, decoding, model), decoding, seed))]


def count_tokens(chat: Chat, model: LanguageModel) -> int:
    """Return the length of a chat's prompt, which may exceed the model's context."""
    options = model.template_options(chat.effort, chat.template_options)
    return len(_render(_with_usable_tools(chat, model), model, options).prompt)


def _with_usable_tools(chat: Chat, model: LanguageModel) -> Chat:
    if not chat.rules.tools or model.call_format is not None:
        return chat
    problem = f"The chat template of {model.name} has no format for tool calls"
    if chat.rules.must_call:
        raise InvalidRequest(
            f"{problem}, but `tool_choice` requires a call. Use a model that supports tools, or "
            "ask for typed output with a JSON schema.",
            "tool_choice",
        )
    warn_once(f"{problem}, so the model responds without the tools that clients offer.")
    return replace(chat, rules=replace(chat.rules, tools=()))


def _render(chat: Chat, model: LanguageModel, options: Json) -> Request:
    check_size([chat.messages, chat.rules.tools], model.engine.limits.context_tokens)
    # Agent libraries ask for typed output after the last response of a conversation.
    needs_whole = chat.rules.schema is not None or chat.rules.must_call
    continues = not needs_whole if chat.continues is None else chat.continues
    try:
        request = model.chat_request(chat.messages, chat.rules.tools, None, options, continues)
    except JobError as error:
        raise InvalidRequest(str(error), "messages") from None
    if request.prefill and needs_whole:
        raise InvalidRequest(
            "A response with a schema or a required call cannot continue the assistant's last "
            "message. End the conversation with a user's message.",
            "messages",
        )
    return request


def _decoded(request: Request, decoding: Decoding, model: LanguageModel) -> Request:
    request = replace(
        request,
        sampling=model.sampling(**decoding.sampling),
        max_tokens=decoding.max_tokens or model.max_tokens,
        stop=(*request.stop, *decoding.stop),
        ignore_eos=decoding.ignore_eos,
        logprobs=decoding.logprobs,
        adapter=model.adapter,
    )
    model.engine.limits.check(request)
    return request


def _seeded(request: Request, decoding: Decoding, seed: int) -> list[Request]:
    seeds = ((seed + number * SEED_STRIDE) % (1 << 63) for number in range(decoding.num_choices))
    return [replace(request, sampling=replace(request.sampling, seed=each)) for each in seeds]
