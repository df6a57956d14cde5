"""Reads the objects that `kubectl apply` would send, from a folder or a file."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any, Literal

from pydantic import BaseModel, ConfigDict

from coterie.config.validation import quoted_value, validate
from coterie.deploy.check.manifests import Manifest, Problem, value_at
from coterie.deploy.manifest_yaml import read_documents
from coterie.errors import JobError

KUSTOMIZATIONS = ("kustomization.yaml", "kustomization.yml", "Kustomization")
RENDER = "For other kustomize features, check the output of: kubectl kustomize DIR > all.yaml"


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
