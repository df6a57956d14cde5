"""Tools for templates that list them, but expect calls in a response's text or names in ids."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any

from coterie.llm.chat.chat_template import (
    PLAIN_RESPONSE,
    QUESTION,
    ChatTemplate,
    Message,
    without_fields,
)
from coterie.llm.chat.tool_calls import PROBE, PROBE_CALL, PROBE_TOOL
from coterie.llm.responses.cursor import pieces
from coterie.llm.responses.markup import CallFormat

HAS_CALLS = "has_calls_in_text"  # the field of a message to which `with_calls_in_text` has added
LISTED_CALLS = CallFormat(
    "json", '<|tool_call|>[{"name": "', '", "arguments": ', "}]", '}, {"name": "'
)
COMMON_FORMATS = (
    CallFormat("python", "<|tool_call_start|>[", "", "]<|tool_call_end|>", ", "),
    CallFormat(
        "json",
        '<tool_call>\n{"name": "',
        '", "arguments": ',
        "}\n</tool_call>",
        '}\n</tool_call>\n<tool_call>\n{"name": "',
    ),
    LISTED_CALLS,
)


def assumed_format(template: ChatTemplate) -> CallFormat | None:
    """Return the format whose marker is a token of the model, if the template writes no calls."""
    responses = (PLAIN_RESPONSE, {**PLAIN_RESPONSE, "tool_calls": [PROBE_CALL]})
    plain, with_call = (template.probe([QUESTION, each], [PROBE_TOOL]) for each in responses)
    tokens = template.tokenizer.get_added_vocab() if plain and plain == with_call else ()
    return next((each for each in COMMON_FORMATS if pieces(each.opening)[0] in tokens), None)


def with_calls_in_text(message: Message, calls: CallFormat) -> Message:
    """Move the calls of a checked message to the end of its text."""
    if "tool_calls" not in message:
        return message
    functions = [call["function"] for call in message["tool_calls"]]
    written = [f"{f['name']}{calls.middle}{_arguments(f['arguments'], calls)}" for f in functions]
    text = calls.opening + (calls.separator or "").join(written) + calls.closing
    fields = {"content": message["content"] + text, HAS_CALLS: True}
    return {**without_fields(message, ["tool_calls"]), **fields}


def names_calls_by_id(template: ChatTemplate) -> bool:
    """Check whether a template writes a call's id instead of its name, as that of Kimi K2 does."""
    response = {**PLAIN_RESPONSE, "tool_calls": [PROBE_CALL]}
    written = template.probe([QUESTION, response], [PROBE_TOOL]).rpartition(QUESTION["content"])[2]
    return str(PROBE_CALL["id"]) in written and PROBE not in written


def with_names_in_ids(messages: Sequence[Message]) -> list[Message]:
    """Give the calls of checked messages, and their results, ids such as `functions.NAME:0`."""
    renamed: list[Message] = []
    new_ids: dict[str, str] = {}
    num_calls = 0
    for message in messages:
        if given := message.get("tool_calls"):
            calls = [
                {**call, "id": f"functions.{call['function']['name']}:{number}"}
                for number, call in enumerate(given, num_calls)
            ]
            new_ids = {str(old.get("id")): new["id"] for old, new in zip(given, calls, strict=True)}
            num_calls += len(calls)
            message = {**message, "tool_calls": calls}
        elif new_id := message["role"] == "tool" and new_ids.get(str(message.get("tool_call_id"))):
            message = {**message, "tool_call_id": new_id}
        renamed.append(message)
    return renamed


def _arguments(arguments: Any, calls: CallFormat) -> str:
    if calls.syntax == "json" or not isinstance(arguments, dict):
        return json.dumps(arguments, ensure_ascii=False)
    return f"({', '.join(f'{key}={_python(value)}' for key, value in arguments.items())})"


def _python(value: object) -> str:
    return json.dumps(value, ensure_ascii=False) if isinstance(value, str) else repr(value)
