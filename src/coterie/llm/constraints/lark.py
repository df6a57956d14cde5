"""Writes grammars in llguidance's dialect of Lark.

An expression is a string. A terminal is an expression that has no rules and no special tokens.
The lexer takes the longest match and never goes back, so a free text and the marker that ends it
must be one terminal.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping
from typing import Any

from coterie.llm.constraints.matcher import Vocabulary
from coterie.llm.constraints.rules import Unenforceable
from coterie.llm.constraints.schema import DEFINITIONS, Schema

MAX_GRAMMAR_BYTES = 1_000_000
ANYTHING = "(?s:.*)"
NOTHING = '""'
# Whitespace is bounded, because a small model would otherwise write it forever.
COMPACT = {"whitespace_flexible": False, "item_separator": ", ?", "key_separator": ": ?"}
INDENTED = {"whitespace_pattern": r" |\n[ \t]{0,24}"}
PADDING = r"/[ \n]{0,4}/"

_REFERENCE = re.compile(rf'"\$ref": "{re.escape(DEFINITIONS)}(\d+)"')


def escape(text: str) -> str:
    """Return a regular expression that matches exactly this text.

    >>> print(escape("</a b>"))
    \\x3c\\x2fa\\x20b\\x3e
    """
    return "".join(c if c.isalnum() or not c.isascii() else f"\\x{ord(c):02x}" for c in text)


def quote(text: str) -> str:
    """Return the terminal that matches exactly this text."""
    return f"/{escape(text)}/" if text else NOTHING


def either(options: Iterable[str]) -> str:
    """Return an expression that matches any of the options."""
    return f"({' | '.join(options)})"


def without(terminal: str, patterns: Iterable[str]) -> str:
    """Remove the texts that match any of these regular expressions from a terminal."""
    excluded = "|".join(patterns)
    return f"({terminal} & ~/{excluded}/)" if excluded else terminal


def containing(pattern: str) -> str:
    """Return a regular expression for the texts in which a pattern occurs."""
    return f"{ANYTHING}{pattern}{ANYTHING}"


def avoiding(terminal: str, markers: Iterable[str]) -> str:
    """Remove the texts that contain any of the markers from a terminal.

    Unlike `without`, this needs no negation, which exhausts the lexer beside a maximum length.
    """
    for marker in markers:
        first = escape(marker[0])
        rest = ""
        for each in map(escape, reversed(marker[1:].partition(marker[0])[0])):
            rest = f"([^{first}{each}][^{first}]*{f'|{each}{rest}' if rest else ''})?"
        terminal += f" & /[^{first}]*{f'({first}{rest})*' if rest else ''}/"
    return f"({terminal})"


class Grammar:
    """The rules of a grammar that is being written. `constants` has the texts that it forces."""

    def __init__(self, vocabulary: Vocabulary, constants: str) -> None:
        self.vocabulary = vocabulary
        # llguidance tokenizes forced text itself, which fails if the tokens spell something else.
        self._lines = [] if vocabulary.spells(constants) else ['%llguidance {"no_forcing": true}']
        self._size_bytes = 0
        self._names: dict[tuple[str, str], str] = {}
        self._num_names = 0

    def text(self, start: str) -> str:
        """Return the finished grammar."""
        return "\n".join([f"start: {start}", *self._lines, ""])

    def new_name(self, prefix: str = "r") -> str:
        """Reserve the name of a rule, which lets the rule refer to itself."""
        self._num_names += 1
        return f"{prefix}{self._num_names}"

    def define(self, name: str, body: str) -> None:
        self._size_bytes += len(body)
        if self._size_bytes > MAX_GRAMMAR_BYTES:
            raise Unenforceable(
                f"The grammar has more than {MAX_GRAMMAR_BYTES:,} bytes. Simplify the schemas, or "
                "send fewer tools."
            )
        self._lines.append(f"{name}: {body}")

    def rule(self, body: str, prefix: str = "r") -> str:
        """Return the name of a rule with this body."""
        if (prefix, body) not in self._names:
            self._names[prefix, body] = self.new_name(prefix)
            self.define(self._names[prefix, body], body)
        return self._names[prefix, body]

    def terminal(self, body: str) -> str:
        """Return the name of a terminal with this body, which the lexer matches as a whole."""
        return self.rule(body, "T")

    def literal(self, text: str, after: str = "") -> str:
        """Return an expression for a text with special tokens, optionally after a terminal."""
        parts = self.vocabulary.split(text)
        items = [f"<[{part}]>" if isinstance(part, int) else quote(part) for part in parts]
        if after and parts and isinstance(parts[0], str):
            items[0] = self.terminal(f"{after} {items[0]}")
        elif after:
            items.insert(0, self.terminal(after))
        return " ".join(items) or NOTHING

    def json(self, schema: Schema, style: Mapping[str, Any] = COMPACT) -> str:
        """Return a rule for the JSON values that a rewritten schema allows."""
        own = {key: value for key, value in schema.items() if key != "$defs"}
        used: dict[str, Any] = {}
        waiting = [own]
        while waiting:
            for name in _REFERENCE.findall(json.dumps(waiting.pop())):
                if name not in used and name in schema.get("$defs", ()):
                    used[name] = schema["$defs"][name]
                    waiting.append(used[name])
        return self.rule("%json " + json.dumps({**own, "$defs": used, "x-guidance": style}))
