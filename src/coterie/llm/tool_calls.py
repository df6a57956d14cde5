"""Finds tool calls in generated text.

Model families mark their calls differently. The markers are read off the model's chat template, by
rendering a made-up call, so no table of families is needed.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Any, NamedTuple

PROBE = "coterie_probe"
PROBE_TOOL = {
    "type": "function",
    "function": {
        "name": PROBE,
        "description": "Does nothing.",
        "parameters": {
            "type": "object",
            "properties": {"value": {"type": "integer", "description": "A number."}},
            "required": ["value"],
        },
    },
}
PROBE_CALL = {
    "id": "call00001",  # Mistral's templates require nine letters or digits.
    "type": "function",
    "function": {"name": PROBE, "arguments": {"value": 1}},
}
JSON_STARTS = ("{", "[")


class ToolCall(NamedTuple):
    """The name of a function, and its arguments as JSON."""

    name: str
    arguments: str


@dataclass(frozen=True)
class CallFormat:
    """The markers around the JSON of a call, or of a list of calls. Either may be empty."""

    opening: str
    closing: str

    def parse(self, text: str, names: Collection[str]) -> tuple[list[ToolCall], str]:
        """Return the calls of known tools at the start of a text, and the remaining text.

        >>> CallFormat("<c>", "</c>").parse('<c>{"name": "f", "arguments": {}}</c> Bye', ["f"])
        ([ToolCall(name='f', arguments='{}')], ' Bye')
        """
        calls: list[ToolCall] = []
        while (stripped := text.lstrip()).startswith(self.opening):
            found, rest = _read_calls(stripped.removeprefix(self.opening).lstrip())
            if not found or any(call.name not in names for call in found):
                break
            calls += found
            text = rest.lstrip().removeprefix(self.closing)
        return calls, text


def find_call_format(render: Callable[[dict[str, Any]], str]) -> CallFormat | None:
    """Return a template's format, or None if it does not write calls as JSON objects.

    `render` returns the text of a conversation that ends with the given assistant message.
    """
    with_text = render({"role": "assistant", "content": PROBE})
    with_call = render({"role": "assistant", "content": "", "tool_calls": [PROBE_CALL]})
    before, _, after = with_text.rpartition(PROBE)
    differing = (n for n, (a, b) in enumerate(zip(before, with_call, strict=False)) if a != b)
    turn = with_call[next(differing, len(before)) :]
    for start in range(len(turn)):
        calls, rest = _read_calls(turn[start:])
        if [call.name for call in calls] == [PROBE]:
            return CallFormat(turn[:start].strip(), rest.removesuffix(after).strip())
    return None


def _read_calls(text: str) -> tuple[list[ToolCall], str]:
    """Read a call or a list of calls from the JSON at the start of a text."""
    try:
        value, end = json.JSONDecoder().raw_decode(text)
    except (ValueError, RecursionError):
        return [], text
    calls = []
    for each in value if isinstance(value, list) else [value]:
        if not isinstance(each, dict) or not isinstance(each.get("name"), str):
            return [], text
        arguments = each.get("arguments", each.get("parameters", {} if len(each) == 1 else None))
        if not isinstance(arguments, dict):
            return [], text
        calls.append(ToolCall(each["name"], json.dumps(arguments)))
    return calls, text[end:]


@dataclass
class CallReader:
    """Passes on a response's text, and holds back everything from the start of a call.

    >>> reader = CallReader(CallFormat("<c>", "</c>"), ["f"])
    >>> reader.feed("Wait. <"), reader.feed('c>{"name": "f"}</c>'), reader.finish()
    ('Wait.', '', ('', [ToolCall(name='f', arguments='{}')]))
    """

    format: CallFormat
    names: Collection[str]
    max_calls: int | None = None
    _held: str = ""
    _has_content: bool = False

    def feed(self, text: str) -> str:
        """Add generated text, and return the text that cannot be part of a call."""
        self._held += text
        content = self._held[: self._possible_start()].rstrip()
        self._held = self._held[len(content) :]
        self._has_content |= bool(content)
        return content

    def finish(self) -> tuple[str, list[ToolCall]]:
        """Return the remaining text and the calls. A malformed call stays text."""
        if self._has_content and not self.format.opening:
            return self._held, []
        calls, rest = self.format.parse(self._held, self.names)
        return rest.rstrip() if calls else rest, calls[: self.max_calls]

    def _possible_start(self) -> int:
        held, opening = self._held, self.format.opening
        if not opening:  # Without a marker, only a whole response can be a call.
            is_json = not self._has_content and held.lstrip().startswith(JSON_STARTS)
            return 0 if is_json else len(held)
        if opening in held:
            return held.index(opening)
        starts = range(max(0, len(held) - len(opening)), len(held) + 1)
        return next(start for start in starts if opening.startswith(held[start:]))
