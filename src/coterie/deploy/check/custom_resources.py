"""Turns definitions of custom resources into JSON Schema, and evaluates their rules in CEL."""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import cache
from typing import Any

from jsonschema import ValidationError

from coterie.deploy.check.manifests import Manifest, value_at
from coterie.deploy.manifest_yaml import Fields

RULES = "x-kubernetes-validations"


class UndecidedRule(ValidationError):  # type: ignore[misc]
    """A rule that could not be evaluated: the API server has functions beyond those of CEL."""


def defined_schemas(definition: Manifest) -> dict[tuple[str, str], Fields]:
    """The schemas of a CustomResourceDefinition, by apiVersion and kind."""
    group, kind = definition.get("spec.group"), definition.get("spec.names.kind")
    return {
        (f"{group}/{each['name']}", kind): _closed(value_at(each, "schema.openAPIV3Schema", {}))
        for each in definition.get("spec.versions", ())
        if each.get("served")
    }


def _closed(schema: Fields) -> Fields:
    """The schema that refuses unknown fields, as kubectl asks the server to."""
    closed = dict(schema)
    if "properties" in schema:
        closed["properties"] = {key: _closed(each) for key, each in schema["properties"].items()}
    for key in ("items", "additionalProperties"):
        if isinstance(schema.get(key), dict):
            closed[key] = _closed(schema[key])
    for bound in ("Minimum", "Maximum"):  # flags in OpenAPI 3.0, numbers in JSON Schema
        if closed.pop(f"exclusive{bound}", False) and bound.lower() in closed:
            closed[f"exclusive{bound}"] = closed.pop(bound.lower())
    if schema.get("x-kubernetes-int-or-string"):
        closed["type"] = ["integer", "string"]
    open_flags = ("x-kubernetes-preserve-unknown-fields", "x-kubernetes-embedded-resource")
    if schema.get("type") == "object" and not any(map(schema.get, open_flags)):
        closed.setdefault("additionalProperties", False)
    return closed


def with_defaults(value: Any, schema: Any) -> Any:
    """The value as the server validates it: a required field may have a default.

    >>> with_defaults([{}], {"items": {"properties": {"replicas": {"default": 1}}}})
    [{'replicas': 1}]
    """
    if not isinstance(schema, dict) or not isinstance(value, dict | list):
        return value
    if isinstance(value, list):
        return [with_defaults(each, schema.get("items")) for each in value]
    fields, others = schema.get("properties", {}), schema.get("additionalProperties")
    defaults = {key: each["default"] for key, each in fields.items() if "default" in each}
    return {k: with_defaults(v, fields.get(k, others)) for k, v in (defaults | value).items()}


def broken_rules(_: Any, rules: list[Fields], value: Any, __: Any) -> Iterator[ValidationError]:
    """The keyword for rules, as jsonschema calls it; those that compare updates do not apply."""
    import celpy  # takes a second

    for rule in rules:
        if re.search(r"\boldSelf\b", text := rule["rule"]):
            continue
        try:
            holds = _program(text).evaluate({"self": celpy.adapter.json_to_cel(value)})
        except (celpy.evaluation.CELEvalError, celpy.celparser.CELParseError, ValueError):
            yield UndecidedRule(f"the rule {text} could not be evaluated; the cluster decides")
        else:
            if not holds:
                yield ValidationError(rule.get("message", f"expected {text}, found it false"))


@cache
def _program(rule: str) -> Any:
    import celpy

    environment = celpy.Environment()
    return environment.program(environment.compile(rule))
