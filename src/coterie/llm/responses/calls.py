"""Parses tool calls in a `CallFormat`, and reports their arguments as JSON while they arrive."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import replace

from coterie.llm.responses.argument_types import properties, typed
from coterie.llm.responses.cursor import TAG, Cursor, Step, pieces
from coterie.llm.responses.events import CallArguments, CallEnd, CallStart, Event
from coterie.llm.responses.markup import NAME, ArgumentTags, CallFormat
from coterie.llm.responses.values import (
    Malformed,
    ValueParser,
    escaped,
    is_word_character,
    json_string,
)

# This ends the opening of a format in which the name and the arguments share a JSON object.
_OBJECT_START = re.compile(r'(?:\[\s*)?\{[^{}]*"(\w+)":\s*"$')
_AFTER_CALL = ("", *"<[]{},;")


class CallParser:
    """Parses the calls of one response. Its methods raise `Malformed`."""

    def __init__(
        self,
        cursor: Cursor,
        call_format: CallFormat,
        schemas: Mapping[str, object],
        emit: Callable[[Event], None],
    ) -> None:
        self._cursor = cursor
        self._format = call_format
        self._schemas = schemas
        self._emit = emit
        self._values = ValueParser(cursor, self._write, call_format.syntax != "json")
        self._values = replace(self._values, quote=call_format.quote)
        self._object = _OBJECT_START.search(call_format.opening)
        self._opening = call_format.opening[: self._object.start() if self._object else None]
        self.unparsed = 0  # the position after the last complete call
        self.is_in_call = False

    @property
    def marker(self) -> str:
        """The markup that starts calls, or "" if only the start of a response can be a call."""
        opening = self._opening.strip()
        return tag[0] if (tag := TAG.match(opening)) else opening if len(opening) > 1 else ""

    def calls(self) -> Step[None]:
        """Parse one or more calls from their opening to their closing."""
        self.unparsed = self._cursor.position
        yield from self._values.expect(self._opening)
        if self._object:
            yield from self._objects(self._object[1])
            yield from self._close(re.split(r"\}\s*\]?", self._format.closing, maxsplit=1)[-1])
            return
        while True:
            yield from self._call((yield from self._name()), self._format.middle)
            if not (yield from self._continues()):
                return

    def call_to(self, name: str, header_end: str) -> Step[None]:
        """Parse the body of a section whose header has named a tool."""
        yield from self._call(name, self._format.middle.partition(header_end)[2])
        yield from self._close(self._format.closing)

    def _call(self, name: str, middle: str) -> Step[None]:
        """Parse what follows a name, up to the end of the arguments."""
        cursor = self._cursor
        syntax = self._format.syntax
        yield from self._values.expect(middle.replace(NAME, name))
        if (yield from cursor.take_markup("{")):
            self._start(name)
            is_json = syntax != "bare"
            values = ValueParser(cursor, self._write) if is_json else self._values
            yield from values.members(":", "}")
        elif self._format.tags:
            self._start(name)
            yield from self._tagged(self._format.tags, properties(self._schemas[name]))
        elif syntax == "python" and (yield from cursor.take("(")):
            self._start(name)
            yield from self._values.members("=", ")")
        else:
            raise Malformed
        yield from self._end()

    def _close(self, closing: str) -> Step[None]:
        """Consume the closing, or as much of it as the model has written."""
        for piece in pieces(closing):
            if not (yield from self._cursor.take_markup(piece)):
                break

    def _continues(self) -> Step[bool]:
        """Consume the separator before another call, or else the closing."""
        cursor = self._cursor
        closing = self._format.closing
        separator = self._format.separator
        if (yield from cursor.take_markup(closing)):
            return False
        if separator is not None and (yield from cursor.take_markup(separator)):
            yield from cursor.run(str.isspace)
            return bool((yield from cursor.peek()))
        yield from self._close(closing)
        return False

    def _name(self) -> Step[str]:
        cursor = self._cursor
        yield from cursor.run(str.isspace)
        start = cursor.position
        for name in sorted(self._schemas, key=len, reverse=True):
            if (yield from cursor.take(name)) and not (yield from cursor.run(is_word_character)):
                return name
            cursor.position = start
        raise Malformed

    def _objects(self, name_key: str) -> Step[None]:
        if not (yield from self._cursor.take_markup("[")):
            yield from self._one_object(name_key)
            return
        if (yield from self._cursor.sees("]")):
            raise Malformed
        silent = ValueParser(self._cursor, len)
        yield from silent.items("]", lambda: self._one_object(name_key))

    def _one_object(self, name_key: str) -> Step[None]:
        """Parse an object that has the name and the arguments, in either order."""
        silent = ValueParser(self._cursor, len)
        argument_keys = {"arguments", "parameters", *re.findall(r"\w+", self._format.middle)[-1:]}
        name, keys, early = "", list[str](), list[str]()

        def member() -> Step[None]:
            nonlocal name
            key = yield from silent.key()
            yield from silent.expect(":")
            if (key := "arguments" if key in argument_keys else key) in keys:
                raise Malformed
            keys.append(key)
            if key == name_key:
                if (name := (yield from silent.key())) not in self._schemas:
                    raise Malformed
            elif key == "arguments":
                yield from silent.expect("{")
                if name:
                    self._start(name)
                write = self._write if name else early.append
                yield from replace(silent, write=write).members(":", "}")
            else:
                yield from silent.value()

        yield from silent.expect("{")
        yield from silent.items("}", member)
        if not name or ("arguments" not in keys and len(keys) > 1):
            raise Malformed
        if not self.is_in_call:
            self._start(name)
            self._write("".join(early))
        yield from self._end()

    def _tagged(self, tags: ArgumentTags, missing: dict[str, set[str]]) -> Step[None]:
        cursor = self._cursor
        seen = set[str]()
        separator = ""
        after_key = tags.before_string.strip()[0]
        while (yield from cursor.take_markup(tags.before_key)):
            key = (yield from cursor.run(lambda each: each not in (after_key, "\n"))).strip()
            if not key or key in seen:
                raise Malformed
            seen.add(key)
            types = missing.pop(key, set())
            if (yield from cursor.take_markup(before := tags.before_string)):
                types = types if tags.before_other == before else {"string"}
            else:
                yield from self._values.expect(before := tags.before_other)
                types = types if types == {"string"} else types - {"string"}
            yield from cursor.take(before[len(before.rstrip()) :])
            # Models write an empty tag for an argument that they do not set.
            is_unset = types and "string" not in types and (yield from self._is_empty(tags))
            if is_unset and "null" not in types:
                continue
            self._write(f"{separator}{json_string(key)}: ")
            separator = ", "
            if is_unset:
                self._write("null")
            else:
                yield from self._tagged_value(tags, types, missing)
        if not (yield from self._sees_end()):
            raise Malformed

    def _tagged_value(
        self, tags: ArgumentTags, types: set[str], missing: Mapping[str, object]
    ) -> Step[None]:
        """Stream a string, and hold back any other value until its end."""
        cursor = self._cursor
        held = ""
        is_streamed = False
        while not (yield from self._ends_value(tags)):
            if (yield from self._starts_argument(tags, missing)):
                raise Malformed  # The model has left out the end of this value.
            if not (character := (yield from cursor.next())):
                raise Malformed
            held += character
            if is_streamed or (types - {"null"} == {"string"} and len(held.strip()) > len("null")):
                self._write('"' * (not is_streamed) + escaped(held))
                held = ""
                is_streamed = True
        self._write('"' if is_streamed else typed(held, types))

    def _is_empty(self, tags: ArgumentTags) -> Step[bool]:
        """Consume a value and its end if it is blank."""
        start = self._cursor.position
        yield from self._cursor.run(str.isspace)
        if (yield from self._ends_value(tags)):
            return True
        self._cursor.position = start
        return False

    def _ends_value(self, tags: ArgumentTags) -> Step[bool]:
        """Consume the end of a value. Unless markup follows it, it is a part of the value."""
        cursor = self._cursor
        start = self._cursor.position
        after = tags.after_value
        yield from cursor.take(after[: len(after) - len(after.lstrip())])
        if (yield from cursor.take(after.strip())) and (
            (yield from cursor.sees(tags.before_key)) or (yield from self._sees_end())
        ):
            return True
        cursor.position = start
        return False

    def _starts_argument(self, tags: ArgumentTags, keys: Mapping[str, object]) -> Step[bool]:
        cursor = self._cursor
        start = self._cursor.position
        is_key = (yield from cursor.take(tags.before_key)) and (
            (yield from cursor.run(is_word_character)) in keys
        )
        cursor.position = start
        return is_key

    def _sees_end(self) -> Step[bool]:
        for markup in self._format.closing, self._format.separator or "":
            if (yield from self._cursor.sees("".join(pieces(markup)[:1]))):
                return True
        return False

    def _start(self, name: str) -> None:
        self.is_in_call = True
        self._emit(CallStart(name))
        self._write("{")

    def _write(self, text: str) -> None:
        self._emit(CallArguments(text))

    def _end(self) -> Step[None]:
        """Write the last brace only now, so that the arguments of a broken call are not JSON."""
        following = (yield from self._cursor.peek()).strip()
        if following not in _AFTER_CALL and not (yield from self._sees_end()):
            raise Malformed  # A quote that is not escaped may have ended the arguments too early.
        self._write("}")
        self._emit(CallEnd())
        self.is_in_call = False
        self.unparsed = self._cursor.position
