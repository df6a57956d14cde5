"""Builds a response turn by turn, from the model's tokens and the results of its tools.

Generated tokens are never decoded and encoded again, because that could change them.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from coterie.config.post_training import OnlineSpec
from coterie.errors import JobError
from coterie.llm.chat.chat_template import NO_TOOLS, QUESTION, ChatTemplate
from coterie.llm.chat.escaped_text import encode
from coterie.llm.chat.markers import Markers
from coterie.llm.generation.request import Output, Request
from coterie.llm.generation.text import TextStream
from coterie.llm.post_training.prompts import Prompt
from coterie.llm.responses.chat_format import ChatFormat
from coterie.llm.responses.events import Parsed, ToolCall
from coterie.llm.responses.parser import ResponseParser
from coterie.llm.responses.reader import ResponseReader
from coterie.llm.training_data.chat_endings import Endings
from coterie.llm.training_data.chat_examples import IGNORED, Example

_RESULT = "CoterieResult"


@dataclass
class Episode:
    """One response to a prompt. Without a seed, it is chosen greedily."""

    prompt: Prompt
    seed: int | None
    tokens: list[int] = field(default_factory=list)  # after the prompt
    is_own: list[bool] = field(default_factory=list)  # False for the tokens of tools
    logprobs: list[float] = field(default_factory=list)  # of its own tokens
    messages: list[dict[str, Any]] = field(default_factory=list)
    answer: str = ""  # the text of the last turn, without reasoning
    calls: Sequence[ToolCall] = ()  # that await their results
    is_finished: bool = False
    is_cut_off: bool = False
    version: int | None = None  # the steps of the adapter that has generated its first turn

    @property
    def all_tokens(self) -> list[int]:
        """The prompt and the response so far."""
        return [*self.prompt.tokens, *self.tokens]

    @property
    def completion(self) -> Any:
        """The response as a text or as messages, like its prompt."""
        is_text = isinstance(self.prompt.written, str)
        return self.messages[-1]["content"] if is_text else self.messages

    def example(self) -> Example:
        """Return the tokens, of which only the model's own are labels."""
        ids = np.array(self.all_tokens, np.int64)
        is_label = [False] * len(self.prompt.tokens) + self.is_own
        return Example(input_ids=ids, labels=np.where(is_label, ids, IGNORED))


class Dialogue:
    """Reads a model's turns, and writes the results of tools as its chat template does.

    Raises:
        JobError: If there are tools, but the template has no place for their calls or results.
    """

    def __init__(
        self,
        tokenizer: Any,
        end_tokens: Collection[int],
        settings: OnlineSpec,
        max_length: int,
        tools: Sequence[Mapping[str, Any]] = (),
    ) -> None:
        self._tokenizer = tokenizer
        self.end_tokens = end_tokens
        self._tools = tools
        self._settings = settings
        self._max_length = max_length
        self._format = ChatFormat(tokenizer, end_tokens)
        self._template = ChatTemplate(tokenizer)
        self._allows_several_calls = False
        if tools:
            if self._format.calls is None:
                raise JobError(NO_TOOLS)
            call = ToolCall(tools[0]["function"]["name"], "{}")
            self._result_tokens([call], ["Done."])
            with suppress(JobError):  # Llama's templates refuse a second call in a turn.
                self._allows_several_calls = bool(self._result_tokens([call] * 2, ["Done."] * 2))

    def room(self, episode: Episode) -> int:
        """Return the number of tokens that the model may still generate."""
        num_own = len(episode.logprobs)
        num_all = len(episode.prompt.tokens) + len(episode.tokens)
        return min(self._settings.max_new_tokens - num_own, self._max_length - num_all)

    def add_turn(self, episode: Episode, tokens: Sequence[int], logprobs: Sequence[float]) -> None:
        """Add what the model has generated. The episode is then finished, or has `calls`."""
        parsed = self._parse(Request(tuple(episode.all_tokens)), tokens)
        episode.tokens += tokens
        episode.is_own += [True] * len(tokens)
        episode.logprobs += logprobs
        text = self._tokenizer.decode(tokens, skip_special_tokens=True)
        has_calls = self._tools and parsed.calls
        message = _call_message(parsed.calls, parsed.text) if has_calls else {"content": text}
        episode.messages.append({"role": "assistant", **message})
        episode.answer, episode.is_cut_off = parsed.text, tokens[-1] not in self.end_tokens
        num_turns = sum(each["role"] == "assistant" for each in episode.messages)
        max_turns = self._settings.max_turns
        has_place = len(parsed.calls) == 1 or self._allows_several_calls
        if has_calls and has_place and not episode.is_cut_off and num_turns < max_turns:
            episode.calls = parsed.calls
        else:
            episode.is_finished, episode.is_cut_off = True, episode.is_cut_off or bool(has_calls)

    def add_results(self, episode: Episode, results: Sequence[str]) -> None:
        """Add the results of the episode's calls, unless they leave no room for another turn."""
        calls, episode.calls = episode.calls, ()
        tokens = self._result_tokens(calls, results)
        if not self.room(episode) or len(episode.all_tokens) + len(tokens) >= self._max_length:
            episode.is_finished = episode.is_cut_off = True
            return
        episode.tokens += tokens
        episode.is_own += [False] * len(tokens)
        episode.messages += _result_messages(calls, results)

    def _parse(self, request: Request, tokens: Sequence[int]) -> Parsed:
        stream = TextStream(self._tokenizer, request)
        has_ended = tokens[-1] in self.end_tokens
        outputs = [Output(each, stream.add(each)) for each in tokens[: len(tokens) - has_ended]]
        outputs.append(Output(tokens[-1] if has_ended else -1, stream.finish(), "stop"))
        if not self._tokenizer.chat_template:
            return ResponseReader().read(outputs)
        # A call in an unclosed thought must not earn a reward.
        parser = ResponseParser(self._format.markup(request), self._tools, recovers_calls=False)
        return ResponseReader(parser, self._format.special_tokens, self.end_tokens).read(outputs)

    def _result_tokens(self, calls: Sequence[ToolCall], results: Sequence[str]) -> list[int]:
        """Return the tokens between the end of a turn with calls and the start of the next one."""
        calls = [ToolCall(each.name, "{}") for each in calls]  # The model may write any arguments.
        marked = self._render(calls, [_RESULT] * len(calls))
        text = self._render(calls, results)
        before = marked.partition(_RESULT)[0]
        stop = Endings(self._template, self.end_tokens).last_stop(before)
        if stop < before.find(QUESTION["content"]) or not text.startswith(before[: stop + 1]):
            raise JobError(
                "The model's chat template has no stop token between a tool call and its result. "
                "Use another model, or remove the tools."
            )
        return encode(self._tokenizer, text[stop:])[1:]  # The model has generated the stop token.

    def _render(self, calls: Sequence[ToolCall], results: Sequence[str]) -> str:
        call = {"role": "assistant", **_call_message(calls, "")}
        messages = [QUESTION, call, *_result_messages(calls, results)]
        conversation = self._format.conversation(messages, self._tools)
        return self._template.prompt(*Markers.of(self._tokenizer).escaped(*conversation))


def _call_id(number: int) -> str:
    return f"call{number:05}"  # Mistral's templates need nine letters or digits.


def _call_message(calls: Sequence[ToolCall], text: str) -> dict[str, Any]:
    functions = ({"name": name, "arguments": json.loads(arguments)} for name, arguments in calls)
    listed = [
        {"id": _call_id(number), "type": "function", "function": function}
        for number, function in enumerate(functions)
    ]
    return {"content": text, "tool_calls": listed}


def _result_messages(calls: Sequence[ToolCall], results: Sequence[str]) -> list[dict[str, Any]]:
    return [
        {"role": "tool", "name": call.name, "tool_call_id": _call_id(number), "content": result}
        for number, (call, result) in enumerate(zip(calls, results, strict=True))
    ]
