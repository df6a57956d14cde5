"""The events into which a response is parsed, and the message that they add up to."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple


@dataclass(frozen=True)
class Reasoning:
    """A piece of the model's thoughts."""

    text: str


@dataclass(frozen=True)
class Text:
    """A piece of the answer."""

    text: str


@dataclass(frozen=True)
class CallStart:
    """The start of a tool call. Only `CallArguments` follow until its `CallEnd`."""

    name: str


@dataclass(frozen=True)
class CallArguments:
    """A piece of the JSON object that holds the arguments of the current call."""

    text: str


@dataclass(frozen=True)
class CallEnd:
    """The end of a call.

    The arguments of a malformed or cut-off call are never valid JSON, so a client that has been
    sent them cannot run it. What the model wrote for such a call follows as `Text`.
    """

    is_complete: bool = True


Event = Reasoning | Text | CallStart | CallArguments | CallEnd


class ToolCall(NamedTuple):
    """The name of a function, and its arguments as JSON."""

    name: str
    arguments: str


class Parsed(NamedTuple):
    """A whole response, with only its complete calls."""

    reasoning: str
    text: str
    calls: list[ToolCall]


class ResponseText(str):
    """The text of a response. Its `finish_reason` is `length` if it was cut off, or else `stop`."""

    finish_reason: str

    @classmethod
    def of(cls, text: str, finish_reason: str | None) -> ResponseText:
        """Return a text that knows why it ends."""
        marked = cls(text)
        marked.finish_reason = finish_reason or "stop"
        return marked


def collect(events: Iterable[Event]) -> Parsed:
    """Add up the events of a response.

    >>> collect([Text("Wait."), CallStart("f"), CallArguments("{}"), CallEnd()])
    Parsed(reasoning='', text='Wait.', calls=[ToolCall(name='f', arguments='{}')])
    """
    reasoning = []
    text = []
    calls = []
    name = ""
    arguments = list[str]()
    for event in events:
        if isinstance(event, Reasoning):
            reasoning.append(event.text)
        elif isinstance(event, Text):
            text.append(event.text)
        elif isinstance(event, CallStart):
            name = event.name
            arguments = []
        elif isinstance(event, CallArguments):
            arguments.append(event.text)
        elif event.is_complete:
            calls.append(ToolCall(name, "".join(arguments)))
    return Parsed("".join(reasoning), "".join(text), calls)
