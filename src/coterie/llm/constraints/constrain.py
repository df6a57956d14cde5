"""Gives a request the grammar that enforces its response format, tools and tool choice."""

from __future__ import annotations

import functools
import json
import logging
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

from coterie.llm.constraints.arguments import arguments
from coterie.llm.constraints.lark import Grammar
from coterie.llm.constraints.matcher import Vocabulary, vocabulary_of
from coterie.llm.constraints.response import ResponseGrammar
from coterie.llm.constraints.rules import OutputRules, Unenforceable
from coterie.llm.constraints.schema import DEFINITIONS, Schema, as_mapping, enforceable
from coterie.llm.generation.request import Constraint, InvalidRequest, Request
from coterie.llm.responses.markup import Markup

MAX_TOOLS = 256
_OBJECT_KEYWORDS = {"type", "properties", "required", "$defs"}

_LOGGER = logging.getLogger("coterie.serving")


def constrained(
    request: Request,
    rules: OutputRules,
    markup: Markup,
    tokenizer: Any,
    end_tokens: Collection[int],
) -> Request:
    """Return a request whose response follows the rules. This can block for a few seconds.

    Raises:
        InvalidRequest: If the rules cannot be enforced.
    """
    if markup.calls is None:
        if rules.must_call:
            raise InvalidRequest(
                "The model's chat template has no format for tool calls, so a call cannot be "
                "required. Remove `tool_choice`, or give the model a template with tools.",
                "tool_choice",
            )
        rules = replace(rules, tools=())
    if rules.is_free:
        return request
    if rules.must_call:
        rules = replace(rules, schema=None)
    with _blaming("tools" if rules.schema is None else "response_format", _subject(rules)):
        if len(rules.functions) > MAX_TOOLS:
            raise Unenforceable(f"There are more than {MAX_TOOLS} tools. Send fewer.")
        vocabulary = vocabulary_of(tokenizer, end_tokens)
        grammar = _checked_grammar(vocabulary, rules, markup)
    return replace(request, constraint=Constraint(grammar, _thought_token(vocabulary, markup)))


def _thought_token(vocabulary: Vocabulary, markup: Markup) -> int | None:
    """Return the token that only opens a thought.

    A model that wants to answer in prose must not be pushed into a thought that it cannot end.
    """
    first = vocabulary.split(markup.thought.opening.strip())[0] if markup.thought else None
    others = vocabulary.split(repr(replace(markup, thought=None)))
    return first if isinstance(first, int) and first not in others else None


def _subject(rules: OutputRules) -> str:
    if rules.schema is None:
        return "A tool's schema"
    return "The schema of the response or a tool" if rules.tools else "The response's schema"


@contextmanager
def _blaming(parameter: str, subject: str) -> Iterator[None]:
    try:
        yield
    except Unenforceable as error:
        raise InvalidRequest(f"{subject} cannot be enforced. {error}", parameter) from None


def _checked_grammar(vocabulary: Vocabulary, rules: OutputRules, markup: Markup) -> str:
    """Return the first grammar that compiles. Tools that are not strict need not be exact."""
    with _blaming("response_format", "The response's schema"):
        schema = None if rules.schema is None else enforceable(rules.schema)
    exact = {each["name"]: _tool_schema(each) for each in rules.functions}
    lax = {f["name"]: _outline(f) for f in rules.functions if not f.get("strict")}
    # Each attempt is simpler than the one before.
    for schemas, is_native in (exact, True), (exact, False):
        try:
            return _grammar(vocabulary, rules, markup, schema, schemas, is_native)
        except Unenforceable as error:
            failure = error
    grammar = _grammar(vocabulary, rules, markup, schema, exact | lax, is_native=False)
    _warn_once("the tools", str(failure))
    return grammar


def _grammar(
    vocabulary: Vocabulary,
    rules: OutputRules,
    markup: Markup,
    schema: Schema | None,
    tool_schemas: Mapping[str, Schema],
    is_native: bool,
) -> str:
    grammar = Grammar(vocabulary, json.dumps([schema, tool_schemas], ensure_ascii=False))
    tools = {}
    if markup.calls is not None:
        calls = markup.calls if is_native else replace(markup.calls, syntax="json")
        for function in rules.functions:
            name = function["name"]
            tools[name] = arguments(grammar, calls, tool_schemas[name], function.get("parameters"))
    text = ResponseGrammar(grammar, markup, rules, tools).text(schema)
    vocabulary.check(text)
    return text


def _tool_schema(function: Mapping[str, Any]) -> Schema:
    name = function["name"]
    parameters = function.get("parameters")
    with _blaming("tools", f"The schema of the tool {name!r:.100}"):
        try:
            return _of_arguments(enforceable({} if parameters is None else parameters))
        except Unenforceable as error:
            if function.get("strict"):
                raise
            _warn_once(f"the tool {name!r:.100}", str(error))
            return _outline(function)


def _of_arguments(schema: Schema) -> Schema:
    """Narrow a schema to objects. Unless it allows further arguments explicitly, there are none."""
    if schema.keys() == {"$ref", "$defs"}:
        target = schema["$defs"][schema["$ref"].removeprefix(DEFINITIONS)]
        schema = {**as_mapping(target), "$defs": schema["$defs"]}
    if "object" not in schema.get("type", "object"):
        raise Unenforceable("Arguments are always an object. Set its `type` to `object`.")
    is_declared = {*schema.get("required", ())} <= schema.get("properties", {}).keys()
    is_closed = is_declared and schema.keys() <= _OBJECT_KEYWORDS
    return {**schema, "type": "object"} | ({"additionalProperties": False} if is_closed else {})


def _outline(function: Mapping[str, Any]) -> Schema:
    """Return a schema that keeps only the names of the arguments, and their simple types."""
    try:
        parameters = function["parameters"]
        declared = {
            name: {"type": each["type"]} if "type" in as_mapping(each) else {}
            for name, each in parameters["properties"].items()
        }
        outline = {"properties": declared, "required": parameters.get("required", [])}
        return _of_arguments(enforceable(outline))
    except Unenforceable, LookupError, TypeError, AttributeError:
        return {"type": "object"}


@functools.lru_cache(256)
def _warn_once(subject: str, reason: str) -> None:
    _LOGGER.warning(
        "Only the names and types of the arguments are enforced for %s, because `strict` is not "
        "set and the full schema cannot be enforced. %s",
        *(subject, reason),
    )
