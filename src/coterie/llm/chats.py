"""Reads conversations and texts for fine-tuning from JSON, CSV, Parquet and text files.

Every record becomes a `Chat`, is reported in a note, or causes an error that names its line.
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from coterie.data.sample_files import reading
from coterie.errors import JobError
from coterie.llm.chat_forms import (
    CONTEXTS,
    CONVERSATIONS,
    FORMS,
    KNOWN_FORMS,
    PROMPTS,
    RESPONSES,
    SHAREGPT_ROLES,
    SYSTEM_PROMPTS,
    are_messages,
    field_name,
)
from coterie.llm.chat_records import Records, read_records
from coterie.llm.chat_template import Message, Tools, check_messages, check_text
from coterie.runs.log.event_text import join_some


@dataclass(frozen=True)
class Chat:
    """A conversation, or a plain text if it has no messages."""

    place: str
    messages: Sequence[Message] = ()
    tools: Tools = None
    text: str = ""

    @property
    def responses(self) -> list[int]:
        """The positions of the messages to train on. OpenAI's `weight: 0` excludes a message."""
        return [
            position
            for position, message in enumerate(self.messages)
            if position > 0  # A greeting that opens the conversation has no prompt.
            and message["role"] == "assistant"
            and message.get("weight") != 0
            and (message["content"].strip() or "tool_calls" in message)
        ]


def read_chats(path: Path) -> tuple[list[Chat], list[str]]:
    """Return the conversations and texts in a file, and warnings about it.

    Raises:
        JobError: If the file cannot be read, has a bad record, or has nothing to train on.
    """
    with reading(path):
        records, notes = read_records(path)
        chats, unread = _parse_records(records)
        usable = [chat for chat in chats if chat.responses or chat.text.strip()]
        empty = [chat.place for chat in chats if not (chat.responses or chat.text.strip())]
        if not usable:
            raise JobError(
                "No record has a response or a text to train on. Add the assistant's responses."
            )
    notes += note_places("Skipped because there is no response or text to train on", empty)
    if unread:
        notes.append(f"These fields are not used for training: {join_some(unread, ', '):.200}.")
    return usable, notes


def note_places(text: str, places: Sequence[str]) -> list[str]:
    """Return a warning that lists some of the places, or none if there are no places."""
    return [f"{text}: {join_some([*dict.fromkeys(places)], ', ')}."] if places else []


def _parse_records(records: Records) -> tuple[list[Chat], list[str]]:
    """Return the chats and the names of unread fields, or report all bad records at once."""
    chats: list[Chat] = []
    unread: dict[str, None] = {}
    problems: dict[str, JobError] = {}
    for place, record in records:
        try:
            for fields in _instances(_fields(record)):
                chats.append(_take_chat(place, fields))
                unread.update(dict.fromkeys(fields))
        except JobError as error:
            problems[place] = error
    if problems:
        first, *others = problems
        more = note_places("There are more bad records", others)
        raise JobError(" ".join([f"{first.capitalize()}: {problems[first]}", *more]))
    return chats, [*unread]


def _fields(record: object) -> dict[str, Any]:
    """Return the fields of a record by their lower-case names."""
    if isinstance(record, list):
        return {"messages": record}
    if isinstance(record, str):
        return {"text": record}
    if not isinstance(record, Mapping):
        raise JobError(f"The record is {record!r:.60}. Write it as an object with {KNOWN_FORMS}.")
    fields = {field_name(name): value for name, value in record.items()}
    if len(fields) < len(record):
        raise JobError("Two fields have names that differ only in case or spacing. Rename one.")
    return fields


def _instances(fields: dict[str, Any]) -> list[dict[str, Any]]:
    """Expand Self-Instruct's form, in which an instruction has several inputs and outputs."""
    if "instruction" not in fields or not isinstance(fields.get("instances"), list):
        return [fields]
    instances = fields.pop("instances")
    return [{**fields, **_fields(each)} for each in instances] or [fields]


def _take(fields: dict[str, Any], names: Sequence[str]) -> tuple[str, Any]:
    """Remove all empty fields among `names` and the first filled one, and return the latter."""
    for name in names:
        value = fields.pop(name, None)
        is_nan = isinstance(value, float) and math.isnan(value)  # an empty cell in pandas
        if value not in (None, "", []) and not is_nan:
            return name, value
    return "", ""


def _take_text(fields: dict[str, Any], names: Sequence[str]) -> str:
    return _as_text(*_take(fields, names))


def _as_text(name: str, value: object) -> str:
    return str(value) if type(value) in (int, float) else check_text(value, f"The field `{name}`")


def _take_chat(place: str, fields: dict[str, Any]) -> Chat:
    """Build a chat, and remove the fields that it uses."""
    names = set(fields)
    if not any(names.issuperset(form) for form in FORMS):
        raise JobError(
            f"The record has the fields {', '.join(fields) or 'of no known form':.200}, but needs "
            f"{KNOWN_FORMS}. Add or rename them."
        )
    if conversation := _take(fields, CONVERSATIONS)[1]:
        messages = _messages(_from_json(conversation, "The conversation"))
    elif names.intersection(PROMPTS) and names.intersection(RESPONSES):
        messages = _take_exchange(fields)
    else:
        messages = []
    if not messages:
        return Chat(place, text=_take_text(fields, ["text"]))
    if (system := _take_text(fields, SYSTEM_PROMPTS)) and messages[0].get("content") != system:
        messages.insert(0, {"role": "system", "content": system})
    tools = _from_json(_take(fields, ["tools"])[1] or [], "The field `tools`")
    if not isinstance(tools, list) or not all(isinstance(tool, Mapping) for tool in tools):
        raise JobError("The field `tools` is not a list of objects. Correct it.")
    return Chat(place, check_messages(messages), tools or None)


def _take_exchange(fields: dict[str, Any]) -> list[Any]:
    """Return the messages of a prompt and its response. Each is a text or a list of messages."""
    (prompt_name, prompt), (response_name, response) = (
        _take(fields, names) for names in (PROMPTS, RESPONSES)
    )
    if not prompt_name and not response_name:
        return []
    if not prompt_name:
        raise JobError("The record has a response, but its prompt is empty. Add the prompt.")
    if isinstance(prompt := _messages_in_cell(prompt), list):
        response = _messages_in_cell(response)
        earlier = [{**each, "weight": 0} for each in check_messages(_messages(prompt))]
    else:
        parts = (_as_text(prompt_name, prompt), _take_text(fields, CONTEXTS))
        content = "\n\n".join(part for part in parts if part.strip())
        earlier = [*_history(_take(fields, ["history"])[1]), {"role": "user", "content": content}]
    if isinstance(response, list):
        return [*earlier, *_messages(response)]
    return [*earlier, {"role": "assistant", "content": _as_text(response_name, response)}]


def _messages_in_cell(value: object) -> Any:
    """Parse a list of messages that is stored as JSON, and return any other value unchanged."""
    if isinstance(value, str) and value.startswith("["):
        with suppress(ValueError, RecursionError):
            if are_messages(parsed := json.loads(value)):
                return parsed
    return value


def _history(history: object) -> list[dict[str, Any]]:
    """Return the earlier turns of an Alpaca record."""
    pairs = _from_json(history or [], "The field `history`")
    if not isinstance(pairs, list) or any(not isinstance(p, list) or len(p) != 2 for p in pairs):
        raise JobError("The field `history` is not a list of [prompt, response] pairs. Correct it.")
    return [
        {"role": role, "content": content}
        for pair in pairs
        for role, content in zip(("user", "assistant"), pair, strict=True)
    ]


def _messages(conversation: object) -> list[dict[str, Any]]:
    """Convert ShareGPT's `from` and `value`, and its names of roles."""
    if not isinstance(conversation, list) or not all(isinstance(m, Mapping) for m in conversation):
        raise JobError(
            f"The messages are {conversation!r:.60}. Write them as a list of objects with `role` "
            "and `content`."
        )
    messages = []
    for message in map(_fields, conversation):
        role = _take(message, ["role", "from"])[1]
        role = role.strip().lower() if isinstance(role, str) else role
        if message.get("content") is None:
            message["content"] = message.pop("value", None)
        if message.get("weight") not in (None, 0, 1):
            raise JobError(f"A message has the weight {message['weight']!r:.20}. Use 0 or 1.")
        messages.append({**message, "role": SHAREGPT_ROLES.get(str(role), role)})
    return messages


def _from_json(value: object, name: str) -> Any:
    """Parse a list that is stored as JSON in a cell."""
    try:
        return json.loads(value) if isinstance(value, str) else value
    except (ValueError, RecursionError):
        raise JobError(f"{name} is not valid JSON: {value!r:.60}. Correct it.") from None
