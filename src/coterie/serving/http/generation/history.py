"""Fits the conversations that clients send to what a model's chat template accepts."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import groupby, takewhile
from typing import Any

from coterie.errors import JobError
from coterie.llm.chat.chat_template import check_messages
from coterie.llm.chat.image_parts import images_of
from coterie.llm.generation.request import Request
from coterie.serving.http.generation.chat import warn_once
from coterie.serving.http.parameters import Json

SYSTEM_ROLES = ("system", "developer")
LATE_SYSTEM_MESSAGE = (
    "The model's chat template accepts a system message only at the start, so later ones are "
    "given to the model as messages of the user."
)


def render_history(messages: Sequence[Json], render: Callable[[list[Json]], Request]) -> Request:
    """Render the messages. Their system messages are rearranged only if the template needs it."""
    given = [*map(_with_readable_calls, messages)]
    checked = check_messages(given)
    given = _with_ordered_results(given)
    leading = [*takewhile(lambda message: message["role"] == "system", checked)]
    rest = given[len(leading) :]
    if len(leading) > 1 and not images_of(leading):
        with suppress(JobError):
            return render(given)
        text = "\n\n".join(message["content"] for message in leading)
        given = [{"role": "system", "content": text}, *rest]
    if not any(message["role"] in SYSTEM_ROLES for message in rest):
        return render(given)
    with suppress(JobError):
        return render(given)
    as_user = [{**m, "role": "user"} if m["role"] in SYSTEM_ROLES else m for m in rest]
    request = render([*given[: -len(rest)], *as_user])
    warn_once(LATE_SYSTEM_MESSAGE)
    return request


def _with_ordered_results(messages: list[Json]) -> list[Json]:
    """Put results in the order of their calls, because most templates do not show the ids."""
    ordered: list[Json] = []
    for role, group in groupby(messages, lambda message: message["role"]):
        turn = [*group]
        calls = ordered[-1].get("tool_calls") if ordered else None
        if role == "tool" and isinstance(calls, list):
            results = {str(result.get("tool_call_id")): result for result in turn}
            call_ids = [str(call.get("id")) for call in calls]
            if len(results) == len(turn) and sorted(results) == sorted(call_ids):
                turn = [results[each] for each in call_ids]
        ordered += turn
    return ordered


def _with_readable_calls(message: Json) -> Json:
    if not isinstance(calls := message.get("tool_calls"), list):
        return message
    return {**message, "tool_calls": [*map(_readable_call, calls)]}


def _readable_call(call: Any) -> Any:
    """Wrap malformed arguments, which a client sends back after it has received them in a stream.

    >>> _readable_call({"function": {"name": "f", "arguments": "{a"}})
    {'function': {'name': 'f', 'arguments': {'invalid_json': '{a'}}}
    """
    match call:
        case {"function": {"arguments": str(text)} as function} if text:
            try:
                json.loads(text)
            except (ValueError, RecursionError):
                return {**call, "function": {**function, "arguments": {"invalid_json": text}}}
    return call
