"""Keeps the text of a message from acting as one of the model's markers, such as that of a turn."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any
from weakref import WeakKeyDictionary

from coterie.config.chat_options import SYSTEM_PROMPT
from coterie.llm.chat.chat_template import (
    ANSWER,
    PLAIN_RESPONSE,
    QUESTION,
    REASONED_RESPONSE,
    ChatTemplate,
    Message,
    Tools,
)
from coterie.llm.chat.escaped_text import BREAK
from coterie.llm.chat.image_parts import IMAGES, images_of, joined_parts, with_urls
from coterie.llm.chat.tool_calls import PROBE_CALL, PROBE_TOOL
from coterie.llm.responses.calls_in_text import HAS_CALLS, LISTED_CALLS, assumed_format
from coterie.llm.responses.cursor import pieces

# Clients send thoughts and calls back in a response's text, and system prompts explain their tags.
ROLES_WITH_TAGS = ("assistant", "system")

_found: WeakKeyDictionary[Any, tuple[str, Markers]] = WeakKeyDictionary()  # by tokenizer


@dataclass(frozen=True)
class Markers:
    """Finds the first character of each marker: a special token, or one that the template uses."""

    any_marker: re.Pattern[str]
    without_tags: re.Pattern[str]  # leaves out the tags of thoughts and calls
    without_call_tags: re.Pattern[str]  # also leaves out the tag of `LISTED_CALLS`

    @classmethod
    def of(cls, tokenizer: Any) -> Markers:
        """Return the markers of a tokenizer with its present chat template."""
        source = str(tokenizer.chat_template)
        if tokenizer not in _found or _found[tokenizer][0] != source:
            markers, tags = _find(tokenizer, source)
            others = markers - tags - {*pieces(LISTED_CALLS.opening)}
            _found[tokenizer] = source, cls(*map(_pattern, (markers, markers - tags, others)))
        return _found[tokenizer][1]

    def occur_in(self, value: object) -> bool:
        """Check quickly whether any text in nested lists and objects has a marker."""
        if isinstance(value, str):
            return self.any_marker.search(value) is not None
        if isinstance(value, Mapping):
            return any(map(self.occur_in, value.items()))
        return isinstance(value, list | tuple) and any(map(self.occur_in, value))

    def escaped(self, messages: Sequence[Message], tools: Tools) -> tuple[list[Message], Tools]:
        """Return checked messages and tools in which every marker will be tokenized as text."""
        return [*map(self._message, messages)], self.escaped_values(tools)

    def escaped_values(self, value: Any) -> Any:
        """Return nested lists and objects in which every marker will be tokenized as text."""
        return _escaped(value, self.any_marker)

    def _message(self, message: Message) -> Message:
        pattern = self.without_tags if message["role"] in ROLES_WITH_TAGS else self.any_marker
        if message["role"] == "assistant" and HAS_CALLS in message:
            pattern = self.without_call_tags
        escaped = {
            name: _escaped(value, pattern if name == "content" else self.any_marker)
            for name, value in message.items()
            if name != IMAGES or not images_of([message])
        }
        if not images_of([message]):
            return escaped
        parts = with_urls(message)["content"]
        return escaped | joined_parts(
            _escaped(p["text"], pattern) if "text" in p else p for p in parts
        )


def _escaped(value: Any, pattern: re.Pattern[str]) -> Any:
    if isinstance(value, str):
        return pattern.sub(lambda found: found[0] + BREAK, value)
    if isinstance(value, Mapping):
        return {_escaped(key, pattern): _escaped(each, pattern) for key, each in value.items()}
    return [_escaped(each, pattern) for each in value] if isinstance(value, list | tuple) else value


def _pattern(markers: Collection[str]) -> re.Pattern[str]:
    rests: dict[str, list[str]] = {}
    for marker in sorted(markers):
        rests.setdefault(marker[0], []).append(re.escape(marker[1:]))
    choices = (f"{re.escape(first)}(?={'|'.join(each)})" for first, each in rests.items())
    return re.compile("|".join(choices) or "(?!)")


def _find(tokenizer: Any, source: str) -> tuple[set[str], set[str]]:
    """Return all markers, and those among them that only enclose thoughts and calls."""
    added = [each for each in tokenizer.added_tokens_decoder.values() if each.content[1:].strip()]
    special = {each.content for each in added if each.special}
    special |= {each for each in tokenizer.all_special_tokens if each[1:].strip()}
    # A tag that the system prompt explains would otherwise count as the marker of a turn.
    probe = ChatTemplate(tokenizer, {SYSTEM_PROMPT: ""}).probe
    system = {**QUESTION, "role": "system"}
    call = {**REASONED_RESPONSE, "content": "", "tool_calls": [PROBE_CALL]}
    asked = probe([QUESTION]) + probe([system, QUESTION])
    responses = [probe([QUESTION, REASONED_RESPONSE]), probe([QUESTION, call], [PROBE_TOOL])]
    written = " ".join([source, asked, *responses])
    markers = special | {each.content for each in added if each.content in written}
    tags = (markers - special) | {m for m in special if any(m in text for text in responses)}
    # Stored runs were trained on data in which the tag of `LISTED_CALLS` is spelled out.
    if (calls := assumed_format(ChatTemplate(tokenizer))) and calls != LISTED_CALLS:
        tags |= {m for m in special if m in calls.opening + calls.closing}
    plain = probe([QUESTION, PLAIN_RESPONSE]).partition(QUESTION["content"])[2]
    of_turns = {m for m in markers if m in asked} | _turn_markers(markers, plain, asked)
    endings = {m for m in special if any(text.rstrip().endswith(m) for text in responses)}
    return markers, tags - of_turns - endings


def _turn_markers(markers: Collection[str], plain: str, asked: str) -> set[str]:
    """Return the markers that start and end a response, given the text after its question."""
    before, _, after = plain.partition(ANSWER)
    # Unless the user's turn starts in the same way, the first new marker names the assistant.
    starts = {m for m in markers if m in asked.partition(QUESTION["content"])[0]}
    new = [m for m in markers if m in before and m not in asked]
    header = [] if any(m in before for m in starts) else sorted(new, key=before.index)[:1]
    return {*header, *(m for m in markers if m in after)}
