"""Writes the grammar of a whole response: its thought, and then its text or its calls."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence

from coterie.llm.constraints.lark import (
    ANYTHING,
    COMPACT,
    INDENTED,
    NOTHING,
    PADDING,
    Grammar,
    containing,
    either,
    escape,
    quote,
    without,
)
from coterie.llm.constraints.rules import OutputRules, Unenforceable
from coterie.llm.constraints.schema import Schema
from coterie.llm.responses.calls import CallParser
from coterie.llm.responses.cursor import Cursor, pieces
from coterie.llm.responses.markup import NAME, THINK, CallFormat, Markup, Thought

_CONTENT_TYPE = "<|constrain|>"  # Models with channels write this, although templates do not.


class ResponseGrammar:
    """`tools` has an expression for the arguments of each tool that may be called."""

    def __init__(
        self, grammar: Grammar, markup: Markup, rules: OutputRules, tools: Mapping[str, str]
    ) -> None:
        self._grammar = grammar
        self._markup = markup
        self._rules = rules
        self._tools = tools
        self._literal = grammar.literal
        self._marker = ""
        if markup.calls and tools:
            self._marker = CallParser(Cursor(), markup.calls, {}, lambda _: None).marker
        is_text_free = rules.schema is None and not rules.must_call
        self._thought = markup.thought or (THINK if is_text_free else None)

    def text(self, schema: Schema | None) -> str:
        """Return the grammar. `schema` is the rewritten schema of the text."""
        markup = self._markup
        options = []
        is_sectioned = bool(markup.answer_opening)
        opening = self._literal(markup.answer_opening.lstrip(), PADDING) if is_sectioned else ""
        if not self._rules.must_call:
            options.append(
                f"{opening} {self._free_text() if schema is None else self._json(schema)}"
            )
        if markup.calls and self._tools:
            options.append(self._calls(markup.calls, follows_text=schema is None))
        return self._grammar.text(f"{self._reasoning()} {either(options)}")

    def _reasoning(self) -> str:
        thought = self._thought
        state = self._markup.thought_state
        if thought is None or state == "closed":
            return ""
        # A thought may draft calls, so it may have any of their special tokens.
        calls = self._markup.calls
        drafted = repr(calls) if calls and not self._markup.answer_opening else ""
        body = self._up_to(thought.closing.strip(), drafted)
        if state == "open":
            return body
        return f"({self._literal(thought.opening.strip(), PADDING)} {body})?"

    def _up_to(self, end: str, markup: str = "", excluded: Sequence[str] = ()) -> str:
        """Return any text and then `end`. It may have the special tokens of `markup`."""
        text, tokens = self._text_parts("".join(pieces(end)[:1]), markup, excluded)
        return f"{_repeated(self._grammar.terminal(text), tokens)} {self._literal(end, text)}"

    def _text_parts(self, end: str, markup: str, excluded: Sequence[str]) -> tuple[str, list[int]]:
        """Return a terminal for texts without a marker, and the special tokens between those."""
        vocabulary = self._grammar.vocabulary
        tokens = {*vocabulary.visible, *(t for t in vocabulary.split(markup) if isinstance(t, int))}
        tokens -= {*vocabulary.split(end), *vocabulary.end_tokens}
        if excluded and self._thought:
            tokens -= {*vocabulary.split(self._thought.opening + self._thought.closing)}
        patterns = [*excluded, containing(_spelled(end))] if end else excluded
        return without(f"/{ANYTHING}/", patterns), sorted(tokens)

    def _free_text(self) -> str:
        thought = self._thought
        end = (
            pieces(thought.closing)[0] if thought and self._markup.answer_opening else self._marker
        )
        text, tokens = self._text_parts(end, "", self._other_starts())
        text = self._grammar.terminal(text)
        return f"{_repeated(text, tokens)} {text}"

    def _other_starts(self) -> list[str]:
        """Return patterns for what the reader does not take for text at the start of an answer."""
        thought: Thought = self._thought or THINK
        starts = [_spelled(thought.opening), _spelled(thought.closing)]
        if (calls := self._markup.calls) and self._is_unmarked:
            names = f"({'|'.join(map(escape, self._tools))})"
            is_object = calls.opening.endswith('"')
            starts.append(
                rf'[\[{{]{ANYTHING}"{names}"'
                if is_object
                else rf"{_spelled(calls.opening)}\s*{names}\W"
            )
        return [rf"\s*{start}{ANYTHING}" for start in starts]

    @property
    def _is_unmarked(self) -> bool:
        """Whether calls have no marker, so that only the start of an answer can be one."""
        return bool(self._tools) and not (self._marker or self._markup.answer_opening)

    def _json(self, schema: Schema) -> str:
        if calls := self._markup.calls if self._is_unmarked else None:
            _check_distinct(schema, calls)
        style = COMPACT if self._is_unmarked else INDENTED
        return f"{self._grammar.terminal(PADDING)} {self._grammar.json(schema, style)}"

    def _calls(self, calls: CallFormat, follows_text: bool) -> str:
        markup = self._markup
        opening = calls.opening.lstrip()
        before = ""
        follows_text = follows_text and not self._rules.must_call
        if markup.answer_opening:
            first = self._call(calls, calls.opening)
            if follows_text and markup.thought and markup.preamble_opening:
                preamble = self._up_to(markup.thought.closing.strip())
                before = f"({self._literal(markup.preamble_opening)} {preamble})?"
        elif follows_text and self._marker and opening.startswith(self._marker):
            before = self._up_to(self._marker, excluded=self._other_starts())
            first = self._call(calls, opening.removeprefix(self._marker))
        elif self._is_unmarked and self._rules.schema is not None:
            before, first = self._grammar.terminal(PADDING), self._call_like_json(calls)
        else:
            first = self._call(calls, opening, PADDING)
        further = ""
        separator = calls.separator if self._rules.allows_several_calls else None
        if separator is not None and self._before_end(separator) == separator:
            further = f"{self._call(calls, separator)}*"
        return f"{before} {first} {further} {self._literal(self._before_end(calls.closing))}"

    def _before_end(self, markup: str) -> str:
        """Return the part of a template's text that precedes the first stop token."""
        vocabulary = self._grammar.vocabulary
        for text, token in vocabulary.special.items():
            if token in vocabulary.end_tokens:
                markup = markup.partition(text)[0]
        return markup

    def _call(self, calls: CallFormat, opening: str, after: str = "") -> str:
        options = []
        for name, arguments in self._tools.items():
            heads = self._heads(opening, name, calls.middle.replace(NAME, name))
            options.append(f"{either(self._literal(each, after) for each in heads)} {arguments}")
        return self._grammar.rule(" | ".join(options))

    def _heads(self, opening: str, name: str, middle: str) -> list[str]:
        """Return the ways to write what precedes the arguments."""
        heads = [opening + name + middle]
        channel, space, rest = middle.partition(" ")
        header_end = self._markup.header_end
        if header_end and space and rest.endswith(header_end):  # The channel may also come first.
            heads.append(f"{channel}{opening}{name} {rest}")
            if _CONTENT_TYPE in self._grammar.vocabulary.special:
                heads.append(f"{channel}{opening}{name} {_CONTENT_TYPE}{rest}")
        return heads

    def _call_like_json(self, calls: CallFormat) -> str:
        """Divide a call into JSON's lexemes, so that the lexer does not choose it over a text."""
        options = []
        for name, arguments in self._tools.items():
            head = calls.opening + name + calls.middle.replace(NAME, name)
            lexemes = re.findall(r'"[^"]*"|[^\s"\[{:,]+|\S', head)
            items = [f"/{each} ?/" if each in ":," else quote(each) for each in lexemes]
            options.append(f"{' '.join(items)} {arguments}")
        return either(options)


def _spelled(markup: str) -> str:
    """Return a regular expression for the ways in which the reader accepts some markup."""
    return r"\s*".join(map(escape, pieces(markup)))


def _repeated(text: str, tokens: Sequence[int]) -> str:
    return f"({text} <[{','.join(map(str, tokens))}]>)*" if tokens else NOTHING


def _check_distinct(schema: Schema, calls: CallFormat) -> None:
    """Refuse a schema whose values the reader could take for calls that have no marker."""
    reserved = {"arguments", "parameters", *re.findall(r"\w+", calls.middle)}
    own = {*schema.get("required", ())} - {*re.findall(r"\w+", calls.opening)}
    is_closed = schema.get("additionalProperties") is False and "patternProperties" not in schema
    if not (is_closed and own) or reserved & schema.get("properties", {}).keys():
        raise Unenforceable(
            "This model writes calls as plain JSON, which could be confused with the response. "
            "Remove `tools`, or use an object with `additionalProperties: false`, a required "
            "property other than `name`, and no property named `parameters` or `arguments`."
        )
