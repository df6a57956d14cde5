"""Checks that the objects, keys, volumes, ports and variables that a pod refers to exist."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator

from coterie.deploy.check.manifests import Manifest, Pod, Problem, mappings_in, ports_of, unknown
from coterie.deploy.check.references import Namespace
from coterie.deploy.manifest_yaml import Fields
from coterie.deploy.quantities import parse_quantity

REFERENCES = {  # the kind that a field refers to
    **dict.fromkeys(("secret", "secretRef", "secretKeyRef", "imagePullSecrets"), "Secret"),
    **dict.fromkeys(("configMap", "configMapRef", "configMapKeyRef"), "ConfigMap"),
    "persistentVolumeClaim": "PersistentVolumeClaim",
}
VARIABLE = re.compile(r"\$\$|\$\(([A-Za-z_]\w*)\)")


def check_pod(pod: Pod, namespace: Namespace) -> Iterator[Problem]:
    """Yield the problems of a pod that has passed its schema."""
    yield from _check_objects(pod, namespace)
    volumes = [volume["name"] for volume in pod.spec.get("volumes", ())]
    yield from map(pod.problem, _repeated("volume", volumes))
    names = [each["name"] for each in pod.containers]
    yield from map(pod.problem, _repeated("container", names))
    for path, fields in mappings_in(
        pod.owner.get("spec.podFailurePolicy"), "spec.podFailurePolicy"
    ):
        if (name := fields.get("containerName", names[0])) not in names:
            yield pod.owner.problem(path, unknown("a container of the pod", name, names))
    for spread in pod.spec.get("topologySpreadConstraints", ()):
        if not namespace.selected(labels := spread.get("labelSelector", {})):
            yield pod.problem(f"No pods match the spread constraint {labels}. Correct it.")
    claims = pod.owner.get("spec.volumeClaimTemplates", ())
    volumes += [claim.get("metadata", {}).get("name") for claim in claims]
    for container in pod.containers:
        for text in (*_check_names(container, volumes), *_check_resources(container)):
            yield pod.problem(text, container)


def stored_values(manifest: Manifest) -> Fields:
    """Return the contents of a Secret or ConfigMap, by key."""
    parts = (manifest.get(field, {}) for field in ("data", "stringData", "binaryData"))
    return {key: value for part in parts for key, value in part.items()}


def _check_objects(pod: Pod, namespace: Namespace) -> Iterator[Problem]:
    for path, fields in mappings_in(pod.spec, f"{pod.path}.spec"):
        kind = REFERENCES.get(path.rstrip(".0123456789").rpartition(".")[2])
        if kind is None or fields.get("optional"):
            continue
        name = fields.get("name") or fields.get("secretName") or fields.get("claimName", "")
        yield from namespace.dangling(pod.owner, path, kind, name)
        if target := namespace.find(kind, name):
            known = stored_values(target)
            for key in (each.get("key") for each in (fields, *fields.get("items", ()))):
                if key is not None and key not in known:
                    yield pod.owner.problem(path, unknown(f"a key of {kind}/{name}", key, known))


def _check_names(container: Fields, volumes: list[str]) -> Iterator[str]:
    mounts = container.get("volumeMounts", ())
    yield from _repeated("mountPath", [mount["mountPath"] for mount in mounts])
    for mount in mounts:
        if mount["name"] not in volumes:
            yield unknown("a volume of the pod", mount["name"], volumes)
    ports = ports_of([container])
    for path, action in mappings_in(container):
        is_probe = path.endswith((".httpGet", ".tcpSocket"))
        if is_probe and action["port"] not in ports and (ports or isinstance(action["port"], str)):
            yield unknown(f"one of the container's ports, in {path[1:]}", action["port"], ports)
    variables = [variable["name"] for variable in container.get("env", ())]
    words = [*container.get("command", ()), *container.get("args", ())]
    for name in VARIABLE.findall(" ".join(words)):
        # A lower-case name is a shell's command substitution.
        if name.isupper() and name not in variables and "envFrom" not in container:
            yield unknown("a variable in env", name, variables)


def _check_resources(container: Fields) -> Iterator[str]:
    resources = container.get("resources", {})
    for name, request in resources.get("requests", {}).items():
        limit = resources.get("limits", {}).get(name)
        if "/" in name and (limit is None or parse_quantity(request) != parse_quantity(limit)):
            yield f"The limit of {name} must equal its request of {request}, not {limit}."
        elif limit is not None and parse_quantity(request) > parse_quantity(limit):
            yield f"The request of {request} {name} exceeds the limit of {limit}. Raise the limit."


def _repeated(what: str, names: list[str]) -> Iterator[str]:
    for name, count in Counter(names).items():
        if count > 1:
            yield f"The {what} {name!r} occurs {count} times. Rename all but one."
