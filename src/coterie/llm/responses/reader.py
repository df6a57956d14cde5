"""Turns the engine's outputs for one request into events."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field

from coterie.llm.generation.request import Output
from coterie.llm.responses.events import Event, Parsed, Text, collect
from coterie.llm.responses.parser import ResponseParser, merged


@dataclass
class ResponseReader:
    """The events depend only on the outputs, so another replica can rebuild them."""

    parser: ResponseParser | None = None  # None leaves thoughts and calls in the text
    special_tokens: Mapping[int, str] = field(default_factory=dict)  # those that outputs omit
    end_tokens: Collection[int] = ()
    dropped_prefix: str = ""  # the template's text that the model generates before its response

    def add(self, output: Output) -> list[Event]:
        """Add a token, and return the events that have become certain."""
        if text := output.text:
            text = text.removeprefix(self.dropped_prefix)
            self.dropped_prefix = ""
        if self.parser is None:
            return [Text(text)] if text else []
        events = self.parser.feed(text)
        if output.token in self.special_tokens and output.finish_reason != "stop":
            events += self.parser.feed(self.special_tokens[output.token], is_special=True)
        if output.finish_reason:
            events += self.parser.finish(is_cut_off=output.token not in self.end_tokens)
        return merged(events)

    def read(self, outputs: Iterable[Output]) -> Parsed:
        """Parse a whole response."""
        return collect(event for output in outputs for event in self.add(output))
