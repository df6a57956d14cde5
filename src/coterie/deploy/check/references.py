"""Checks the references between the objects of a namespace: names, labels and ports."""

from __future__ import annotations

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
