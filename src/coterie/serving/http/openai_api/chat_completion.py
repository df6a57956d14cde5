"""Writes a response in the form of Chat Completions."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from coterie.llm.responses.events import CallArguments, CallStart, Event, Reasoning, Text, collect
from coterie.serving.http.generation.chat import tool_call
from coterie.serving.http.generation.choices import chat_choices
from coterie.serving.http.generation.writer import Identity
from coterie.serving.http.openai_api.completion import CompletionWriter
from coterie.serving.http.openai_api.parameters import ChatParameters
from coterie.serving.http.parameters import Json

if TYPE_CHECKING:
    from coterie.serving.models.language_model import LanguageModel


class ChatCompletionWriter(CompletionWriter):
    """The response to a request for a chat completion."""

    id_prefix = "chatcmpl"
    whole_object = "chat.completion"
    chunk_object = "chat.completion.chunk"

    def __init__(
        self, parameters: ChatParameters, model: LanguageModel, identity: Identity
    ) -> None:
        choices = chat_choices(parameters.chat(), model, identity.seed)
        super().__init__(parameters, model, identity, choices)
        self._num_calls = [0] * len(choices)

    def opening(self) -> Iterator[Json]:
        for index in range(len(self.choices)):
            yield self.chunk(index, delta={"role": "assistant", "content": ""})

    def changes(self, index: int, events: Sequence[Event]) -> Iterator[Json]:
        choice = self.choices[index]
        entries = self.newest_logprobs(choice)
        if not self.is_streamed:  # They take kilobytes for each token.
            self.logprobs[index] += entries
        deltas = [delta for event in events if (delta := self._delta(index, event))]
        for delta in deltas or [{"content": ""}] * len(entries):
            yield self.chunk(index, delta=delta, logprobs=self._write_logprobs(index, entries))
            entries = []
        if choice.finish_reason:
            yield self.chunk(index, delta={}, finish_reason=self._finish_reason(index))

    def whole_choice(self, index: int) -> Json:
        reasoning, text, calls = collect(self.choices[index].events)
        message: Json = {"role": "assistant", "content": text}
        if reasoning:
            message["reasoning_content"] = reasoning
        if calls:
            written = [tool_call(self.identity.call_id(index, n), *c) for n, c in enumerate(calls)]
            message |= {"content": text or None, "tool_calls": written}
        return {
            "message": message,
            "logprobs": self._write_logprobs(index, self.logprobs[index]),
            "finish_reason": self._finish_reason(index),
        }

    def _delta(self, index: int, event: Event) -> Json | None:
        number = self._num_calls[index]
        match event:
            case Reasoning(text):
                return {"reasoning_content": text}
            case Text(text):
                return {"content": text}
            case CallStart(name):
                call = tool_call(self.identity.call_id(index, number), name, "")
                return {"tool_calls": [{"index": number, **call}]}
            case CallArguments(text):
                return {"tool_calls": [{"index": number, "function": {"arguments": text}}]}
        self._num_calls[index] += 1
        return None

    def _finish_reason(self, index: int) -> str | None:
        choice = self.choices[index]
        return "tool_calls" if choice.ends_with_calls else choice.finish_reason

    def _write_logprobs(self, index: int, entries: Sequence[Json]) -> Json | None:
        if self.choices[index].request.logprobs is None:
            return None
        return {"content": entries, "refusal": None}
