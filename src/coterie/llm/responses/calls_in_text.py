"""Tools for templates that list them, but expect a response's calls to be a part of its text."""

from __future__ import annotations

import json
from typing import Any

from coterie.llm.chat.chat_template import (
    PLAIN_RESPONSE,
    QUESTION,
    ChatTemplate,
    Message,
    without_fields,
)
from coterie.llm.chat.tool_calls import PROBE_CALL, PROBE_TOOL
from coterie.llm.responses.cursor import pieces
from coterie.llm.responses.markup import CallFormat

COMMON_FORMATS = (
    CallFormat("python", "<|tool_call_start|>[", "", "]<|tool_call_end|>", ", "),
    CallFormat(
        "json",
        '<tool_call>\n{"name": "',
        '", "arguments": ',
        "}\n</tool_call>",
        '}\n</tool_call>\n<tool_call>\n{"name": "',
    ),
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
    return {**without_fields(message, ["tool_calls"]), "content": message["content"] + text}


def _arguments(arguments: Any, calls: CallFormat) -> str:
    if calls.syntax == "json" or not isinstance(arguments, dict):
        return json.dumps(arguments, ensure_ascii=False)
    return f"({', '.join(f'{key}={_python(value)}' for key, value in arguments.items())})"


def _python(value: object) -> str:
    return json.dumps(value, ensure_ascii=False) if isinstance(value, str) else repr(value)
