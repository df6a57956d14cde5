"""Converts the published forms of a preference pair into two conversations."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from coterie.config.chat_options import DATA_VERSION, ChatOptions
from coterie.errors import JobError
from coterie.llm.chat.chat_template import check_text
from coterie.llm.training_data.chat_forms import (
    CONVERSATIONS,
    PAIR_NAMES,
    PROMPTS,
    are_messages,
    field_name,
    is_filled,
    parse_cell,
)
from coterie.llm.training_data.chat_marks import Marks
from coterie.llm.training_data.chat_messages import fields_of, messages_in_cell
from coterie.llm.training_data.chat_rendering import num_shared
from coterie.llm.training_data.chats import Chat, parse_chat

# In the form of ms-swift, the conversation ends with the chosen response.
ONLY_REJECTED = ("rejected_response", "rejected_messages")
_TRANSCRIPT_TURN = re.compile(r"(?:^|\n\n)(Human|Assistant): ?")  # Anthropic's HH-RLHF
_OPEN_TRANSCRIPT = re.compile(r"(\n\n)?Human: .*\n\nAssistant: ?", re.DOTALL)
_NO_PROMPT = (
    "The pair has no prompt. Add the field `prompt`, or name your own with --columns prompt=NAME."
)


def pair_headers(options: ChatOptions) -> list[tuple[str, ...]]:
    """Return the sets of columns by which the header of a table is found."""
    own = [field_name(options.columns.get(role, role)) for role in ("chosen", "rejected")]
    return [tuple(own), *PAIR_NAMES, *((name,) for name in ONLY_REJECTED)]


def split_rejected(record: object, options: ChatOptions) -> list[object]:
    """Return one record for each of several rejected responses, or else the record itself."""
    if options.data_version < 4 or not isinstance(record, dict):
        return [record]
    keys = {field_name(key): key for key in record}
    names = next((each for each in pair_headers(options) if keys.keys() >= {*each}), ())
    if names[:-1] and len(_alternatives(record[keys[names[0]]])) > 1:
        raise JobError(
            "The record has several chosen responses. Write one record for each, or join them if "
            "they are parts of one response."
        )
    responses = _alternatives(record[keys[names[-1]]]) if names else []
    return [{**record, keys[names[-1]]: each} for each in responses] or [record]


def _alternatives(value: object) -> list[Any]:
    """Return the items of a list of responses. A cell's list may itself be the text of one."""
    items = value if isinstance(value, list) else messages_in_cell(value, DATA_VERSION)
    if not isinstance(items, list):
        return []
    if are_messages(items):  # A response that calls a tool continues in the next message.
        is_answer = (
            _role(each) in ("assistant", "gpt") and not is_filled(each.get("tool_calls"))
            for each in items
        )
        return items if all(is_answer) else []
    is_response = (isinstance(e, str) or (isinstance(e, list) and are_messages(e)) for e in items)
    return items if all(is_response) else []


def parse_pair(place: str, record: object, options: ChatOptions) -> tuple[Chat, Chat, list[str]]:
    """Return the chosen and the rejected conversation, and the names of the unused fields.

    The messages that both conversations start with have a weight of 0. Both are empty if one of
    the responses is, and plain texts if the record has only two texts that begin alike.
    """
    is_ignored = Marks(options).is_ignored
    fields = {name: value for name, value in fields_of(record).items() if not is_ignored(name)}
    wrapped = parse_cell(fields.get("input"))  # OpenAI
    if isinstance(wrapped, dict) and "messages" in wrapped:
        fields = {**fields, "input": None, **fields_of(wrapped)}
    names = next((each for each in pair_headers(options) if fields.keys() >= {*each}), None)
    if names is None:
        raise JobError(
            f"The record has the fields {', '.join(fields):.200}, but a pair needs `chosen` and "
            "`rejected`. Add them, or name your own, as in --columns chosen=NAME,rejected=NAME."
        )
    values = [fields.pop(name) for name in names]
    if not all(map(is_filled, values)):
        return Chat(place), Chat(place), []
    fields = {name: value for name, value in fields.items() if is_filled(value)}
    if len(values) == 1:
        chosen, unused = parse_chat(place, fields, options)
        if not chosen.messages or chosen.messages[-1]["role"] != "assistant":
            raise JobError("The record has no chosen response. Add it, or remove the record.")
        fields = {"messages": chosen.messages[:-1], "tools": chosen.tools}
        rejected, _ = _side(place, fields, values[0], replace(options, columns={}))
    elif not fields and _are_continuations(*values):
        chosen, rejected = (Chat(place, text=check_text(each, "The text")) for each in values)
        return chosen, rejected, []
    else:
        (chosen, unused), (rejected, _) = (_side(place, fields, each, options) for each in values)
    return *_paired(chosen, rejected), unused


def _are_continuations(chosen: Any, rejected: Any) -> bool:
    """Return whether two texts start with the same word, like TRL's pairs without a prompt."""
    if not all(isinstance(parse_cell(each), str) for each in (chosen, rejected)):
        return False
    first, second = chosen.split()[:1], rejected.split()[:1]
    return first == second and not _TRANSCRIPT_TURN.match(chosen.lstrip())


def _side(
    place: str, fields: Mapping[str, Any], value: Any, options: ChatOptions
) -> tuple[Chat, list[str]]:
    """Read a record as if it had only one of its responses."""
    columns = {**options.columns}
    columns.pop("chosen", None)
    columns.pop("rejected", None)
    is_message = are_messages([parsed := parse_cell(value)])
    value = [parsed] if is_message else messages_in_cell(value, options.data_version)
    named = [field_name(columns[role]) for role in ("prompt", "messages") if role in columns]
    prompt = next((name for name in named or PROMPTS if is_filled(fields.get(name))), None)
    has_history = any(is_filled(fields.get(name)) for name in CONVERSATIONS)
    if isinstance(value, str) and not (prompt or has_history):
        value = _transcript(value)
    elif isinstance(value, str) and prompt and _OPEN_TRANSCRIPT.fullmatch(str(fields[prompt])):
        fields, value = {**fields, prompt: _transcript(fields[prompt])[:-1]}, value.lstrip(" ")
    is_whole = not prompt and isinstance(value, list) and _starts_conversation(value)
    if not (prompt or has_history or is_whole):
        raise JobError(_NO_PROMPT)
    columns["messages" if is_whole else "response"] = "own response"
    return parse_chat(place, {**fields, "own_response": value}, replace(options, columns=columns))


def _starts_conversation(messages: Sequence[Any]) -> bool:
    return _role(messages[0]) in ("system", "user", "human")


def _role(message: object) -> str:
    fields = fields_of(message)
    return str(fields.get("role", fields.get("from"))).lower()


def _transcript(text: str) -> list[dict[str, str]]:
    before, *parts = _TRANSCRIPT_TURN.split(text)
    if before.strip() or not parts:
        raise JobError(_NO_PROMPT)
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
