"""Finds the fields that a chat template leaves out, by changing and rendering them."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

from coterie.errors import JobError
from coterie.llm.training_data.chat_rendering import RenderedChat, Turns, render_chat
from coterie.llm.training_data.chats import Chat

MAX_PROBES = 50  # of a field that the template keeps using in another spelling
Keys = tuple[str | int, ...]


class TemplateFields:
    """Collects the paths of the fields that do not affect the text of some conversation."""

    def __init__(self, turns: Turns) -> None:
        self._turns = turns
        self._num_probes: Counter[tuple[object, ...]] = Counter()
        self.unused: dict[str, None] = {}

    def check(self, chat: Chat, rendered: RenderedChat) -> None:
        """Probe each field that is new, or whose value does not occur in the rendered texts."""
        text = "".join(each for each, _ in rendered.texts)
        for kind, keys, value in _candidates(chat, text):
            path = ".".join(key for key in keys if isinstance(key, str))
            num_probes = self._num_probes[kind, path]
            if path in self.unused or num_probes >= (1 if str(value) in text else MAX_PROBES):
                continue
            self._num_probes[kind, path] += 1
            others = ("Another text", "") if isinstance(value, str) else (not value, None)
            if all(self._render_with(chat, keys, other) == rendered.texts for other in others):
                self.unused[path] = None

    def _render_with(self, chat: Chat, keys: Keys, value: object) -> object:
        parts = _changed({"messages": chat.messages, "tools": chat.tools}, keys, value)
        try:
            return render_chat(self._turns, replace(chat, **parts)).texts
        except JobError:  # The template has read the field.
            return None


def _candidates(chat: Chat, text: str) -> Iterator[tuple[object, Keys, object]]:
    """Yield the fields that may be unused, each with the kind of message that it is in."""
    for position, message in enumerate(chat.messages[: chat.responses[-1] + 1]):
        if len(message) == 2 and message["content"].strip() in text:
            continue
        kind = (message["role"], "tool_calls" in message)
        for name, value in message.items():
            is_applied = name == "weight" and (value == 0 or message["role"] == "assistant")
            if name != "role" and not is_applied:
                yield from ((kind, *x) for x in _leaves(value, ("messages", position, name), text))
    yield from (("tools", *each) for each in _leaves(chat.tools, ("tools",), text))


def _leaves(value: object, keys: Keys, text: str) -> Iterator[tuple[Keys, object]]:
    if isinstance(value, list):
        for index, each in enumerate(value):
            yield from _leaves(each, (*keys, index), text)
    elif isinstance(value, dict):
        if json.dumps(value, ensure_ascii=False, default=str) in text:
            return
        # `check_messages` adds the type, and copies the fields of a bare call into `function`.
        function = value.get("function")
        implied = {"type", *function} if isinstance(function, dict) else ()
        for name, each in value.items():
            if name not in implied:
                yield from _leaves(each, (*keys, name), text)
    elif value not in (None, ""):
        yield keys, value


def _changed(container: Any, keys: Keys, value: object) -> Any:
    if not keys:
        return value
    copied = container.copy()
    copied[keys[0]] = _changed(container[keys[0]], keys[1:], value)
    return copied
