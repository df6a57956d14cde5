"""Reads the objects that `kubectl apply` would send, and describes their pods and problems."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from difflib import get_close_matches
from functools import cached_property
from pathlib import Path
from typing import Any, Literal

from pydantic import BaseModel, ConfigDict

from coterie.config.validation import quoted_value, validate
from coterie.deploy.manifest_yaml import Fields, read_documents
from coterie.errors import JobError

DEFINITION = "CustomResourceDefinition"
KUSTOMIZATIONS = ("kustomization.yaml", "kustomization.yml", "Kustomization")
RENDER = "For other kustomize features, check the output of: kubectl kustomize DIR > all.yaml"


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


class Kustomization(BaseModel):
    """The kustomization keys that do not change references between objects."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    apiVersion: Literal["kustomize.config.k8s.io/v1beta1"] | None = None
    kind: Literal["Kustomization"] | None = None
    resources: list[str]
    namespace: str = ""
    images: list[dict[Literal["name", "newName", "newTag", "digest"], str]] = []


def read_manifests(path: Path) -> tuple[list[Manifest], list[Problem]]:
    """Return the objects at a path and the read errors, or raise if there are neither."""
    found = list(_read(path, "", ())) if path.exists() else []
    if not found:
        raise JobError(f"There are no Kubernetes objects in {path}. Check the path.")
    manifests = [each for each in found if isinstance(each, Manifest)]
    return manifests, [each for each in found if isinstance(each, Problem)]


def _read(path: Path, namespace: str, parents: tuple[Path, ...]) -> Iterator[Manifest | Problem]:
    try:
        if path.resolve() in parents:
            raise JobError("The folder lists itself as a resource. Remove that entry.")
        if path.is_dir():
            yield from _read_folder(path, namespace, (*parents, path.resolve()))
        else:
            yield from _objects(read_documents(path), path, namespace)
    except JobError as error:
        yield Problem(str(path), "", "", str(error))


def _objects(documents: list[Any], path: Path, namespace: str) -> Iterator[Manifest]:
    for body in documents:
        if not isinstance(body, dict):
            raise JobError(f"{quoted_value(body)} is not a Kubernetes object with a kind.")
        if body.get("kind") == "List" and isinstance(body.get("items"), list):
            yield from _objects(body["items"], path, namespace)
        else:
            own_namespace = str(value_at(body, "metadata.namespace", ""))
            yield Manifest(str(path), body, namespace or own_namespace)


def _read_folder(
    folder: Path, namespace: str, parents: tuple[Path, ...]
) -> Iterator[Manifest | Problem]:
    files = sorted(p for p in folder.glob("[!.]*") if p.suffix in (".yaml", ".yml", ".json"))
    if path := next((folder / n for n in KUSTOMIZATIONS if (folder / n).is_file()), None):
        kustomization = _read_kustomization(path)
        files = [folder / name for name in kustomization.resources]
        namespace = namespace or kustomization.namespace
    for file in files:
        yield from _read(file, namespace, parents)


def _read_kustomization(path: Path) -> Kustomization:
    try:
        data: Any = next(iter(read_documents(path)), {})
    except JobError as error:
        raise JobError(f"{path.name}: {error}") from None
    try:
        return validate(Kustomization, data, path.name, "a plain kustomization", "correct it")
    except JobError as error:
        raise JobError(f"{str(error).rstrip('.')}. {RENDER}") from None
