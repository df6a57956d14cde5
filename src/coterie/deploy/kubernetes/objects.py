"""Builds the Kubernetes objects that several kinds of deployment share."""

from __future__ import annotations

import base64
from collections.abc import Mapping, Sequence
from typing import Any

from coterie.deploy.kubernetes.conventions import COMPONENT, INSTANCE, PART_OF
from coterie.deploy.kubernetes.settings import Settings
from coterie.deploy.manifest_yaml import Fields

ObjectFiles = dict[str, list[Fields]]  # by the name of their file

API_VERSIONS = {
    **dict.fromkeys(("ConfigMap", "PersistentVolumeClaim", "Pod", "Secret", "Service"), "v1"),
    **dict.fromkeys(("DaemonSet", "Deployment"), "apps/v1"),
    **dict.fromkeys(("RayCluster", "RayJob", "RayService"), "ray.io/v1"),
    "HorizontalPodAutoscaler": "autoscaling/v2",
    "Job": "batch/v1",
    "NetworkPolicy": "networking.k8s.io/v1",
    "PodDisruptionBudget": "policy/v1",
}


def make_object(settings: Settings, kind: str, part: str = "", **fields: Any) -> Fields:
    """Return an object named NAME, or NAME-PART."""
    name = f"{settings.name}-{part}" if part else settings.name
    metadata = {"name": name, "labels": {PART_OF: "coterie", INSTANCE: settings.name}}
    return {"apiVersion": API_VERSIONS[kind], "kind": kind, "metadata": metadata, **fields}


def selector(settings: Settings, component: str = "") -> Fields:
    """Return a selector for the pods of one component, or of the whole deployment."""
    labels = {INSTANCE: settings.name, **({COMPONENT: component} if component else {})}
    return {"matchLabels": labels}


def workload(settings: Settings, kind: str, template: Fields, **spec: Any) -> Fields:
    """Return a Deployment or DaemonSet that is named after the component of its pods."""
    component = template["metadata"]["labels"][COMPONENT]
    spec |= {"selector": selector(settings, component), "template": template}
    return make_object(settings, kind, "" if component == "server" else component, spec=spec)


def service(
    settings: Settings, component: str, port: Fields, kind: str = "ClusterIP", part: str = ""
) -> Fields:
    """Return a Service that targets the container port of the same name."""
    labels = selector(settings, component)["matchLabels"]
    spec = {"type": kind, "selector": labels, "ports": [{**port, "targetPort": port["name"]}]}
    return make_object(settings, "Service", part, spec=spec)


def network_policy(settings: Settings, open_ports: Sequence[int], among_pods: bool) -> Fields:
    """Block ingress, except to `open_ports` and optionally between the pods themselves.

    Only ports that require a key or token should be opened.
    """
    rules: list[Fields] = [{"from": [{"podSelector": selector(settings)}]}] if among_pods else []
    if open_ports:
        rules.append({"ports": [{"port": port} for port in open_ports]})
    spec = {"podSelector": selector(settings), "policyTypes": ["Ingress"], "ingress": rules}
    return make_object(settings, "NetworkPolicy", spec=spec)


def secret(settings: Settings, keys: Mapping[str, str], part: str = "keys") -> Fields:
    """Return a Secret that holds key files by name."""
    data = {name: base64.b64encode(text.encode()).decode() for name, text in keys.items()}
    return make_object(settings, "Secret", part, data=data)
