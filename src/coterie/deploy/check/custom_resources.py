"""Converts CustomResourceDefinitions to JSON Schema, and evaluates their CEL rules."""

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
    """A rule that could not be evaluated, since the API server extends CEL."""


def defined_schemas(definition: Manifest) -> dict[tuple[str, str], Fields]:
    """Return the schemas of a CustomResourceDefinition, by apiVersion and kind."""
    group, kind = definition.get("spec.group"), definition.get("spec.names.kind")
    return {
        (f"{group}/{each['name']}", kind): _closed(value_at(each, "schema.openAPIV3Schema", {}))
        for each in definition.get("spec.versions", ())
        if each.get("served")
    }


def _closed(schema: Fields) -> Fields:
    """Make a schema reject unknown fields, as kubectl's strict validation does."""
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
    """Fill in defaults, as the API server does before it checks for required fields.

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
    """Validate CEL rules as a jsonschema keyword, skipping the rules about updates."""
    import celpy  # takes a second

    for rule in rules:
        if re.search(r"\boldSelf\b", text := rule["rule"]):
            continue
        try:
            holds = _program(text).evaluate({"self": celpy.adapter.json_to_cel(value)})
        except (celpy.evaluation.CELEvalError, celpy.celparser.CELParseError, ValueError):
            yield UndecidedRule(
                f"The rule {text} could not be evaluated here. The cluster will check it."
            )
        else:
            if not holds:
                yield ValidationError(rule.get("message", f"The rule {text} is violated."))


@cache
def _program(rule: str) -> Any:
    import celpy

    environment = celpy.Environment()
    return environment.program(environment.compile(rule))
