"""Checks that pods fit on a cluster's nodes, if nothing else runs there."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from coterie.deploy.check.manifests import Manifest, Pod, Problem, read_manifests, value_at
from coterie.deploy.manifest_yaml import Fields
from coterie.deploy.needs import format_bytes, parse_quantity
from coterie.errors import JobError

Amounts = Counter[str]  # in thousandths, by resource


@dataclass(frozen=True)
class Node:
    """A node, and the resources that it has left."""

    labels: Fields
    taints: Sequence[Fields]  # only those that keep pods away
    free: Amounts


def read_nodes(path: Path) -> list[Node]:
    """Read the nodes that kubectl has listed, or raise `JobError`."""
    try:
        nodes = [_node(each) for each in read_manifests(path)[0] if each.kind == "Node"]
    except AttributeError, JobError, KeyError, TypeError, ValueError:
        nodes = []
    if not nodes:
        raise JobError(
            f"{path} is not a list of nodes. Write one with: kubectl get nodes -o yaml > nodes.yaml"
        )
    return nodes


def count_replicas(pod: Pod, manifests: Sequence[Manifest]) -> int:
    """Return how many pods start from a template."""
    owner = pod.owner
    parent, is_worker, rest = pod.path.partition(".workerGroupSpecs.")
    if is_worker:
        group = owner.get(f"{parent[1:]}.workerGroupSpecs")[int(rest.partition(".")[0])]
        return int(max(group.get("replicas", 0), group.get("minReplicas", 0)))
    for each in manifests:
        target = each.get("spec.scaleTargetRef", {})
        if (target.get("kind"), target.get("name")) == (owner.kind, owner.name):
            return int(each.get("spec.minReplicas", 1))
    return int(owner.get("spec.replicas", 1))


def check_scheduling(manifests: Sequence[Manifest], nodes: Sequence[Node]) -> Iterator[Problem]:
    """Place the pods on the nodes, and yield a problem for those that find no room."""
    groups = [(pod, count_replicas(pod, manifests)) for each in manifests for pod in each.pods]
    groups.sort(key=lambda group: (group[1], _requests(group[0])["memory"]))
    for pod, num_pods in (group for group in groups if group[1]):
        requests = _requests(pod)
        for num_placed in range(num_pods):
            fitting = [node for node in nodes if _num_fitting(pod, node, node.free)]
            if not fitting:
                yield pod.owner.problem("", _explain(pod, num_pods, num_placed, nodes))
                break
            # The largest group comes last, so the others must leave it as much room as they can.
            costs = [_num_displaced(groups[-1][0], node, requests) for node in fitting]
            fitting[costs.index(min(costs))].free.subtract(requests)


def _node(manifest: Manifest) -> Node:
    taints = [
        {"key": each["key"], "value": each.get("value", ""), "effect": each["effect"]}
        for each in manifest.get("spec.taints", ())
        if each["effect"] != "PreferNoSchedule"
    ]
    labels = dict(manifest.get("metadata.labels", {}))
    return Node(labels, taints, _amounts(manifest.get("status.allocatable")))


def _amounts(quantities: Fields) -> Amounts:
    return Counter({name: round(1000 * parse_quantity(each)) for name, each in quantities.items()})


def _requests(pod: Pod) -> Amounts:
    def of(container: Fields) -> Amounts:  # A missing request defaults to the limit.
        limits = value_at(container, "resources.limits", {})
        return _amounts(limits | value_at(container, "resources.requests", {}))

    total = sum(map(of, pod.spec["containers"]), Amounts())
    for container in pod.spec.get("initContainers", ()):
        total |= of(container)
    return total


def _is_selected(pod: Pod, node: Node) -> bool:
    return bool(pod.spec.get("nodeSelector", {}).items() <= node.labels.items())


def _untolerated(pod: Pod, node: Node) -> list[str]:
    def matches(toleration: Fields, taint: Fields) -> bool:
        if any(toleration.get(key, "") not in ("", taint[key]) for key in ("key", "effect")):
            return False
        needs_equal = toleration.get("operator", "Equal") == "Equal"
        return not needs_equal or toleration.get("value", "") == taint["value"]

    tolerations = pod.spec.get("tolerations", ())
    return [t["key"] for t in node.taints if not any(matches(each, t) for each in tolerations)]


def _num_fitting(pod: Pod, node: Node, free: Amounts) -> int:
    if not _is_selected(pod, node) or _untolerated(pod, node):
        return 0
    return min((free[name] // amount for name, amount in _requests(pod).items()), default=1)


def _num_displaced(pod: Pod, node: Node, taken: Amounts) -> int:
    return _num_fitting(pod, node, node.free) - _num_fitting(pod, node, node.free - taken)


def _explain(pod: Pod, num_pods: int, num_placed: int, nodes: Sequence[Node]) -> str:
    name = pod.spec["containers"][0]["name"]
    start = f"{num_pods - num_placed} of {num_pods} {name} pods cannot be scheduled"
    if not (selected := [node for node in nodes if _is_selected(pod, node)]):
        labels = ", ".join(f"{key}={value}" for key, value in pod.spec["nodeSelector"].items())
        return f"{start}, because no node has the labels {labels}. Label one, or select others."
    requests = _requests(pod)
    if roomy := [node for node in selected if requests <= node.free]:
        taints = ", ".join(sorted({key for node in roomy for key in _untolerated(pod, node)}))
        return (
            f"{start}, because the nodes with room have the taints {taints}. Pass --toleration if "
            "the pods may run there."
        )
    lacking = [key for key in requests if all(n.free[key] < requests[key] for n in selected)]
    wanted = " and ".join(_format(key, requests[key]) for key in lacking or requests)
    return f"{start}, because no node has {wanted} left. Request less, or add nodes."


def _format(resource: str, amount: int) -> str:
    if resource == "memory":
        return f"{format_bytes(amount / 1000)} of memory"
    return f"{amount / 1000:g} {resource}"
