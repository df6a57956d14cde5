"""Converts the messages in fine-tuning data to OpenAI's form."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from coterie.errors import JobError
from coterie.llm.chat_forms import (
    CALL_ROLES,
    KNOWN_FORMS,
    SHAREGPT_ROLES,
    are_messages,
    field_name,
    is_filled,
)


def fields_of(record: object) -> dict[str, Any]:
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


def take(fields: dict[str, Any], names: Sequence[str]) -> tuple[str, Any]:
    """Remove all empty fields among `names` and the first filled one, and return the latter."""
    for name in names:
        value = fields.pop(name, None)
        if is_filled(value):
            return name, value
    return "", ""


def parse_messages(conversation: object) -> list[dict[str, Any]]:
    """Convert ShareGPT's `from` and `value`, and its names of roles."""
    if not isinstance(conversation, list) or not all(isinstance(m, Mapping) for m in conversation):
        raise JobError(
            f"The messages are {conversation!r:.60}. Write them as a list of objects with `role` "
            "and `content`."
        )
    messages: list[dict[str, Any]] = []
    for message in map(fields_of, conversation):
        role = take(message, ["role", "from"])[1]
        role = role.strip().lower() if isinstance(role, str) else role
        if message.get("content") is None:
            message["content"] = message.pop("value", None)
        if message.get("weight") not in (None, 0, 1):
            raise JobError(f"A message has the weight {message['weight']!r:.20}. Use 0 or 1.")
        if role in CALL_ROLES:
            if not (calls := from_json(message["content"], f"A message with the role `{role}`")):
                raise JobError(f"A message with the role `{role}` is empty. Add the tool call.")
            listed = calls if isinstance(calls, list) else [calls]
            message.update(content="", tool_calls=[*map(_as_call, listed)])
            role = "assistant"
        messages.append({**message, "role": SHAREGPT_ROLES.get(str(role), role)})
    return messages


def _as_call(call: object) -> object:
    if not isinstance(call, dict) or "function" in call:
        return call
    function = {name: value for name, value in call.items() if name != "id"}
    if "arguments" not in function and "parameters" in function:  # as Llama writes a call
        function["arguments"] = function.pop("parameters")
    return as_tool(function) | ({"id": call["id"]} if "id" in call else {})


def as_tool(function: Mapping[str, Any]) -> dict[str, Any]:
    """Wrap a bare function as OpenAI's tools and tool calls do."""
    return {"type": "function", "function": function}


def messages_in_cell(value: object) -> Any:
    """Parse a list of messages that is stored as JSON, and return any other value unchanged."""
    if isinstance(value, str) and value.startswith("["):
        with suppress(ValueError, RecursionError):
            if are_messages(parsed := json.loads(value)):
                return parsed
    return value


def from_json(value: object, name: str) -> Any:
    """Parse a list that is stored as JSON in a cell."""
    try:
        return json.loads(value) if isinstance(value, str) else value
    except (ValueError, RecursionError):
        raise JobError(f"{name} is not valid JSON: {value!r:.60}. Correct it.") from None
