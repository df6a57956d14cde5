"""Reads a text that arrives in pieces.

A parser is a generator that yields when it needs more text. It sees one character at a time, so
its result cannot depend on how the text was divided.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Generator
from dataclasses import dataclass
from functools import lru_cache
from typing import TypeVar

from coterie.llm.chat.tool_calls import PROBE_CALL

T = TypeVar("T")
Step = Generator[None, None, T]

TAG = re.compile(r"<[^<>]+>|\[/?\w+\]")
_PIECE = re.compile(rf"{TAG.pattern}|\w+|\S")


@lru_cache(maxsize=1024)
def pieces(markup: str) -> tuple[str, ...]:
    """Return the tags, words and signs of some markup.

    >>> pieces("<call>\\n<function=")
    ('<call>', '<', 'function', '=')
    """
    return tuple(_PIECE.findall(markup))


@dataclass
class Cursor:
    """A position in a text. The methods that return False leave the position unchanged."""

    text: str = ""
    is_closed: bool = False  # No more text will arrive.
    position: int = 0

    def peek(self) -> Step[str]:
        """Return the next character, or "" at the end."""
        while self.position == len(self.text) and not self.is_closed:
            yield
        return self.text[self.position : self.position + 1]

    def next(self) -> Step[str]:
        """Consume the next character and return it, or "" at the end."""
        character = yield from self.peek()
        self.position += len(character)
        return character

    def run(self, belongs: Callable[[str], object]) -> Step[str]:
        """Consume characters as long as they belong, and return them."""
        start = self.position
        while (character := (yield from self.peek())) and belongs(character):
            self.position += 1
        return self.text[start : self.position]

    def take(self, literal: str) -> Step[bool]:
        """Consume exactly this text."""
        start = self.position
        for expected in literal:
            if (yield from self.next()) != expected:
                self.position = start
                return False
        return True

    def take_markup(self, markup: str) -> Step[bool]:
        """Consume markup with any whitespace before each of its pieces, and any id of a call."""
        start = self.position
        for piece in pieces(markup):
            yield from self.run(str.isspace)
            if not (yield from self.run(str.isalnum) if _is_id(piece) else self.take(piece)):
                self.position = start
                return False
        return True

    def sees(self, markup: str) -> Step[bool]:
        """Return whether markup that is not empty follows, without consuming it."""
        start = self.position
        is_found = bool(pieces(markup)) and (yield from self.take_markup(markup))
        self.position = start
        return is_found

    def find(self, literal: str, max_characters: int | None = None) -> Step[int]:
        """Return the position of the next occurrence of a text, or -1, without consuming it."""
        start = self.position
        end = None if max_characters is None else start + max_characters
        while (found := self.text.find(literal, start, end)) < 0:
            if self.is_closed or (end is not None and len(self.text) >= end):
                break
            start = max(start, len(self.text) - len(literal))
            yield
        return found


def _is_id(piece: str) -> bool:
    return piece == PROBE_CALL["id"] or piece.isdecimal()


def complete[T](step: Step[T]) -> T:
    """Return the result of a parser whose cursor is closed."""
    try:
        next(step)
    except StopIteration as end:
        result: T = end.value
        return result
    raise AssertionError("a parser waited for text after the end")
