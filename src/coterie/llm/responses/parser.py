"""Parses the text of a response into events while it arrives."""

from __future__ import annotations

import itertools
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from coterie.llm.responses.calls import CallParser
from coterie.llm.responses.cursor import Cursor, Step, pieces
from coterie.llm.responses.events import CallArguments, CallEnd, Event, Reasoning, Text
from coterie.llm.responses.markup import THINK, Markup
from coterie.llm.responses.values import Malformed

MAX_HEADER_CHARACTERS = 256


class ResponseParser:
    """Finds the reasoning, the text and the calls of the given tools in one response.

    A call in a thought is a draft, unless the model ends its response with it and `recovers_calls`
    is set. From a malformed call on, the response is text. With `is_json`, the text is not searched
    for calls, because its strings may quote markers.

    >>> parser = ResponseParser(Markup())
    >>> parser.feed("<think>Lyon? No.</th"), parser.feed("ink>\\nParis"), parser.finish()
    ([Reasoning(text='Lyon? No.')], [Text(text='Paris')], [])
    """

    def __init__(
        self,
        markup: Markup,
        tools: Sequence[Mapping[str, Any]] = (),
        max_calls: int | None = None,
        is_json: bool = False,
        recovers_calls: bool = True,
    ) -> None:
        self._markup = markup
        self._max_calls = max_calls
        self._is_json = is_json
        self._recovers_calls = recovers_calls
        self._thought = markup.thought or THINK  # A model may think although its template does not.
        self._cursor = Cursor()
        self._schemas = {t["function"]["name"]: t["function"].get("parameters") for t in tools}
        self._calls: CallParser | None = None
        if markup.calls and tools:
            self._calls = CallParser(self._cursor, markup.calls, self._schemas, self._emit_call)
        self._marker = self._calls.marker if self._calls and not markup.header_end else ""
        self._events: list[Event] = []
        self._special_ends: dict[int, int] = {}  # by the position at which the token starts
        self._space = ""  # whitespace that is dropped if a thought or a call follows
        self._num_calls = 0
        self._is_at_start = True  # of the response, or of what follows a thought or a call
        self._follows_thought = False
        self._quotes_thought = False  # The text has the opening of a thought, but no closing yet.
        self._is_cut_off = False
        self._steps = self._response()

    def feed(self, text: str, is_special: bool = False) -> list[Event]:
        """Add text, and return the new events. A special token is markup, or else is dropped."""
        start = len(self._cursor.text)
        if is_special and text:
            self._special_ends[start] = start + len(text)
        self._cursor.text += text
        with suppress(StopIteration):
            next(self._steps)
        events, self._events = self._events, []
        return merged(events)

    def finish(self, is_cut_off: bool = False) -> list[Event]:
        """Return the events that were held back."""
        self._cursor.is_closed = True
        self._is_cut_off = is_cut_off
        return self.feed("")

    def _response(self) -> Step[None]:
        cursor = self._cursor
        if self._markup.thought_state == "open":
            yield from self._reasoning(has_text=self._markup.is_prefilled)
        elif self._markup.is_prefilled:
            self._is_at_start = False
        try:
            while character := (yield from cursor.peek()):
                if character.isspace():
                    self._space += yield from cursor.next()
                elif not (yield from self._markup_follows()):
                    self._add_text(self._visible_character())
        except Malformed:
            while character := (yield from cursor.next()):
                self._add_text(character)
        if self._space and not (self._num_calls or self._follows_thought):
            self._events.append(Text(self._space))

    def _markup_follows(self) -> Step[bool]:
        """Parse the markup at the cursor and what it encloses, if there is any."""
        cursor = self._cursor
        thought = self._thought
        if self._is_at_start and (yield from self._start_of_section()):
            return True
        if self._is_json and not self._is_at_start:
            return False
        if self._markup.answer_opening and (yield from cursor.take_markup(thought.closing)):
            self._is_at_start = True
            return True
        if not self._marker:
            return False
        if (yield from cursor.sees(self._marker)) and not (yield from self._is_draft()):
            return (yield from self._parse_calls())
        if (yield from cursor.sees(thought.closing if self._quotes_thought else thought.opening)):
            self._quotes_thought = not self._quotes_thought
        return False

    def _start_of_section(self) -> Step[bool]:
        cursor = self._cursor
        markup = self._markup
        if markup.header_end and (yield from self._header()):
            return True
        if (yield from cursor.take_markup(self._thought.opening)):
            yield from self._reasoning()
            return True
        if (yield from cursor.take_markup(self._thought.closing)):
            self._space = ""
            self._follows_thought = True
            return True
        for opening in filter(None, (markup.answer_opening, markup.preamble_opening)):
            if (yield from cursor.take_markup(opening)):
                self._is_at_start = False
                return True
        # The closing of a call may also be the first part of what separates sections.
        rest = "".join(pieces(self._thought.closing)[1:]) if markup.answer_opening else ""
        if rest and (yield from cursor.take_markup(rest)):
            return True
        is_unmarked = self._calls and not self._marker and not markup.header_end
        return bool(is_unmarked) and (yield from self._parse_calls())

    def _is_draft(self) -> Step[bool]:
        """Return whether a call lies in a thought that began in the middle of the text."""
        if not self._quotes_thought:
            return False
        end = yield from self._cursor.find(self._thought.closing.strip())
        return end >= 0 or self._is_cut_off

    def _header(self) -> Step[bool]:
        """Parse a section whose header names a channel and a recipient, in either order."""
        cursor = self._cursor
        markup = self._markup
        end = self._markup.header_end
        addressing = markup.calls.opening.strip() if markup.calls else ""
        starts = {"".join(pieces(each)[:1]) for each in (markup.answer_opening, addressing)}
        for start in sorted(starts):
            if (yield from cursor.sees(start)):
                break
        else:
            return False
        if (found := (yield from cursor.find(end, MAX_HEADER_CHARACTERS))) < 0:
            return False
        header = cursor.text[cursor.position : found + len(end)]
        texts = (markup.answer_opening.strip(), markup.preamble_opening.strip())
        if "=" in header and header not in (*texts, self._thought.opening.strip()):
            recipient = re.search(re.escape(addressing) + r"([^\s<]+)", header)
            if not recipient or recipient[1] not in self._schemas:
                raise Malformed
            return (yield from self._parse_calls(recipient[1], found + len(end)))
        cursor.position = found + len(end)
        self._space = ""
        if header.startswith(self._thought.opening.strip().removesuffix(end)):
            yield from self._reasoning()
        else:
            self._is_at_start = False
        return True

    def _parse_calls(self, recipient: str = "", body: int = 0) -> Step[bool]:
        """Parse calls from their opening, or the call to a recipient from its header's end."""
        cursor = self._cursor
        calls = self._calls
        start = self._cursor.position
        assert calls is not None
        try:
            if recipient:
                calls.unparsed = start
                cursor.position = body
                yield from calls.call_to(recipient, self._markup.header_end)
            else:
                yield from calls.calls()
        except Malformed:
            cursor.position = calls.unparsed
            if calls.is_in_call:
                self._emit_call(CallEnd(is_complete=False))
            elif cursor.position == start and not (self._marker or recipient):
                return False  # Without a marker, this may be an ordinary answer.
            raise
        self._is_at_start = True
        return True

    def _final_calls(self) -> Step[bool]:
        """Parse calls if nothing else follows them, and the model has ended the response itself."""
        cursor = self._cursor
        if not (
            self._recovers_calls and self._markup.calls and (yield from cursor.sees(self._marker))
        ):
            return False
        start = cursor.position
        held: list[Event] = []
        calls = CallParser(cursor, self._markup.calls, self._schemas, held.append)
        with suppress(Malformed):
            while (yield from cursor.sees(self._marker)):
                yield from calls.calls()
            yield from cursor.run(str.isspace)
            if not (yield from cursor.peek()) and not self._is_cut_off:
                for event in held:
                    self._emit_call(event)
                return True
        cursor.position = start
        return False

    def _reasoning(self, has_text: bool = False) -> Step[None]:
        cursor = self._cursor
        space = ""
        while character := (yield from cursor.peek()):
            if character.isspace():
                space += yield from cursor.next()
            elif (yield from cursor.take_markup(self._thought.closing)) or (
                self._marker and (yield from self._final_calls())
            ):
                break
            elif not has_text and (yield from cursor.take_markup(self._thought.opening)):
                continue  # The model has repeated the opening that ends its prompt.
            elif character := self._visible_character():
                self._events.append(Reasoning(space * has_text + character))
                space = ""
                has_text = True
        self._space = ""
        self._follows_thought = True

    def _visible_character(self) -> str:
        """Consume a character, or a whole special token and return ""."""
        start = self._cursor.position
        self._cursor.position = self._special_ends.get(start, start + 1)
        return "" if start in self._special_ends else self._cursor.text[start]

    def _add_text(self, character: str) -> None:
        if not character:
            return
        space = self._space
        if self._follows_thought:  # The first line of the answer keeps its indentation.
            space = space.rpartition("\n")[2] if "\n" in space else ""
        self._events.append(Text(space + character))
        self._space = ""
        self._is_at_start = False
        self._follows_thought = False

    def _emit_call(self, event: Event) -> None:
        if self._max_calls is None or self._num_calls < self._max_calls:
            self._events.append(event)
        if event == CallEnd():
            self._num_calls = self._num_calls + 1
            self._space = ""


def merged(events: Sequence[Event]) -> list[Event]:
    """Join neighbouring pieces of the same kind, and drop empty ones.

    >>> merged([Text("a"), Text("b"), Reasoning("")])
    [Text(text='ab')]
    """
    joined: list[Event] = []
    for kind, grouped in itertools.groupby(events, type):
        group: list[Any] = [*grouped]
        if kind not in (Reasoning, Text, CallArguments):
            joined += group
        elif text := "".join(event.text for event in group):
            joined.append(type(group[0])(text))
    return joined
