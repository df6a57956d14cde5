"""Checks each object by itself, against the schema and the CEL rules of its kind."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import cache
from importlib.resources import files
from pathlib import Path
from typing import Any

import yaml
from jsonschema import Draft202012Validator, ValidationError, validators
from kubernetes_validate.utils import all_versions, major_minor
from referencing import Registry

from coterie.config.validation import quoted_value
from coterie.deploy.check.manifests import DEFINITION, Manifest, Problem, unknown, value_at
from coterie.deploy.manifest_yaml import Fields
from coterie.errors import JobError
from coterie.machine.dependencies.private_names import missing_error

RULES = "x-kubernetes-validations"
RAY_API = "ray.io/v1"
ADD_DEFINITIONS = "Correct it, or pass the resource's definition with --crds."
NAME = {
    "title": "lower-case letters, digits, '-' and '.'",
    "pattern": r"^[a-z0-9][-a-z0-9.:]{0,252}$",
}
NAMED = {
    "required": ["metadata"],
    "properties": {"metadata": {"required": ["name"], "properties": {"name": NAME}}},
}
HEADER = {
    "apiVersion": {},
    "kind": {},
    "metadata": {"$ref": "#/$defs/io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta"},
}
POD = {"$ref": "#/$defs/io.k8s.api.core.v1.PodTemplateSpec"}
TYPE_WORDS = {
    **{"string": "text", "integer": "a whole number", "number": "a number"},
    **{"boolean": "true or false", "object": "a mapping", "array": "a list"},
}


class UndecidedRule(ValidationError):  # type: ignore[misc]
    """A rule that could not be evaluated, since the API server extends CEL."""


def defined_schemas(definition: Manifest) -> dict[tuple[str, str], Fields]:
    """Return the schemas of a CustomResourceDefinition, by apiVersion and kind."""
    group = definition.get("spec.group")
    kind = definition.get("spec.names.kind")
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
    fields = schema.get("properties", {})
    others = schema.get("additionalProperties")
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
        except celpy.evaluation.CELEvalError, celpy.celparser.CELParseError, ValueError:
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


_Validator = validators.extend(
    Draft202012Validator,
    {RULES: broken_rules},
    # Fields that are null are gone by now; what is left are empty items of lists.
    type_checker=Draft202012Validator.TYPE_CHECKER.redefine("null", lambda *_: False),
)


class Note(Problem):
    """Something that could not be checked."""


@dataclass(frozen=True)
class Schemas:
    """The kinds that a cluster knows, by apiVersion and kind."""

    version: str
    built_in: Mapping[tuple[str, str], Fields]
    defined: Mapping[tuple[str, str], Fields]

    @classmethod
    def load(cls, version: str = "", manifests: Iterable[Manifest] = ()) -> Schemas:
        """Load a Kubernetes version's schemas, by default the newest, and any custom resources."""
        versions = list(dict.fromkeys(map(major_minor, all_versions())))
        chosen = major_minor(version.removeprefix("v")) or versions[-1]
        if chosen not in versions:
            raise JobError(
                f"Kubernetes {version!r} is not supported. Choose a version from {versions[0]} to "
                f"{versions[-1]}, or upgrade kubernetes-validate."
            )
        built_in = {
            (f"{each['group']}/{each['version']}".lstrip("/"), each["kind"]): schema
            for schema in _types(chosen).values()
            for each in schema.get("x-kubernetes-group-version-kind", ())
        }
        definitions = [_read_definition(each) for each in manifests if each.kind == DEFINITION]
        return cls(chosen, built_in, {k: v for each in definitions for k, v in each.items()})

    def check(self, manifest: Manifest) -> Iterator[Problem]:
        """Yield the problems and notes for an object."""
        body = manifest.body
        key = (str(manifest.get("apiVersion", "?")), manifest.kind)
        if schema := self.built_in.get(key):
            yield from self._check(manifest, body, {"allOf": [schema, NAMED]})
        elif schema := self.defined.get(key):
            body = with_defaults(body, schema)
            yield from self._check(manifest, body, _with_header(schema))
            for pod in manifest.pods:  # a cluster notices these only when an operator makes pods
                yield from self._check(manifest, pod.template, POD, pod.path)
        elif key[0] == RAY_API and (spec := _own_schemas("kuberay_fields").get(manifest.kind)):
            schema = {"properties": {"spec": spec}, "required": ["spec"]}
            schema = _with_header({**schema, "additionalProperties": False})
            yield from self._check(manifest, body, schema, remedy=ADD_DEFINITIONS)
            text = (
                "Only the fields that Coterie writes were checked. Add --crds for KubeRay's own "
                "rules."
            )
            yield Note(**vars(manifest.problem("", text)))
        else:
            known = map(" ".join, [*self.built_in, *self.defined])
            what = f"an apiVersion and kind of Kubernetes {self.version}"
            yield manifest.problem("", unknown(what, " ".join(key), known, ADD_DEFINITIONS))

    def _check(
        self,
        manifest: Manifest,
        value: Any,
        schema: Fields,
        path: str = "",
        remedy: str = "Correct it.",
    ) -> Iterator[Problem]:
        # With an empty registry no reference is ever fetched.
        validator = _Validator({**schema, "$defs": _types(self.version)}, registry=Registry())
        for error in validator.iter_errors(value):
            field = ".".join(map(str, (path, *error.absolute_path)))
            found = "the given value" if manifest.kind == "Secret" else quoted_value(error.instance)
            problem = manifest.problem(field, _sentence(error, found, remedy))
            is_note = isinstance(error, UndecidedRule)
            yield Note(**vars(problem)) if is_note else problem


def _read_definition(definition: Manifest) -> dict[tuple[str, str], Fields]:
    try:
        return defined_schemas(definition)
    except AttributeError, KeyError, TypeError, ValueError:
        text = "The versions lack names or schemas. Export the definition from a cluster."
        raise JobError(str(definition.problem("spec.versions", text))) from None


def _with_header(schema: Fields) -> Fields:
    return {"allOf": [{**schema, "properties": {**schema.get("properties", {}), **HEADER}}, NAMED]}


@cache
def _own_schemas(name: str) -> Fields:
    schemas = yaml.safe_load(Path(__file__).with_name(f"{name}.yaml").read_bytes())
    return {kind: schema for kind, schema in schemas.items() if not kind.startswith("x-")}


@cache
def _types(version: str) -> dict[str, Fields]:
    """Load all types of a version, since `kubernetes_validate` stops at the first problem."""
    release = [each for each in all_versions() if major_minor(each) == version][-1]
    folder = files("kubernetes_validate") / "kubernetes-json-schema" / f"v{release}-local-strict"
    if not (file := folder / "_definitions.json").is_file():
        raise missing_error("kubernetes_validate", file.name)
    types: dict[str, Fields] = json.loads(file.read_bytes())["$defs"]
    for name, schema in types.items():
        if rules := _own_schemas("server_rules").get(name.rpartition(".")[2]):
            schema["allOf"] = [rules]
    # Older schemas also require onPodConditions, which excludes the rule's other field.
    types["io.k8s.api.batch.v1.PodFailurePolicyRule"]["required"] = ["action"]
    return types


def _sentence(error: ValidationError, found: str, remedy: str) -> str:
    wanted = error.validator_value
    value = error.instance
    match error.validator:
        case "additionalProperties":
            known = error.schema.get("properties", {})
            return unknown("a known field", min(value.keys() - known), known, remedy)
        case "required":
            missing = ", ".join(key for key in wanted if key not in value)
            return f"The field {missing} is missing. Add it."
        case "enum":
            return unknown(" or ".join(map(repr, wanted)), value, wanted)
        case "type":
            types = [wanted] if isinstance(wanted, str) else wanted
            words = " or ".join(TYPE_WORDS[each] for each in types if each in TYPE_WORDS)
            lacks_quotes = "string" in types and isinstance(value, int | float)
            return (
                f"The field needs {words}, not {found}. {'Quote' if lacks_quotes else 'Correct'} "
                "it."
            )
        case keyword if keyword in (RULES, "dependentRequired"):
            return str(error.message)
    what = error.schema.get("title") or f"a value with {error.validator} {wanted!s:.80}"
    return f"The field needs {what}, not {found}. Correct it."
