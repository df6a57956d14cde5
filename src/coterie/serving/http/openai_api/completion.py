"""Writes generated tokens as an OpenAI response, whole or as a stream of chunks.

A response is a pure function of its request, its `Identity` and the engine's outputs. A replica
can therefore rebuild the state of one that has died, and continue its stream at the same byte.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import orjson

from coterie.llm.generation.request import Output, Request
from coterie.llm.tool_calls import CallReader, ToolCall
from coterie.serving.http.events import EVENT_STREAM, event
from coterie.serving.http.openai_api.parameters import ChatParameters, GenerationParameters
from coterie.serving.http.response import Response, json_response

MIN_LOGPROB = -9999.0  # JSON has no infinity, and OpenAI sends this instead.

Json = dict[str, Any]


@dataclass(frozen=True)
class Identity:
    """The values that are drawn once for a response."""

    id: str
    created: int
    seed: int


@dataclass(frozen=True)
class Vocabulary:
    """What is needed to report the log-probabilities of tokens."""

    token_bytes: Callable[[int], bytes]
    end_tokens: Collection[int]

    def describe(self, token: int, logprob: float | None) -> Json:
        data = self.token_bytes(token)
        return {
            "token": data.decode(errors="backslashreplace"),
            "logprob": MIN_LOGPROB if logprob is None else max(logprob, MIN_LOGPROB),
            "bytes": [*data],
        }


@dataclass
class Choice:
    """One of the alternative responses to a request."""

    request: Request
    call_reader: CallReader | None = None
    dropped_prefix: str = ""  # the template's text that the model generates before its response
    outputs: list[Output] = field(default_factory=list)
    texts: list[str] = field(default_factory=list)
    calls: list[ToolCall] = field(default_factory=list)
    logprobs: list[Json] = field(default_factory=list)
    num_characters: int = 0  # of the tokens in `logprobs`

    @property
    def finish_reason(self) -> str | None:
        reason = self.outputs[-1].finish_reason if self.outputs else None
        return "tool_calls" if self.calls and reason == "stop" else reason

    def add(self, output: Output) -> str:
        """Add a token, and return the new text for the client."""
        self.outputs.append(output)
        text = output.text
        if text:
            text, self.dropped_prefix = text.removeprefix(self.dropped_prefix), ""
        if self.call_reader is not None:
            text = self.call_reader.feed(text)
            if output.finish_reason:
                rest, self.calls = self.call_reader.finish()
                text += rest
        self.texts.append(text)
        return text


@dataclass(frozen=True)
class Completion:
    """The response to a request for a chat completion or a text completion."""

    parameters: GenerationParameters
    model_name: str
    identity: Identity
    choices: Sequence[Choice]
    vocabulary: Vocabulary

    @property
    def is_chat(self) -> bool:
        return isinstance(self.parameters, ChatParameters)

    def unfinished(self) -> dict[int, Request]:
        """Return the engine's request for the rest of each unfinished choice, by index."""
        return {
            index: replace(choice.request, generated=tuple(out.token for out in choice.outputs))
            for index, choice in enumerate(self.choices)
            if choice.finish_reason is None
        }

    def begin(self) -> bytes:
        """Return the first events of a stream."""
        first = {"delta": {"role": "assistant", "content": ""}} if self.is_chat else {"text": ""}
        return b"".join(self._chunk(index, first) for index in range(len(self.choices)))

    def add(self, index: int, output: Output) -> bytes:
        """Add a token to a choice, and return the events that it adds to a stream."""
        choice = self.choices[index]
        text, logprobs = choice.add(output), self._add_logprobs(choice, output)
        return b"".join(self._chunk(index, each) for each in self._changes(index, text, logprobs))

    def end(self) -> Response:
        """Return the last events of a stream, or the whole response if it is not streamed."""
        if not self.parameters.stream:
            choices = [self._whole(index) for index in range(len(self.choices))]
            return json_response({**self._head(), "choices": choices, "usage": self._usage()})
        end = event(b"[DONE]")
        if self.parameters.stream_options.include_usage:
            end = event(orjson.dumps({**self._head(), "choices": [], "usage": self._usage()})) + end
        return Response(end, EVENT_STREAM)

    def _changes(self, index: int, text: str, logprobs: Sequence[Json]) -> Iterator[Json]:
        choice = self.choices[index]
        if text or logprobs:
            change = {"delta": {"content": text}} if self.is_chat else {"text": text}
            yield {**change, "logprobs": self._write_logprobs(choice, logprobs)}
        if choice.calls:
            calls = [{"index": n, **call} for n, call in enumerate(self._calls(index))]
            yield {"delta": {"tool_calls": calls}}
        if choice.finish_reason:
            nothing: Json = {"delta": {}} if self.is_chat else {"text": ""}
            yield {**nothing, "finish_reason": choice.finish_reason}

    def _chunk(self, index: int, change: Json) -> bytes:
        if not self.parameters.stream:
            return b""
        choice = {"index": index, "logprobs": None, "finish_reason": None, **change}
        return event(orjson.dumps({**self._head(), "choices": [choice]}))

    def _head(self) -> Json:
        chat_object = "chat.completion.chunk" if self.parameters.stream else "chat.completion"
        return {
            "id": f"{'chatcmpl' if self.is_chat else 'cmpl'}-{self.identity.id}",
            "object": chat_object if self.is_chat else "text_completion",
            "created": self.identity.created,
            "model": self.model_name,
        }

    def _whole(self, index: int) -> Json:
        choice = self.choices[index]
        text = "".join(choice.texts)
        message: Json = {"role": "assistant", "content": text}
        if choice.calls:
            message |= {"content": text or None, "tool_calls": self._calls(index)}
        return {
            "index": index,
            **({"message": message} if self.is_chat else {"text": text}),
            "logprobs": self._write_logprobs(choice, choice.logprobs),
            "finish_reason": choice.finish_reason,
        }

    def _calls(self, index: int) -> list[Json]:
        def call_id(number: int) -> str:
            # Clients send the id back, and Mistral's templates accept only nine letters or digits.
            return hashlib.sha256(f"{self.identity.id} {index} {number}".encode()).hexdigest()[:9]

        return [
            {"id": call_id(number), "type": "function", "function": call._asdict()}
            for number, call in enumerate(self.choices[index].calls)
        ]

    def _add_logprobs(self, choice: Choice, output: Output) -> list[Json]:
        is_end = output.finish_reason == "stop" and output.token in self.vocabulary.end_tokens
        if choice.request.logprobs is None or is_end:
            return []
        entry = self.vocabulary.describe(output.token, output.logprob)
        entry["top_logprobs"] = [self.vocabulary.describe(*each) for each in output.top_logprobs]
        if not self.is_chat:
            entry["text_offset"] = choice.num_characters
            # UTF-8 has one byte per character that is not a continuation byte.
            choice.num_characters += sum(byte & 0xC0 != 0x80 for byte in entry["bytes"])
        choice.logprobs.append(entry)
        return [entry]

    def _write_logprobs(self, choice: Choice, entries: Sequence[Json]) -> Json | None:
        if choice.request.logprobs is None:
            return None
        if self.is_chat:
            return {"content": entries, "refusal": None}
        return {
            "tokens": [entry["token"] for entry in entries],
            "token_logprobs": [entry["logprob"] for entry in entries],
            "top_logprobs": [
                {each["token"]: each["logprob"] for each in (*entry["top_logprobs"], entry)}
                for entry in entries
            ],
            "text_offset": [entry["text_offset"] for entry in entries],
        }

    def _usage(self) -> Json:
        """Count the tokens. Cached ones are not reported, since they reveal others' prompts."""
        firsts = self.choices[:: self.parameters.n]  # The choices of one prompt count it once.
        num_prompt = sum(len(choice.request.prompt) for choice in firsts)
        num_generated = sum(len(choice.outputs) for choice in self.choices)
        return {
            "prompt_tokens": num_prompt,
            "completion_tokens": num_generated,
            "total_tokens": num_prompt + num_generated,
        }
