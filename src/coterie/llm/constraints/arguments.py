"""Writes the grammar of a call's arguments in the syntax of the model's call format.

llguidance knows only JSON, so the other syntaxes are compiled here. The reader accepts a JSON
object in place of any of them, which is used for the schemas that a syntax cannot express exactly.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from typing import Any

from coterie.llm.constraints.lark import (
    ANYTHING,
    NOTHING,
    Grammar,
    avoiding,
    either,
    quote,
    without,
)
from coterie.llm.constraints.schema import BOUNDS, DEFINITIONS, MAX_DEPTH, Schema, as_mapping
from coterie.llm.responses.argument_types import properties, typed
from coterie.llm.responses.markup import ArgumentTags, CallFormat
from coterie.llm.responses.values import json_string

MAX_PROPERTIES = 64  # Each needs a bit in the parameter of a rule.
MAX_OPTIONS = 2000
_KEYWORDS = {
    "null": (),
    "boolean": (),
    "number": BOUNDS,
    "integer": BOUNDS,
    "string": ("pattern", "minLength", "maxLength"),
    "array": ("items", "prefixItems", "minItems", "maxItems"),
    "object": ("properties", "required", "additionalProperties"),
}
_KNOWN = {"type"}.union(*_KEYWORDS.values())
_TYPE_NAMES = {str: "string", bool: "boolean", int: "integer", float: "number", type(None): "null"}
_KEY = "[A-Za-z_][A-Za-z0-9_-]*"
_PLAIN_CHARACTER = r'[^"\\\x00-\x1f]'
_JSON_CHARACTER = rf'({_PLAIN_CHARACTER}|\\["\\bfnrt])'
# The reader would not take these for strings, if the argument may also have that other type.
_LOOKS_LIKE = {
    "number": r"\s*-?[0-9][0-9.eE+-]*\s*",
    "boolean": r"\s*([tT]rue|[fF]alse)\s*",
    "array": rf"\s*\[{ANYTHING}",
    "object": rf"\s*\{{{ANYTHING}",
}


class _NeedsJson(Exception):
    """The syntax cannot express the schema."""


def arguments(grammar: Grammar, calls: CallFormat, schema: Schema, declared: object) -> str:
    """Return an expression for the arguments of a tool.

    `schema` is the rewritten form of `declared`, from which the reader takes the types.
    """
    with suppress(_NeedsJson):
        if calls.syntax != "json":
            return _Compiler(grammar, calls, schema).arguments(properties(declared))
    return grammar.json(schema)


class _Compiler:
    def __init__(self, grammar: Grammar, calls: CallFormat, schema: Schema) -> None:
        self._grammar = grammar
        self._calls = calls
        self._schema = schema
        self._is_bare = calls.syntax == "bare"
        self._comma = grammar.terminal("/, ?/")
        self._rules: dict[str, str] = {}
        self._waiting: list[tuple[str, Any]] = []
        self._num_options = 0
        tags = calls.tags
        ends = (tags.after_value, tags.before_key) if tags else (calls.quote,)
        if grammar.vocabulary.altered.intersection(grammar.vocabulary.split(ends[0])):
            raise _NeedsJson
        self._markers = [each.strip() for each in ends if each.strip()]

    def arguments(self, types: Mapping[str, set[str]]) -> str:
        """Return an expression for all arguments. `types` are those that the reader expects."""
        if len(roots := [*self._options(self._schema)]) != 1:
            raise _NeedsJson
        root = roots[0]
        tags = self._calls.tags
        if self._is_bare:
            result = self._value(root)
        elif root.get("additionalProperties") is not False:
            raise _NeedsJson
        elif tags:
            result = self._members(root, lambda k, v: self._tagged(tags, k, v, types.get(k, set())))
        else:
            result = f'"(" {self._members(root, self._keyword_argument, self._comma)} ")"'
        rules = {}
        while self._waiting:  # A queue, because schemas may be recursive.
            name, schema = self._waiting.pop()
            rules[name] = either(map(self._one_type, self._options(schema)))
        for name, body in rules.items():
            self._grammar.define(name, body)
        return result

    def _options(self, schema: Any, depth: int = 0) -> Iterator[Schema]:
        """Divide a schema into constants, and schemas that each have one type."""
        node = {key: value for key, value in as_mapping(schema).items() if key != "$defs"}
        self._num_options += 1 + len(node.get("enum", ()))
        if depth > MAX_DEPTH or self._num_options > MAX_OPTIONS:
            raise _NeedsJson
        stated = node.get("type", [name for name in _KEYWORDS if name != "integer"])
        names = stated if isinstance(stated, list) else [stated]
        if node.keys() == {"$ref"}:
            target = self._schema["$defs"][node["$ref"].removeprefix(DEFINITIONS)]
            yield from self._options(target, depth + 1)
        elif node.keys() == {"anyOf"} and node["anyOf"]:
            for each in node["anyOf"]:
                yield from self._options(each, depth + 1)
        elif node.keys() - {"type"} in ({"enum"}, {"const"}):
            yield from _constants(node["enum"] if "enum" in node else [node["const"]], names)
        elif node.keys() <= _KNOWN and names:
            for name in names:
                yield {"type": name} | {key: node[key] for key in _KEYWORDS[name] if key in node}
        else:
            raise _NeedsJson

    def _members(self, node: Schema, member: Callable[[str, Any], str], comma: str = "") -> str:
        """Allow the declared properties in any order, but each only once."""
        declared = node.get("properties", {})
        required = {*node.get("required", ())}
        keys = sorted(declared, key=lambda key: key not in required)
        is_writable = all(re.fullmatch(_KEY, key) for key in keys)
        if not (is_writable and required <= declared.keys() and len(keys) <= MAX_PROPERTIES):
            raise _NeedsJson
        if not keys:
            return NOTHING
        rest = self._grammar.new_name()
        members = [self._grammar.rule(member(key, declared[key])) for key in keys]
        end = f"{NOTHING} %if is_ones([0:{len(required)}])" if required else NOTHING
        further = [
            f"{comma} {each} {rest}::set_bit({bit}) %if bit_clear({bit})"
            for bit, each in enumerate(members)
        ]
        self._grammar.define(f"{rest}::_", " | ".join([end, *further]))
        first = [f"{each} {rest}::{1 << bit:#x}" for bit, each in enumerate(members)]
        return self._grammar.rule(" | ".join(first if required else [*first, NOTHING]))

    def _keyword_argument(self, key: str, schema: Any) -> str:
        """Allow any JSON value, and Python's spelling of constants."""
        values = [
            self._grammar.json({**as_mapping(schema), "$defs": self._schema.get("$defs", {})})
        ]
        with suppress(_NeedsJson):
            options = [*self._options(schema)]
            values += ['"True"', '"False"'] * ({"type": "boolean"} in options)
            values += ['"None"'] * ({"type": "null"} in options)
        return f"{quote(key + '=')} {either(values)}"

    def _tagged(self, tags: ArgumentTags, key: str, schema: Any, types: set[str]) -> str:
        literal = self._grammar.literal
        options = [*self._options(schema)]
        strings = [each for each in options if each["type"] == "string"]
        others = [self._one_type(each) for each in options if each["type"] != "string"]
        constants = [each["const"] for each in strings if "const" in each]
        is_known = "string" in types or not as_mapping(schema)
        if (strings and not is_known) or any(typed(c, types) != json_string(c) for c in constants):
            raise _NeedsJson
        forms = []
        if strings:
            looks = [pattern for name, pattern in _LOOKS_LIKE.items() if name in types]
            if looks and any("maxLength" in each or "pattern" in each for each in strings):
                raise _NeedsJson
            text = without(either(map(self._raw_text, strings)), looks)
            before = literal(tags.before_key + key + tags.before_string)
            forms.append(f"{before} {literal(tags.after_value, text)}")
        if others:
            before = literal(tags.before_key + key + tags.before_other)
            forms.append(f"{before} {either(others)} {literal(tags.after_value)}")
        return either(forms)

    def _value(self, schema: Any) -> str:
        if (key := json.dumps(schema)) not in self._rules:
            self._rules[key] = self._grammar.new_name()
            self._waiting.append((self._rules[key], schema))
        return self._rules[key]

    def _one_type(self, node: Schema) -> str:
        grammar = self._grammar
        if node["type"] == "object":
            return f'"{{" {self._object(node)} "}}"'
        if node["type"] == "array":
            return f'"[" {self._items(node)} "]"'
        if node["type"] != "string":
            return grammar.json(node)
        if self._is_bare:
            mark = self._calls.quote
            return f"{grammar.literal(mark)} {grammar.literal(mark, self._raw_text(node))}"
        return self._json_string(node)

    def _object(self, node: Schema) -> str:
        colon = self._grammar.terminal("/: ?/")
        extra = node.get("additionalProperties")

        def member(key: str, schema: Any) -> str:
            return (
                f"{quote(key if self._is_bare else json.dumps(key))} {colon} {self._value(schema)}"
            )

        has_properties = node.get("properties") or node.get("required")
        if extra is False or (has_properties and extra is None):
            return self._members(node, member, self._comma)
        if has_properties:
            raise _NeedsJson
        key = self._json_string({})
        if self._is_bare:  # The reader also accepts a quoted key.
            key = either([f"/{_KEY}/", self._one_type({"type": "string"})])
        entry = f"{key} {colon} {self._value({} if extra is None else extra)}"
        return f"({entry} ({self._comma} {entry})*)?"

    def _items(self, node: Schema) -> str:
        low = node.get("minItems", 0)
        high = node.get("maxItems")
        item = node.get("items", {})
        if prefix := node.get("prefixItems"):
            if not low == high == len(prefix):
                raise _NeedsJson
            return f" {self._comma} ".join(map(self._value, prefix))
        if isinstance(item, list) or (high is not None and high < max(low, 1)):
            raise _NeedsJson
        value = self._value(item)
        count = f"{max(low - 1, 0)},{'' if high is None else high - 1}"
        items = value if high == 1 else f"{value} ({self._comma} {value}){{{count}}}"
        return items if low else f"({items})?"

    def _raw_text(self, node: Schema) -> str:
        """Return a terminal for a string without escapes, which cannot contain its own end."""
        if "const" in node:
            return self._constant(node["const"])
        return avoiding(_restricted(node, "(?s:.)"), self._markers)

    def _json_string(self, node: Schema) -> str:
        if "const" in node:
            return self._constant(json.dumps(node["const"], ensure_ascii=False))
        text = _restricted(node, _PLAIN_CHARACTER if "pattern" in node else _JSON_CHARACTER)
        return self._grammar.terminal(f'/"/ {avoiding(text, self._markers)} /"/')

    def _constant(self, text: str) -> str:
        if any(marker in text for marker in self._markers):
            raise _NeedsJson
        return quote(text)


def _constants(values: list[Any], types: list[str]) -> list[Schema]:
    found = [{"type": _TYPE_NAMES.get(type(value)), "const": value} for value in values]
    allowed = {*types, "integer"} if "number" in types else {*types}
    if not found or any(each["type"] not in allowed for each in found):
        raise _NeedsJson
    return found


def _restricted(node: Schema, character: str) -> str:
    """Return a terminal for the strings that have the schema's length and pattern."""
    low, high = node.get("minLength", 0), node.get("maxLength", "")
    if high != "" and high < low:
        raise _NeedsJson
    text = f"/{character}{{{low},{high}}}/"
    return f"({text} & /{_whole_match(node['pattern'])}/)" if "pattern" in node else text


def _whole_match(pattern: str) -> str:
    """Turn a pattern that is searched for into one that matches a whole text."""
    from llguidance import regex_to_lark

    signs = re.sub(r"\[\^?\]?[^\]]*\]", "x", re.sub(r"\\[^AzZbB]", "x", pattern))
    starts, ends = signs.startswith("^"), signs.endswith("$")
    if re.search(r"[$^\\]", signs[starts : len(signs) - ends]):
        raise _NeedsJson
    inner = regex_to_lark(pattern[starts : len(pattern) - ends], "dw")
    return f"{ANYTHING * (not starts)}({inner}){ANYTHING * (not ends)}"
