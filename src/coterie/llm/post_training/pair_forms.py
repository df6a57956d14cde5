"""Converts the published forms of a preference pair into two conversations."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from coterie.config.chat_options import ChatOptions
from coterie.errors import JobError
from coterie.llm.chat_forms import CONVERSATIONS, PROMPTS, field_name, is_filled
from coterie.llm.chat_messages import fields_of, messages_in_cell
from coterie.llm.chat_rendering import num_shared
from coterie.llm.chats import Chat, parse_chat

PAIR_NAMES = (
    ("chosen", "rejected"),
    *((f"chosen_{x}", f"rejected_{x}") for x in ("response", "messages", "completion", "answer")),
    ("chosen_output", "rejected_output"),
    ("preferred_output", "non_preferred_output"),  # OpenAI
)
ONLY_REJECTED = "rejected_response"  # ms-swift, whose conversation ends with the chosen response
_TRANSCRIPT_TURN = re.compile(r"(?:^|\n\n)(Human|Assistant): ?")  # Anthropic's HH-RLHF


def pair_headers(options: ChatOptions) -> list[tuple[str, ...]]:
    """Return the sets of columns by which the header of a table is found."""
    own = [field_name(options.columns.get(role, role)) for role in ("chosen", "rejected")]
    return [tuple(own), *PAIR_NAMES]


def parse_pair(place: str, record: object, options: ChatOptions) -> tuple[Chat, Chat, list[str]]:
    """Return the chosen and the rejected conversation, and the names of the unused fields.

    The messages that both conversations start with have a weight of 0.
    """
    fields = fields_of(record)
    if isinstance(wrapped := fields.get("input"), dict) and "messages" in wrapped:  # OpenAI
        fields = {**fields, "input": None, **fields_of(wrapped)}
    names = next((each for each in pair_headers(options) if fields.keys() >= {*each}), None)
    if names is None and ONLY_REJECTED in fields:
        rejected = fields.pop(ONLY_REJECTED)
        chosen, unused = parse_chat(place, fields, options)
        if not chosen.responses:
            raise JobError("The record has no chosen response. Add it, or remove the record.")
        fields = {"messages": chosen.messages[:-1], "tools": chosen.tools}
        return *_paired(
            chosen, _side(place, fields, rejected, replace(options, columns={}))[0]
        ), unused
    if names is None:
        raise JobError(
            f"The record has the fields {', '.join(fields):.200}, but a pair needs `chosen` and "
            "`rejected`. Add them, or name your own, as in --columns chosen=NAME,rejected=NAME."
        )
    values = [fields.pop(name) for name in names]
    if empty := [name for name, value in zip(names, values, strict=True) if not is_filled(value)]:
        raise JobError(f"The field `{empty[0]}` is empty. Add the response, or remove the record.")
    (chosen, unused), (rejected, _) = (_side(place, fields, each, options) for each in values)
    return *_paired(chosen, rejected), unused


def _side(
    place: str, fields: Mapping[str, Any], value: Any, options: ChatOptions
) -> tuple[Chat, list[str]]:
    """Read a record as if it had only one of its responses."""
    columns = {r: n for r, n in options.columns.items() if r not in ("chosen", "rejected")}
    value = messages_in_cell(value, options.data_version)
    named = [field_name(columns[role]) for role in ("prompt", "messages") if role in columns]
    has_prompt = any(is_filled(fields.get(name)) for name in named or PROMPTS)
    has_history = any(is_filled(fields.get(name)) for name in CONVERSATIONS)
    if isinstance(value, str) and not (has_prompt or has_history):
        value = _transcript(value)
    is_whole = not has_prompt and isinstance(value, list) and _starts_conversation(value)
    columns["messages" if is_whole else "response"] = "own response"
    return parse_chat(place, {**fields, "own_response": value}, replace(options, columns=columns))


def _starts_conversation(messages: Sequence[Any]) -> bool:
    first = fields_of(messages[0])
    return str(first.get("role", first.get("from"))).lower() in ("system", "user", "human")


def _transcript(text: str) -> list[dict[str, str]]:
    before, *parts = _TRANSCRIPT_TURN.split(text)
    if before.strip() or not parts:
        raise JobError(
            "The pair has no prompt. Add the field `prompt`, or name your own with --columns "
            "prompt=NAME."
        )
    roles = ("user" if speaker == "Human" else "assistant" for speaker in parts[::2])
    return [{"role": role, "content": each} for role, each in zip(roles, parts[1::2], strict=True)]


def _paired(chosen: Chat, rejected: Chat) -> tuple[Chat, Chat]:
    first, second = (
        [
            {name: value for name, value in each.items() if name != "weight"}
            for each in chat.messages
        ]
        for chat in (chosen, rejected)
    )
    num_common = num_shared(first, second)
    different = [each[num_common]["role"] for each in (first, second) if len(each) > num_common]
    if any(role != "assistant" for role in different):
        raise JobError(
            "The chosen and the rejected conversation have different prompts. Correct them, so "
            "that they first differ in a response."
        )
    common = [{**each, "weight": 0} for each in first[:num_common]]
    return (
        replace(chosen, messages=[*common, *chosen.messages[num_common:]]),
        replace(rejected, messages=[*common, *rejected.messages[num_common:]]),
    )
