"""The Kubernetes objects that are checked, the pods in them, and the problems that are found."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from difflib import get_close_matches
from functools import cached_property
from typing import Any

from coterie.deploy.manifest_yaml import Fields


@dataclass(frozen=True)
class Problem:
    """A mistake in a manifest, and its location.

    >>> print(Problem("a.yaml", "Service/a", "spec", "There are no ports."))
    a.yaml: Service/a: spec: There are no ports.
    """

    file: str
    object: str
    field: str
    text: str

    def __str__(self) -> str:
        return ": ".join(filter(None, (self.file, self.object, self.field, self.text)))


@dataclass(frozen=True)
class Manifest:
    """One Kubernetes object."""

    file: str
    body: Fields
    namespace: str = ""

    @property
    def kind(self) -> str:
        return str(self.body.get("kind", "?"))

    @property
    def name(self) -> str:
        return str(self.get("metadata.name", "?"))

    def get(self, path: str, default: Any = None) -> Any:
        """Return the field at a dotted path."""
        return value_at(self.body, path, default)

    def problem(self, field: str, text: str) -> Problem:
        """Create a problem for one of the object's fields."""
        return Problem(self.file, f"{self.kind}/{self.name}", field.strip("."), text)

    @cached_property
    def pods(self) -> list[Pod]:
        """The pods and pod templates anywhere in the object."""
        found = mappings_in(self.body)
        return [Pod(self, path, each) for path, each in found if value_at(each, "spec.containers")]


@dataclass(frozen=True)
class Pod:
    """A pod or a pod template."""

    owner: Manifest
    path: str
    template: Fields

    @property
    def spec(self) -> Fields:
        return dict(self.template["spec"])

    @property
    def labels(self) -> Fields:
        return dict(value_at(self.template, "metadata.labels", {}))

    @property
    def containers(self) -> list[Fields]:
        """All containers, including init containers."""
        return [*self.spec.get("initContainers", ()), *self.spec["containers"]]

    def problem(self, text: str, container: Fields | None = None) -> Problem:
        """Create a problem for the pod, or for one of its containers."""
        return self.owner.problem(
            f"container {container['name']}" if container else self.path, text
        )


def ports_of(containers: Iterable[Fields]) -> set[int | str]:
    """Return the numbers and names of the containers' ports."""
    ports = [port for container in containers for port in container.get("ports", ())]
    return {port[key] for port in ports for key in ("containerPort", "name") if key in port}


def value_at(value: Any, path: str, default: Any = None) -> Any:
    """Return the field at a dotted path in nested mappings.

    >>> value_at({"a": {"b": 1}}, "a.b"), value_at({"a": 3}, "a.b")
    (1, None)
    """
    for key in path.split("."):
        if not isinstance(value, dict) or key not in value:
            return default
        value = value[key]
    return value


def mappings_in(value: Any, path: str = "") -> Iterator[tuple[str, Fields]]:
    """Yield every mapping in a value, with its path."""
    if isinstance(value, dict):
        yield path, value
    if isinstance(value, dict | list):
        for key, inner in value.items() if isinstance(value, dict) else enumerate(value):
            yield from mappings_in(inner, f"{path}.{key}")


def unknown(what: str, found: object, known: Iterable[object], remedy: str = "Correct it.") -> str:
    """Say that a value is not `what`, and suggest a similar known value or else the remedy.

    >>> unknown("a port", "htpp", ["http"])
    "'htpp' is not a port. Did you mean 'http'?"
    """
    similar = get_close_matches(str(found), sorted(map(str, known)), n=1, cutoff=0.75)
    advice = f"Did you mean {similar[0]!r}?" if similar else remedy
    return f"{found!r:.80} is not {what}. {advice}"
