"""The changes to a checked conversation that some chat templates demand. Each keeps its meaning."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import groupby, takewhile
from typing import Any, NamedTuple

from coterie.llm.chat.chat_template import REASONING_FIELDS, Message, Tools, without_fields
from coterie.llm.chat.image_parts import IMAGES, images_of, joined_parts, with_urls


class History(NamedTuple):
    """Checked messages, and the tools that are offered for the next response."""

    messages: list[Message]
    tools: Tools = None


Repair = Callable[[History], History]


def join_leading_system(history: History) -> History:
    """Merge the leading system messages into one."""
    leading, rest = _split_leading_system(history)
    return history._replace(messages=[_joined(leading), *rest]) if leading else history


def late_system_as_user(history: History) -> History:
    """Give the system messages after the start to the user."""
    leading, rest = _split_leading_system(history)
    as_user = [{**each, "role": "user"} if each["role"] == "system" else each for each in rest]
    return history._replace(messages=[*leading, *as_user])


def drop_empty_responses(history: History) -> History:
    """Remove the responses that were interrupted before they had a text or a call."""
    *earlier, last = history.messages
    kept = [m for m in earlier if m["role"] != "assistant" or m["content"] or "tool_calls" in m]
    return history._replace(messages=[*kept, last])


def complete_tools(history: History) -> History:
    """Give tools and their arguments the optional fields that templates read without a check."""

    def completed(function: Mapping[str, Any]) -> Mapping[str, Any]:
        given = function.get("parameters")
        schema = {"type": "object", "properties": {}, **(given if isinstance(given, dict) else {})}
        schema = _with_arguments(schema, lambda each: {"description": "", **each})
        return {**function, "description": function.get("description") or "", "parameters": schema}

    return _with_functions(history, completed)


def simplify_nullable(history: History) -> History:
    """Write an argument that may be null with one type and `nullable`."""

    def simplified(schema: dict[str, Any]) -> dict[str, Any]:
        match schema:
            case {"anyOf": [dict(other), {"type": "null"}] | [{"type": "null"}, dict(other)]}:
                return {**other, **without_fields(schema, ["anyOf"]), "nullable": True}
            case {"type": list(types)} if others := [each for each in types if each != "null"]:
                nullable = {"nullable": True} if others != types else {}
                return {**schema, "type": others if others[1:] else others[0], **nullable}
        return schema

    return _with_functions(
        history, lambda f: {**f, "parameters": _with_arguments(f.get("parameters"), simplified)}
    )


def identify_calls(history: History) -> History:
    """Give calls the ids of nine characters that Mistral demands, and results their call's name."""
    messages: list[Message] = []
    unanswered: dict[object, Mapping[str, Any]] = {}  # by the id that the client has sent
    for position, message in enumerate(history.messages):
        if calls := message.get("tool_calls"):
            keys = [str(call.get("id", (position, n))) for n, call in enumerate(calls)]
            renamed = [
                {**call, "id": _short_id(key)} for key, call in zip(keys, calls, strict=True)
            ]
            unanswered = dict(zip(keys, renamed, strict=True))
            message = {**message, "tool_calls": renamed}
        elif message["role"] == "tool" and unanswered:
            key = str(message.get("tool_call_id", next(iter(unanswered))))
            if call := unanswered.pop(key, None):
                message = {"name": call["function"]["name"], **message, "tool_call_id": call["id"]}
        messages.append(message)
    return history._replace(messages=messages)


def separate_calls(history: History) -> History:
    """Give each call a response of its own, which its result follows."""
    messages: list[Message] = []
    later: list[Message] = []
    for message in history.messages:
        if message["role"] != "tool":
            messages += later
            later = []
        elif later and messages[-1]["role"] == "tool":
            messages.append(later.pop(0))
        if calls := message.get("tool_calls"):
            later = [{"role": "assistant", "content": "", "tool_calls": [c]} for c in calls[1:]]
            message = {**message, "tool_calls": calls[:1]}
        messages.append(message)
    return history._replace(messages=messages + later)


def respond_to_results(history: History) -> History:
    """Put a blank response between a result and a message with which the user has interrupted."""
    messages: list[Message] = []
    for message in history.messages:
        if messages and (messages[-1]["role"], message["role"]) == ("tool", "user"):
            messages.append({"role": "assistant", "content": " "})  # Mistral refuses an empty one.
        messages.append(message)
    return history._replace(messages=messages)


def calls_as_text(history: History) -> History:
    """Write calls and results as ordinary messages, unless the model is to call tools itself."""

    def as_text(message: Message) -> Message:
        if message["role"] == "tool":
            result = {**without_fields(message, ["name", "tool_call_id"]), "role": "user"}
            return _joined([{"role": "user", "content": "The tool returned:"}, result])
        functions = (call["function"] for call in message.get("tool_calls", ()))
        texts = ({"content": json.dumps(each, ensure_ascii=False)} for each in functions)
        return _joined([without_fields(message, ["tool_calls"]), *texts])

    return (
        history if history.tools else history._replace(messages=[*map(as_text, history.messages)])
    )


def join_repeated_roles(history: History) -> History:
    """Join consecutive messages of the user, and those of the assistant."""
    messages: list[Message] = []
    for role, group in groupby(history.messages, lambda message: message["role"]):
        turn = [*group]
        messages += [_joined(turn)] if role in ("user", "assistant") else turn
    return history._replace(messages=messages)


def fold_system(history: History) -> History:
    """Make the system messages at the start a part of the user's first turn."""
    leading, rest = _split_leading_system(history)
    if not leading:
        return history
    num_joined = int(bool(rest) and rest[0]["role"] == "user")
    first = {**_joined([*leading, *rest[:num_joined]]), "role": "user"}
    return history._replace(messages=[first, *rest[num_joined:]])


def start_with_user(history: History) -> History:
    """Put a blank message of the user before the assistant's greeting."""
    leading, rest = _split_leading_system(history)
    if rest and rest[0]["role"] == "user":
        return history
    return history._replace(messages=[*leading, {"role": "user", "content": " "}, *rest])


# A repair may rely on those before it.
REPAIRS: tuple[Repair, ...] = (
    join_leading_system,
    late_system_as_user,
    drop_empty_responses,
    complete_tools,
    simplify_nullable,
    identify_calls,
    separate_calls,
    calls_as_text,
    respond_to_results,
    join_repeated_roles,
    fold_system,
    start_with_user,
)


def _split_leading_system(history: History) -> tuple[list[Message], list[Message]]:
    leading = [*takewhile(lambda message: message["role"] == "system", history.messages)]
    return leading, history.messages[len(leading) :]


def _joined(messages: Sequence[Message]) -> Message:
    """Return one message with the texts, images, reasoning and calls of several."""
    if len(messages) == 1:
        return messages[0]
    joined = {name: value for each in reversed(messages) for name, value in each.items()}
    for name in joined.keys() & REASONING_FIELDS:
        joined[name] = "\n\n".join(str(each[name]) for each in messages if each.get(name))
    if "tool_calls" in joined:
        joined["tool_calls"] = [call for each in messages for call in each.get("tool_calls", ())]
    parts: list[Any] = []
    for message in messages:
        if own := [*_parts(message)]:
            parts += ["", *own] if parts else own  # The empty text makes a blank line.
    return {**without_fields(joined, [IMAGES]), **joined_parts(parts)}


def _parts(message: Message) -> Iterator[Any]:
    if images_of([message]):
        yield from (part.get("text", part) for part in with_urls(message)["content"])
    elif message["content"]:
        yield message["content"]


def _short_id(text: str) -> str:
    is_short = len(text) == 9 and text.isalnum()
    return text if is_short else hashlib.sha256(ascii(text).encode()).hexdigest()[:9]


def _with_functions(history: History, change: Callable[[Any], Mapping[str, Any]]) -> History:
    if not history.tools:
        return history
    tools = [
        {**tool, "function": change(f)} if isinstance(f := tool.get("function"), dict) else tool
        for tool in history.tools
    ]
    return history._replace(tools=tools)


def _with_arguments(schema: Any, change: Callable[[dict[str, Any]], dict[str, Any]]) -> Any:
    """Change the schema of each property and each item, at any depth."""

    def changed(each: object) -> Any:
        return _with_arguments(change(each), change) if isinstance(each, dict) else each

    if not isinstance(schema, dict):
        return schema
    nested = {name: changed(schema[name]) for name in schema.keys() & {"items"}}
    if isinstance(properties := schema.get("properties"), dict):
        nested["properties"] = {name: changed(each) for name, each in properties.items()}
    return schema | nested
