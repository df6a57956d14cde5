"""Reads the types of a tool's arguments from its JSON Schema, for formats that do not show them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from coterie.llm.responses.values import as_json, json_string

_TYPES = {str: "string", bool: "boolean", int: "number", float: "number", list: "array"}
_TYPES |= {dict: "object", type(None): "null"}
_COMBINATIONS = ("anyOf", "oneOf", "allOf")


def properties(schema: object) -> dict[str, set[str]]:
    """Return the types that each argument may have. The set is empty if the schema does not say.

    >>> properties({"properties": {"a": {"$ref": "#/$defs/A"}}, "$defs": {"A": {"enum": ["x"]}}})
    {'a': {'string'}}
    """
    found: dict[str, set[str]] = {}
    for each in _alternatives(schema, schema):
        listed = each.get("properties")
        for key, value in listed.items() if isinstance(listed, Mapping) else ():
            found.setdefault(key, set()).update(*map(_own_types, _alternatives(value, schema)))
    return found


def typed(text: str, types: set[str]) -> str:
    """Return the JSON of an argument. A text that is no value of another allowed type is a string.

    >>> typed("3", {"number"}), typed("3", {"string", "null"}), typed("many", {"number"})
    ('3', '"3"', '"many"')
    """
    if (value := as_json(text)) is None:
        return json_string(text)
    kind = {'"': "string", "[": "array", "{": "object", "n": "null", "t": "boolean", "f": "boolean"}
    found = kind.get(value[0], "number")
    is_string = found == "string" or ("string" in types and found not in types)
    return json_string(text) if is_string else value


def _own_types(schema: Mapping[str, Any]) -> set[str]:
    stated = schema.get("type")
    names = [each for each in (stated if isinstance(stated, list) else [stated]) if each]
    values = [schema["const"]] if "const" in schema else schema.get("enum")
    if isinstance(values, list):
        names += [_TYPES.get(type(value), "string") for value in values]
    return {"number" if name == "integer" else str(name) for name in names}


def _alternatives(schema: object, root: object) -> list[Mapping[str, Any]]:
    """Return a schema and those that it combines or refers to within the same document."""
    found: dict[int, Mapping[str, Any]] = {}
    waiting = [schema]
    while waiting:
        if not isinstance(each := waiting.pop(), Mapping) or id(each) in found:
            continue
        found[id(each)] = each
        for name in _COMBINATIONS:
            waiting += each[name] if isinstance(each.get(name), list) else []
        if isinstance(reference := each.get("$ref"), str) and reference.startswith("#/"):
            target = root
            for key in reference.split("/")[1:]:
                target = target.get(key) if isinstance(target, Mapping) else None
            waiting.append(target)
    return [*found.values()]
