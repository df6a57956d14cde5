"""Checks a JSON Schema, and rewrites it into the keywords that llguidance enforces.

Every value that the rewritten schema allows is valid under the original one.
"""

from __future__ import annotations

import itertools
import json
import re
from collections.abc import Mapping
from typing import Any
from urllib.parse import unquote

from coterie.llm.constraints.rules import Unenforceable
from coterie.llm.constraints.string_formats import FORMATS, UNRESTRICTED_FORMATS

Schema = dict[str, Any]

MAX_SCHEMA_BYTES = 100_000
MAX_DEPTH = 64  # of nested subschemas, also through references
# llguidance reads numbers as floats, and then as int64.
MAX_EXACT = 2**53
MAX_BOUND = 2**63 - 1
BOUND_MARGIN = 10_000  # more than the rounding error of a float up to `MAX_BOUND`
DEFINITIONS = "#/$defs/"

_ONE_SCHEMA = ("items", "additionalItems", "additionalProperties")
_LIST_OF_SCHEMAS = ("anyOf", "oneOf", "allOf", "prefixItems", "items")
_MAP_OF_SCHEMAS = ("properties", "patternProperties")
_COUNTS = ("minItems", "maxItems", "minLength", "maxLength", "minProperties", "maxProperties")
BOUNDS = ("minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum", "multipleOf")
_TYPES_OF_VALUES: dict[str, Any] = {
    **dict.fromkeys(_COUNTS, int),
    **dict.fromkeys(BOUNDS, int | float),
    **dict.fromkeys(("pattern", "format", "$ref"), str),
    **dict.fromkeys(("anyOf", "oneOf", "allOf", "prefixItems", "required", "enum"), list),
    **dict.fromkeys(_MAP_OF_SCHEMAS, dict),
    **dict.fromkeys(("additionalItems", "additionalProperties", "propertyNames"), dict | bool),
    **{"items": dict | bool | list, "type": str | list, "const": object},
}
# Any keyword that is in neither collection is an annotation, as the standard says.
_UNSUPPORTED = frozenset(
    {"not", "if", "contains", "dependencies", "dependentRequired", "dependentSchemas"}
    | {"unevaluatedItems", "unevaluatedProperties", "uniqueItems", "contentSchema"}
    | {"$dynamicRef", "$recursiveRef"}
)
_TYPES = ("null", "boolean", "integer", "number", "string", "array", "object")
_LOOKAROUND = re.compile(r"\(\?<?[=!]")


def enforceable(schema: Any) -> Schema:
    """Return the rewritten schema, in which all references point to its own `$defs`.

    >>> enforceable({"title": "A", "items": {"$ref": "#"}})["$defs"]
    {'0': {'items': {'$ref': '#/$defs/0'}}}
    """
    try:
        size_bytes = len(json.dumps(schema, ensure_ascii=False, allow_nan=False).encode())
    except RecursionError:
        raise _too_deep() from None
    except ValueError as error:
        raise Unenforceable(f"It is not valid JSON ({error}). Correct it.") from None
    if size_bytes > MAX_SCHEMA_BYTES:
        raise Unenforceable(
            f"It has {size_bytes:,} bytes, but the limit is {MAX_SCHEMA_BYTES:,}. Shorten it."
        )
    rewriter = _Rewriter(schema, max_steps=2000 + size_bytes // 2)
    root = as_mapping(rewriter.rewrite(schema, "#", 0))
    return {**root, "$defs": rewriter.definitions} if rewriter.definitions else root


def as_mapping(schema: Schema | bool) -> Schema:
    """Return the equivalent of `true` or `false` as a mapping."""
    return schema if isinstance(schema, dict) else {} if schema else {"enum": []}


def _too_deep() -> Unenforceable:
    return Unenforceable(f"It is nested more than {MAX_DEPTH} levels deep. Flatten it.")


def _unsupported(what: str, path: str) -> Unenforceable:
    return Unenforceable(
        f"It has {what} at {path:.200}. Remove that, and check it in your application."
    )


class _Rewriter:
    def __init__(self, root: Any, max_steps: int) -> None:
        self._root = root
        self._remaining_steps = max_steps
        self._names: dict[tuple[str, str | None], str] = {}
        self.definitions: dict[str, Schema | bool] = {}

    def rewrite(self, node: Any, path: str, depth: int, tag: str | None = None) -> Schema | bool:
        """Rewrite a subschema. `tag` is a property that becomes required."""
        if depth > MAX_DEPTH:
            raise _too_deep()
        if isinstance(node, bool):
            return node
        result = _checked_keywords(node, path)
        self._count(result)
        self._replace_property_names(result, path)
        for key, value in [*result.items()]:
            if key in _MAP_OF_SCHEMAS:
                result[key] = {
                    name: self.rewrite(each, f"{path}/{key}/{name}", depth + 1)
                    for name, each in value.items()
                }
            elif key in _LIST_OF_SCHEMAS and isinstance(value, list):
                self._rewrite_list(result, key, path, depth, tag)
            elif key in _ONE_SCHEMA:
                result[key] = self.rewrite(value, f"{path}/{key}", depth + 1)
        if "$ref" in result:
            result["$ref"] = self._define(result["$ref"], depth, tag)
        if tag in result.get("properties", ()) and tag not in result.get("required", ()):
            result["required"] = [*result.get("required", ()), tag]
        return _without_format(result, path)

    def _count(self, node: Schema) -> None:
        """Limit the work, because references can repeat a subschema exponentially often."""
        values = [node.get(key) for key in ("enum", "const", "pattern", "required")]
        self._remaining_steps -= 1 + len(str(values)) // 64 + len(_mapping(node.get("properties")))
        if self._remaining_steps < 0:
            raise Unenforceable("Its references repeat too many subschemas. Simplify it.")

    def _rewrite_list(self, node: Schema, key: str, path: str, depth: int, tag: str | None) -> None:
        options = node[key]
        new_key = key
        if key == "anyOf" and any(_mapping(each).get("type") == "number" for each in options):
            # Pydantic describes a Decimal as a number, or as a string with such a pattern.
            options = [
                o for o in options if not _LOOKAROUND.search(str(_mapping(o).get("pattern")))
            ]
        if key == "oneOf" and "anyOf" not in node and (found := self._discriminator(options)):
            new_key = "anyOf"
            tag = found
            del node[key]
        elif key not in ("anyOf", "oneOf"):
            tag = None
        node[new_key] = [
            self.rewrite(each, f"{path}/{key}/{index}", depth + 1, tag)
            for index, each in enumerate(options)
        ]

    def _define(self, reference: str, depth: int, tag: str | None) -> str:
        if (reference, tag) not in self._names:
            name = self._names[reference, tag] = str(len(self._names))
            self.definitions[name] = self.rewrite(self._find(reference), reference, depth + 1, tag)
            if self._leads_back(name):
                raise Unenforceable(f"{reference!r:.200} refers only to itself. Give it a type.")
        return DEFINITIONS + self._names[reference, tag]

    def _leads_back(self, name: str) -> bool:
        current = name
        while reference := _mapping(self.definitions.get(current)).get("$ref"):
            if (current := reference.removeprefix(DEFINITIONS)) == name:
                return True
        return False

    def _find(self, reference: str) -> Any:
        if reference != "#" and not reference.startswith("#/"):
            raise Unenforceable(
                f"It refers to {reference!r:.200}, but references are never fetched. Put the "
                f"definition into `$defs`, and refer to it as {DEFINITIONS}NAME."
            )
        node = self._root
        try:
            for part in unquote(reference).split("/")[1:]:
                key = part.replace("~1", "/").replace("~0", "~")
                node = node[int(key) if isinstance(node, list) else key]
        except LookupError, TypeError, ValueError:
            raise Unenforceable(
                f"It refers to {reference!r:.200}, which does not exist. Add that definition."
            ) from None
        return node

    def _resolved(self, node: Any) -> Schema:
        reference = _mapping(node).get("$ref")
        found = _mapping(self._find(reference) if isinstance(reference, str) else node)
        self._count(found)
        return found

    def _discriminator(self, options: list[Any]) -> str | None:
        """Return a property whose value tells all options apart, if there is one.

        llguidance accepts `oneOf` only in that case, but it does not look through references.
        """
        groups = [self._objects(option, 2) for option in options]
        if not (groups and all(groups)):
            return None
        for name in groups[0][0]:
            values = [[self._values(each.get(name)) for each in group] for group in groups]
            merged = [{*itertools.chain(*group)} for group in values]
            is_disjoint = sum(map(len, merged)) == len({*itertools.chain(*merged)})
            if is_disjoint and all(map(all, values)):
                return name
        return None

    def _objects(self, node: Any, num_levels: int) -> list[Schema]:
        """Return the properties of each object in a union, or nothing if it has other members."""
        node = self._resolved(node)
        if node.get("type") == "object":
            return [_mapping(node.get("properties"))]
        options = node.get("oneOf", node.get("anyOf"))
        if not num_levels or not isinstance(options, list):
            return []
        groups = [self._objects(each, num_levels - 1) for each in options]
        return [*itertools.chain(*groups)] if all(groups) else []

    def _values(self, node: Any) -> list[str | int]:
        node = self._resolved(node)
        values = [node["const"]] if "const" in node else node.get("enum")
        is_simple = isinstance(values, list) and all(isinstance(v, str | int) for v in values)
        return values if is_simple and values else []

    def _replace_property_names(self, node: Schema, path: str) -> None:
        """Express the keys of a mapping, such as `dict[Color, int]`, as its properties."""
        given = node.pop("propertyNames", True)
        if given is True:
            return
        names = _without_format(_checked_keywords(self._resolved(given), path), path)
        has_siblings = len(_checked_keywords(given, path)) > 1 and "$ref" in given
        if has_siblings or names.pop("type", "string") != "string":
            raise _unsupported("`propertyNames`", path)
        if not names:
            return
        if len(names) > 1 or node.keys() & _MAP_OF_SCHEMAS:
            raise _unsupported("`propertyNames` together with other rules for keys", path)
        value = node.pop("additionalProperties", True)
        if "pattern" in names:
            node["patternProperties"] = {names["pattern"]: value}
        elif keys := self._values(names):
            node["properties"] = {key: value for key in keys if isinstance(key, str)}
        elif names.keys() <= {"minLength", "maxLength"}:
            count = f"{names.get('minLength', 0)},{names.get('maxLength', '')}"
            node["patternProperties"] = {f"^.{{{count}}}$": value}
        else:
            raise _unsupported("`propertyNames`", path)
        node["additionalProperties"] = False


def _mapping(value: Any) -> Schema:
    return value if isinstance(value, dict) else {}


def _checked_keywords(node: Any, path: str) -> Schema:
    """Return the keywords of a subschema without its annotations."""
    if not isinstance(node, Mapping):
        raise Unenforceable(f"The value at {path:.200} is not a schema. Write it as an object.")
    for key in sorted(node.keys() & _UNSUPPORTED):
        if not (key == "uniqueItems" and (not node[key] or node.get("maxItems") in (0, 1))):
            raise _unsupported(f"`{key}`", path)
    if path != "#" and "$id" in node and '"$ref"' in json.dumps(node):
        raise _unsupported("an `$id` that changes the meaning of references", path)
    result = {key: value for key, value in node.items() if key in _TYPES_OF_VALUES}
    for key, value in result.items():
        if not _is_well_formed(key, value):
            raise Unenforceable(f"`{key}` at {path:.200} has an invalid value. Correct it.")
    if result.get("minProperties", 0) > max(1, len({*result.get("required", ())})):
        raise _unsupported("`minProperties`", path)  # A grammar cannot prevent a repeated key.
    if result.get("additionalItems") is not None and "prefixItems" in result:
        raise _unsupported("`additionalItems` together with `prefixItems`", path)
    if _has_inexact_number([result.get("const"), result.get("enum"), result.get("multipleOf")]):
        raise _unsupported("a constant beyond 2**53, which would be rounded,", path)
    for key in result.keys() & BOUNDS:
        if abs(result[key]) > MAX_EXACT:
            result[key] = _tightened(key, int(result[key]), path)
    return result


def _has_inexact_number(values: list[Any]) -> bool:
    while values:
        if isinstance(value := values.pop(), dict | list):
            values += value.values() if isinstance(value, dict) else value
        elif isinstance(value, int | float) and abs(value) > MAX_EXACT:
            return True
    return False


def _tightened(key: str, bound: int, path: str) -> int:
    """Move a large bound inwards, so that it still holds after it has been rounded."""
    sign = 1 if key.lower().endswith("maximum") else -1
    moved = sign * (min(sign * bound, MAX_BOUND) - BOUND_MARGIN)
    if abs(moved) > MAX_BOUND - BOUND_MARGIN:
        raise _unsupported(f"a `{key}` that allows no 64-bit integer", path)
    return moved


def _is_well_formed(key: str, value: Any) -> bool:
    if not isinstance(value, _TYPES_OF_VALUES[key]):
        return False
    if key == "type":
        return all(each in _TYPES for each in (value if isinstance(value, list) else [value]))
    if key == "required":
        return all(isinstance(each, str) for each in value)
    return key not in _COUNTS or (value >= 0 and not isinstance(value, bool))


def _without_format(node: Schema, path: str) -> Schema:
    name = node.pop("format", None)
    if name is None or name in UNRESTRICTED_FORMATS or node.get("type") in ("integer", "number"):
        return node
    if name not in FORMATS:
        raise _unsupported(f"the format {name!r:.50}", path)
    pattern = {"pattern": f"^({FORMATS[name]})$"}
    if "pattern" in node:
        return {**node, "allOf": [*node.get("allOf", ()), pattern]}
    return node | pattern
