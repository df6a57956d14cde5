"""Fits the conversations that users and applications send to what a chat template accepts.

A conversation is rendered as it is if the template shows all of it. Otherwise it gets the repairs
without which the template refuses it or leaves out a part.
"""

from __future__ import annotations

import functools
import json
import logging
import math
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import Any

from coterie.errors import JobError
from coterie.llm.chat import repairs
from coterie.llm.chat.chat_template import ChatTemplate, Message, check_messages
from coterie.llm.chat.markers import Markers
from coterie.llm.chat.repairs import REPAIRS, History, Repair

WARNINGS: Mapping[Repair, str] = {
    repairs.late_system_as_user: (
        "The model's chat template accepts a system message only at the start, so later ones are "
        "given to the model as messages of the user."
    ),
    repairs.calls_as_text: (
        "The model's chat template cannot show earlier tool calls and their results, so they are "
        "given to the model as text."
    ),
}
LEFT_OUT = (
    "The model's chat template leaves out {}, so the model does not see it. Use another model or "
    "template if that matters."
)
PREAMBLE = "the text before a tool call"
SPEAKER = "the `name` of a message"
_MARK = re.compile(r"CoteriePart\d+x")
_LOGGER = logging.getLogger("coterie.serving")


def checked_history(messages: object) -> list[Message]:
    """Check a conversation. Accept what clients send back after an empty or a broken response."""
    if isinstance(messages, list | tuple):
        messages = [_readable(each) if isinstance(each, Mapping) else each for each in messages]
    return _with_ordered_results(check_messages(messages))


def render_history[T](template: ChatTemplate, given: History, render: Callable[[History], T]) -> T:
    """Render checked messages with as few repairs as possible, or raise the last `JobError`."""

    def attempt(chosen: Sequence[Repair]) -> _Attempt[T]:
        history = functools.reduce(lambda each, repair: repair(each), chosen, given)
        try:
            return _Attempt(chosen, history, render(history), _left_out(template, history))
        except JobError as error:
            return _Attempt(chosen, history, error)

    best = unchanged = attempt(())
    # Calls lose the format that the model was trained on only if all other repairs fail.
    for order in [each for each in REPAIRS if each is not repairs.calls_as_text], REPAIRS:
        last = unchanged
        for repair in order:
            if best.num_lost and repair(last.history) != last.history:
                last = attempt((*last.repairs, repair))
                best = min(best, last, key=lambda each: each.num_lost)
    if isinstance(best.result, JobError):
        assert isinstance(last.result, JobError)
        raise last.result
    for repair in reversed(best.repairs[:-1]):
        if repair is not repairs.join_leading_system:  # It never harms.
            fewer = attempt([each for each in best.repairs if each is not repair])
            best = min(fewer, best, key=lambda each: each.num_lost)
    for text in (*map(WARNINGS.get, best.repairs), *map(LEFT_OUT.format, best.left_out)):
        if text:
            warn_once(text)
    assert not isinstance(best.result, JobError)
    return best.result


@functools.lru_cache(maxsize=256)
def warn_once(message: str) -> None:
    """Log a warning only once, because a client sends the same settings with every request."""
    _LOGGER.warning("%s", message)


@dataclass(frozen=True)
class _Attempt[T]:
    repairs: Sequence[Repair]
    history: History
    result: T | JobError
    left_out: Sequence[str] = ()

    @property
    def num_lost(self) -> float:
        """Many models were trained without names or texts before calls, so those need no repair."""
        if isinstance(self.result, JobError):
            return math.inf
        return sum(each not in (PREAMBLE, SPEAKER) for each in self.left_out)


def _left_out(template: ChatTemplate, history: History) -> list[str]:
    """Mark each text and each call, and describe those whose mark the template does not write."""
    parts: dict[str, str] = {}

    def mark(description: str) -> str:
        text = f"CoteriePart{len(parts)}x"
        parts[text] = description
        return text

    def marked(message: Message) -> Message:
        changed = {**message}
        if calls := message.get("tool_calls"):
            changed["tool_calls"] = [
                {**c, "function": {**c["function"], "arguments": {"value": mark("a tool call")}}}
                for c in calls
            ]
        if message["content"].strip():
            role = message["role"]
            changed["content"] += mark(PREAMBLE if calls else f"a message with the role `{role}`")
        if message["role"] != "tool" and (name := message.get("name")):
            changed["name"] = f"{name}{mark(SPEAKER)}"
        return changed

    if [(each["role"], each.get("name")) for each in history.messages] == [("user", None)]:
        return []
    escaped = Markers.of(template.tokenizer).escaped(
        [*map(marked, history.messages)], history.tools
    )
    text = template.probe(*escaped, is_prompt=True)
    shown = {*_MARK.findall(text)}
    return [description for key, description in parts.items() if text and key not in shown]


def _with_ordered_results(messages: Sequence[Message]) -> list[Message]:
    """Put results in the order of their calls, because most templates do not show the ids."""
    ordered: list[Message] = []
    for role, group in groupby(messages, lambda message: message["role"]):
        turn = [*group]
        if role == "tool" and ordered and (calls := ordered[-1].get("tool_calls")):
            results = {str(result.get("tool_call_id")): result for result in turn}
            call_ids = [str(call.get("id")) for call in calls]
            if len(results) == len(turn) and sorted(results) == sorted(call_ids):
                turn = [results[each] for each in call_ids]
        ordered += turn
    return ordered


def _readable(message: Message) -> Message:
    if message.get("role") in ("assistant", "tool") and message.get("content") is None:
        message = {**message, "content": message.get("refusal") or ""}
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
            except ValueError, RecursionError:
                return {**call, "function": {**function, "arguments": {"invalid_json": text}}}
    return call
