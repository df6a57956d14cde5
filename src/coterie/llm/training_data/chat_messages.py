"""Converts the messages in fine-tuning data to OpenAI's form."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from itertools import cycle
from typing import Any

from coterie.errors import JobError
from coterie.llm.chat.chat_template import check_text
from coterie.llm.training_data.chat_forms import (
    CALL_ROLES,
    CONVERSATIONS,
    FORMS,
    KNOWN_FORMS,
    MESSAGE_TEXTS,
    OTHER_PROMPTS,
    OTHER_RESPONSES,
    PROMPTS,
    RESPONSES,
    SPEAKERS,
    TURN_LISTS,
    are_messages,
    field_name,
    is_filled,
    parse_cell,
    standard_role,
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


def give_usual_names(fields: dict[str, Any], needs_response: bool = True) -> None:
    """Rename the conversation, or the prompt and response, of a record that has other names."""
    if any(fields.keys() >= {*form} for form in FORMS if form != ("text",)):
        return
    values = {name: parse_cell(value) for name, value in fields.items()}
    lists = [name for name, value in values.items() if _is_conversation(name, value)]
    prompt = next((name for name in (*PROMPTS, *OTHER_PROMPTS) if name in fields), "")
    response = next((name for name in (*RESPONSES, *OTHER_RESPONSES) if name in fields), "")
    if prompt and (response or not (needs_response or "text" in fields)):
        if prompt not in PROMPTS:
            fields["prompt"] = fields.pop(prompt)
        if response and response not in RESPONSES:
            fields["response"] = fields.pop(response)
    elif len(lists) == 1:
        fields[CONVERSATIONS[0]] = fields.pop(lists[0])


def _is_conversation(name: str, value: object) -> bool:
    if not isinstance(value, list) or not value:
        return False
    if all(isinstance(each, str) for each in value):
        return name in TURN_LISTS and len(value) > 1
    return all(
        isinstance(each, dict) and (not each.keys().isdisjoint(SPEAKERS) or _exchange(each))
        for each in value
    )


def _exchange(item: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the messages of an item that holds a prompt with its response, as in XTuner's form."""
    fields = fields_of(item)
    if not fields.keys().isdisjoint(SPEAKERS):
        return []
    system = take(fields, ["system"])[1]
    has_prompt, prompt = take(fields, (*PROMPTS, *OTHER_PROMPTS))
    if not has_prompt or fields.keys().isdisjoint(names := (*RESPONSES, *OTHER_RESPONSES)):
        return []
    response = take(fields, names)[1]
    return [
        *([{"role": "system", "content": system}] if system else []),
        {"role": "user", "content": prompt},
        {**fields, "role": "assistant", "content": response},
    ]


def parse_turns(conversation: object) -> list[dict[str, Any]]:
    """Convert a list of messages, of prompts with their responses, or of alternating texts."""
    if not isinstance(conversation, list):
        return parse_messages(conversation)
    # An odd number of texts may start with a system prompt, or end without a response.
    if len(conversation) % 2 == 0 and all(isinstance(each, str) for each in conversation):
        pairs = zip(cycle(("user", "assistant")), conversation)
        return [{"role": role, "content": text} for role, text in pairs]
    if all(isinstance(each, Mapping) for each in conversation):
        conversation = [message for each in conversation for message in _exchange(each) or [each]]
    return parse_messages(conversation)


def parse_messages(conversation: object) -> list[dict[str, Any]]:
    """Convert ShareGPT's `from` and `value`, Gemini's `parts`, and other names of roles."""
    if not isinstance(conversation, list) or not all(isinstance(m, Mapping) for m in conversation):
        raise JobError(
            f"The messages are {conversation!r:.60}. Write them as a list of objects with `role` "
            "and `content`."
        )
    messages: list[dict[str, Any]] = []
    for message in map(fields_of, conversation):
        role = standard_role(take(message, SPEAKERS)[1])
        name = next((each for each in MESSAGE_TEXTS if message.get(each) is not None), "value")
        message["content"] = message.pop(name, None)
        if message["content"] is None and isinstance(message.get("parts"), list):
            message["content"] = [*map(_typed_part, message.pop("parts"))]
        message = _from_typed_values(message, role)
        if message.get("weight") not in (None, 0, 1):
            raise JobError(f"A message has the weight {message['weight']!r:.20}. Use 0 or 1.")
        if role in CALL_ROLES:
            if not (calls := from_json(message["content"], f"A message with the role `{role}`")):
                raise JobError(f"A message with the role `{role}` is empty. Add the tool call.")
            listed = calls if isinstance(calls, list) else [calls]
            message.update(content="", tool_calls=[*map(_as_call, listed)])
            role = "assistant"
            if messages and _is_same_turn(messages[-1], message):
                turn = messages[-1]
                turn["tool_calls"] = [*(turn.get("tool_calls") or ()), *message["tool_calls"]]
                continue
        messages.append({**message, "role": role})
    return messages


def _typed_part(part: object) -> object:
    if isinstance(part, str):
        return {"type": "text", "text": part}
    return {"type": next(iter(part), None), **part} if isinstance(part, dict) else part


def _from_typed_values(message: dict[str, Any], role: object) -> dict[str, Any]:
    """Convert the form of LLaMA-Factory v1, in which each part has a `type` and a `value`."""
    parts = message["content"]
    if not isinstance(parts, list) or not parts or not all(map(_is_typed_value, parts)):
        return message
    converted = {**message, "content": []}
    weight = converted.pop("loss_weight", None)
    if weight is not None and (role == "assistant" or weight != 0):
        converted["weight"] = weight
    for part in parts:
        others = {name: value for name, value in part.items() if name != "value"}
        if part["type"] == "reasoning":
            earlier = converted.get("reasoning_content") or ""
            converted["reasoning_content"] = earlier + check_text(part["value"], "The reasoning")
        elif part["type"] == "tool_call":
            calls = from_json(part["value"], "A tool call")
            listed = map(_as_call, calls if isinstance(calls, list) else [calls])
            converted["tool_calls"] = [*(converted.get("tool_calls") or ()), *listed]
        else:
            converted["content"].append({**others, str(part["type"]): part["value"]})
    return converted


def _is_typed_value(part: object) -> bool:
    return isinstance(part, Mapping) and part.keys() >= {"type", "value"} and "text" not in part


def _is_same_turn(previous: Mapping[str, Any], call: Mapping[str, Any]) -> bool:
    """Return whether a call continues a response, which would otherwise end before the call.

    Messages whose other fields differ stay apart, because one of them may be marked as bad.
    """
    others = {*previous, *call} - {"role", "content", "tool_calls"}
    if not call.get("reasoning_content"):
        others.discard("reasoning_content")
    return (
        previous["role"] == "assistant"
        and isinstance(previous.get("tool_calls") or [], list)
        and all(previous.get(name) == call.get(name) for name in others)
    )


def merge_repeated_prompt(prompt: list[Any], response: object) -> list[Any] | None:
    """Return the conversation if the response repeats its prompt, as preference data often does."""
    if not isinstance(response, list) or not are_messages(response):
        return None
    messages = parse_messages(response)
    asked, whole = (
        [(each["role"], str(each["content"]).strip()) for each in part]
        for part in (prompt, messages)
    )
    if len(asked) == 1:  # The field may hold either the first or the last request.
        return messages if whole[0][0] != "assistant" and asked[0] in whole else None
    return [*prompt, *messages[len(asked) :]] if whole[: len(asked)] == asked else None


def decode_arguments(messages: Sequence[Mapping[str, Any]]) -> None:
    """Parse the arguments of checked tool calls again if they were encoded as JSON twice."""
    for message in messages:
        for call in message.get("tool_calls", ()):
            if isinstance(parsed := parse_cell(call["function"]["arguments"]), dict):
                call["function"]["arguments"] = parsed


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


def messages_in_cell(value: object, data_version: int) -> Any:
    """Parse a list of messages that is stored in a cell, and return any other value unchanged."""
    if data_version == 1 and isinstance(value, str) and (value[:1] != "[" or value[:3] == "[{'"):
        return value
    parsed = parse_cell(value)
    return parsed if isinstance(parsed, list) and are_messages(parsed) else value


def from_json(value: object, name: str) -> Any:
    """Parse a list that is stored as JSON in a cell."""
    if isinstance(parsed := parse_cell(value), list | dict):
        return parsed
    try:
        return json.loads(value) if isinstance(value, str) else value
    except ValueError, RecursionError:
        raise JobError(f"{name} is not valid JSON: {value!r:.60}. Correct it.") from None
