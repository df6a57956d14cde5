"""Checks the references of objects and pods: names, labels, keys, volumes and ports."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from coterie.deploy.check.manifests import (
    Manifest,
    Pod,
    Problem,
    mappings_in,
    ports_of,
    unknown,
    value_at,
)
from coterie.deploy.kubernetes.conventions import EXISTING
from coterie.deploy.manifest_yaml import Fields
from coterie.deploy.needs import parse_quantity

REFERENCES = {  # the kind that a field refers to
    **dict.fromkeys(("secret", "secretRef", "secretKeyRef", "imagePullSecrets"), "Secret"),
    **dict.fromkeys(("configMap", "configMapRef", "configMapKeyRef"), "ConfigMap"),
    "persistentVolumeClaim": "PersistentVolumeClaim",
}
VARIABLE = re.compile(r"\$\$|\$\(([A-Za-z_]\w*)\)")


@dataclass(frozen=True)
class Namespace:
    """Objects that can refer to one another."""

    manifests: Sequence[Manifest]

    def find(self, kind: str, name: str) -> Manifest | None:
        """Return the object with this kind and name, or None."""
        return next((m for m in self.manifests if (m.kind, m.name) == (kind, name)), None)

    def selected(self, selector: Fields) -> list[Pod]:
        """Return the pods that a label selector matches."""
        return [pod for m in self.manifests for pod in m.pods if matches(selector, pod.labels)]

    def dangling(self, user: Manifest, field: str, kind: str, name: str) -> Iterator[Problem]:
        """Yield a problem unless an object is in the files or is annotated as existing."""
        existing = user.get("metadata.annotations", {}).get(EXISTING, "").replace(",", " ").split()
        if not self.find(kind, name) and f"{kind}/{name}" not in existing:
            known = [each.name for each in self.manifests if each.kind == kind]
            remedy = f"If the cluster has it, add {kind}/{name} to the annotation {EXISTING}."
            yield user.problem(field, unknown(f"a {kind} in these files", name, known, remedy))


def matches(selector: Fields, labels: Fields) -> bool:
    """Check whether a label selector matches the labels.

    >>> matches({"matchExpressions": [{"key": "a", "operator": "NotIn", "values": ["1"]}]}, {})
    True
    """

    def holds(key: str, operator: str, values: Sequence[str] = ()) -> bool:
        is_there = labels.get(key) in values if operator.endswith("In") else key in labels
        return is_there == (operator in ("In", "Exists"))

    has_labels = selector.get("matchLabels", {}).items() <= labels.items()
    return has_labels and all(holds(**each) for each in selector.get("matchExpressions", ()))


def check_references(manifest: Manifest, namespace: Namespace) -> Iterator[Problem]:
    """Yield an object's invalid references, apart from those of its pods."""
    if (first := namespace.find(manifest.kind, manifest.name)) and first is not manifest:
        yield manifest.problem("", f"It is also defined in {first.file}. Remove one of the two.")
    selector = manifest.get("spec.selector", {})
    match manifest.kind:
        case "Deployment" | "DaemonSet" | "StatefulSet":
            yield from _selects(manifest, "spec.selector", selector, Namespace([manifest]))
        case "PodDisruptionBudget":
            yield from _selects(manifest, "spec.selector", selector, namespace)
        case "Service" if selector:
            ports = [p.get("targetPort", p["port"]) for p in manifest.get("spec.ports", ())]
            yield from _selects(manifest, "spec", {"matchLabels": selector}, namespace, ports)
        case "NetworkPolicy":
            yield from _check_policy(manifest, namespace)
        case "HorizontalPodAutoscaler":
            yield from _check_autoscaler(manifest, namespace)
        case "RayJob" if not manifest.get("spec.rayClusterSpec"):
            name = manifest.get("spec.clusterSelector", {}).get("ray.io/cluster", "")
            yield from namespace.dangling(manifest, "spec.clusterSelector", "RayCluster", name)
    for path, fields in mappings_in(manifest.body):
        least, most = fields.get("minReplicas"), fields.get("maxReplicas")
        if isinstance(least, int) and isinstance(most, int) and least > most:
            text = f"minReplicas is {least}, but maxReplicas is only {most}. Raise maxReplicas."
            yield manifest.problem(path, text)


def _selects(
    manifest: Manifest,
    field: str,
    selector: Fields,
    namespace: Namespace,
    ports: Sequence[int | str] = (),
) -> Iterator[Problem]:
    """Check that a selector matches some pods, and that these have the ports."""
    if not (pods := namespace.selected(selector)):
        labels = selector.get("matchLabels", selector)
        yield manifest.problem(field, f"No pods have {labels}. Correct the labels.")
        return
    known = ports_of(container for pod in pods for container in pod.containers)
    for port in ports:
        if port not in known:
            yield manifest.problem(field, unknown("a port of the selected pods", port, known))


def _check_policy(policy: Manifest, namespace: Namespace) -> Iterator[Problem]:
    rules = policy.get("spec.ingress", ())
    ports = [port for rule in rules for port in rule.get("ports", ()) if "endPort" not in port]
    single_ports = [port["port"] for port in ports if "port" in port]
    yield from _selects(policy, "spec", policy.get("spec.podSelector", {}), namespace, single_ports)
    for peer in (peer for rule in rules for peer in rule.get("from", ())):
        if peer.keys() == {"podSelector"}:  # pods of other namespaces are not in the files
            yield from _selects(policy, "spec.ingress.from", peer["podSelector"], namespace)


def _check_autoscaler(autoscaler: Manifest, namespace: Namespace) -> Iterator[Problem]:
    reference = autoscaler.get(field := "spec.scaleTargetRef")
    yield from namespace.dangling(autoscaler, field, reference["kind"], reference["name"])
    if not (target := namespace.find(reference["kind"], reference["name"])):
        return
    if (found := reference.get("apiVersion")) != (expected := target.get("apiVersion")):
        yield autoscaler.problem(field, unknown(f"the apiVersion {expected}", found, ()))
    containers = [container for pod in target.pods for container in pod.spec["containers"]]
    for metric in autoscaler.get("spec.metrics", ()):
        if value_at(metric, "resource.target.type") != "Utilization":
            continue
        name = metric["resource"]["name"]
        for each in containers:
            if not any(value_at(each, f"resources.{key}.{name}") for key in ("requests", "limits")):
                text = f"The container {each['name']} has no request for {name}."
                yield autoscaler.problem("spec.metrics", f"{text} Add one to measure utilization.")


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
