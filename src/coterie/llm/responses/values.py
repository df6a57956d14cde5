"""Translates values in JSON or in a Python-like syntax into JSON, without evaluating anything."""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Callable
from dataclasses import dataclass, replace

from coterie.llm.responses.cursor import Cursor, Step, complete

MAX_DEPTH = 64
_JSON_WORD = re.compile(r"true|false|null|-?(0|[1-9][0-9]*)(\.[0-9]+)?([eE][+-]?[0-9]+)?")
_PYTHON_WORDS = {"True": "true", "False": "false", "None": "null"}
_ESCAPES = dict(zip('"\\bfnrt', '"\\\b\f\n\r\t', strict=True))
_PYTHON_ESCAPES = {**_ESCAPES, "'": "'", "\n": ""}
_SURROGATE = re.compile("[\ud800-\udfff]")
_NUM_HEX_DIGITS = {"x": 2, "u": 4, "U": 8}


class Malformed(Exception):
    """The text is not a call, or ends before the call does."""


def json_string(text: str) -> str:
    """Return a text as JSON. Surrogates are escaped, because UTF-8 cannot encode them."""
    written = json.dumps(text, ensure_ascii=False)
    return _SURROGATE.sub(lambda found: f"\\u{ord(found[0]):04x}", written)


def escaped(text: str) -> str:
    """Return a text as it is written between JSON's quotes."""
    return json_string(text)[1:-1]


def is_word_character(character: str) -> bool:
    """Return whether a character can be a part of a name or a number."""
    return character.isalnum() or character in "_-+.$"


@dataclass(frozen=True)
class ValueParser:
    """Writes JSON as soon as it is certain. Its methods raise `Malformed`."""

    cursor: Cursor
    write: Callable[[str], object]
    is_lenient: bool = False  # also reads Python's strings and constants, and keys without quotes
    quote: str = ""  # surrounds strings that have no escapes

    def expect(self, markup: str) -> Step[None]:
        """Consume markup that must follow."""
        if not (yield from self.cursor.take_markup(markup)):
            raise Malformed

    def value(self, depth: int = 0) -> Step[None]:
        """Translate any value."""
        if depth > MAX_DEPTH:
            raise Malformed
        if (yield from self.cursor.take_markup("{")):
            self.write("{")
            yield from self.members(":", "}", depth)
            self.write("}")
        elif (yield from self.cursor.take_markup("[")):
            self.write("[")
            yield from self.items("]", lambda: self.value(depth + 1))
            self.write("]")
        elif not (yield from self._string()):
            word = yield from self.cursor.run(is_word_character)
            word = _PYTHON_WORDS.get(word, word) if self.is_lenient else word
            # Without a following character, the number may have been cut off.
            if not _JSON_WORD.fullmatch(word) or not (yield from self.cursor.peek()):
                raise Malformed
            self.write(word)

    def members(self, assignment: str, end: str, depth: int = 0) -> Step[None]:
        """Translate keys and values up to the `end` of an object, and write no braces."""

        def member() -> Step[None]:
            key = yield from self.key()
            yield from self.expect(assignment)
            self.write(f"{json_string(key)}: ")
            yield from self.value(depth + 1)

        yield from self.items(end, member)

    def items(self, end: str, item: Callable[[], Step[None]]) -> Step[None]:
        """Parse items that are separated by commas, and their `end`."""
        is_first = True
        while not (yield from self.cursor.take_markup(end)):
            if not is_first:
                yield from self.expect(",")
                if self.is_lenient and (yield from self.cursor.take_markup(end)):
                    return
                self.write(", ")
            yield from item()
            is_first = False

    def key(self) -> Step[str]:
        """Return a string or, in a lenient syntax, a word."""
        written: list[str] = []
        if (yield from replace(self, write=written.append)._string()):
            return str(json.loads("".join(written)))
        if self.is_lenient and (word := (yield from self.cursor.run(is_word_character))):
            return word
        raise Malformed

    def _string(self) -> Step[bool]:
        yield from self.cursor.run(str.isspace)
        for quote in (self.quote, '"""', "'''", '"', "'") if self.is_lenient else ('"',):
            if quote and (yield from self.cursor.take(quote)):
                self.write('"')
                while not (yield from self._ends_string(quote)):
                    if not (character := (yield from self.cursor.next())):
                        raise Malformed
                    if character == "\\" and quote != self.quote:
                        character = yield from self._escape()
                    self.write(escaped(character))
                self.write('"')
                return True
        return False

    def _ends_string(self, quote: str) -> Step[bool]:
        cursor = self.cursor
        start = self.cursor.position
        if not (yield from cursor.take(quote)):
            return False
        # Some templates escape nothing, so their models write an apostrophe as in 'it's'.
        is_in_word = quote == "'" and (yield from cursor.run(is_word_character))
        if is_in_word and (yield from cursor.peek()) != "=":
            cursor.position = start
            return False
        cursor.position = start + len(quote)
        return True

    def _escape(self) -> Step[str]:
        code = yield from self.cursor.next()
        if code == "u" or (self.is_lenient and code in _NUM_HEX_DIGITS):
            digits = ""
            for _ in range(_NUM_HEX_DIGITS[code]):
                digits += (yield from self.cursor.next()) or " "
            if not re.fullmatch("[0-9a-fA-F]+", digits) or int(digits, 16) > sys.maxunicode:
                raise Malformed
            return chr(int(digits, 16))
        if self.is_lenient:
            return _PYTHON_ESCAPES.get(code, "\\" + code)
        if code != "/" and code not in _ESCAPES:
            raise Malformed
        return _ESCAPES.get(code, code)


def as_json(text: str) -> str | None:
    """Return the JSON of a text that is one JSON value or Python literal, or else None.

    >>> as_json("{'k': [True, None]}"), as_json("open('file')")
    ('{"k": [true, null]}', None)
    """
    for is_lenient in (False, True):
        cursor = Cursor(text + " ", is_closed=True)
        written = list[str]()
        try:
            complete(ValueParser(cursor, written.append, is_lenient).value())
        except Malformed:
            continue
        if cursor.text[cursor.position :].isspace():
            return "".join(written)
    return None
