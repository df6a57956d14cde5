"""The objects that serve a model, with autoscaling and rolling updates that drop no request."""

from __future__ import annotations

import hashlib
import posixpath
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from coterie.deploy.kubernetes import conventions as at
from coterie.deploy.kubernetes import mounts, objects, pods
from coterie.deploy.kubernetes.settings import Origin, Settings
from coterie.deploy.manifest_yaml import Fields
from coterie.deploy.needs import MIB

UNLIST_S = 10  # the time until all nodes stop routing to a terminating pod
FINISH_S = 50  # to finish the pending requests
LOAD_S = 600  # for opening the model
WAITING_METRIC = "coterie_waiting_rows"
WAITING_TARGET = 16
CPU_TARGET_PERCENT = 70
MIRROR_PORT = {"name": "mirror", "port": at.MIRROR_PORT}


@dataclass(frozen=True)
class Serving:
    """The model to serve, and the number of replicas."""

    model_name: str
    weights: Origin
    folder: str  # where the weights are mounted
    source: str  # the path to serve, which is that folder or inside it
    step: str = "best"
    model: str = ""
    use: Sequence[str] = ()
    has_grpc: bool = False
    min_replicas: int = 2
    max_replicas: int = 10
    scales_on_requests: bool = False
    training_claim: str = ""  # set if the weights come from a deployed training run
    is_mirrored: bool = False  # whether each replica copies the weights from their volume

    @property
    def options(self) -> list[str]:
        """The options of `coterie serve` that select the model."""
        return [
            *(("--grpc-port", str(at.GRPC_PORT)) if self.has_grpc else ()),
            *("--name", self.model_name, "--step", self.step),
            *(("--model", self.model) if self.model else ()),
            *(word for setting in self.use for word in ("--use", setting)),
            *(("--wait",) if self.training_claim or self.is_mirrored else ()),
        ]


def serving_objects(
    settings: Settings, serving: Serving, keys: Mapping[str, str]
) -> objects.ObjectFiles:
    """Return a Deployment behind a Service, with an autoscaler and a disruption budget."""
    own_pods = objects.selector(settings, "server")
    spread = {"maxSkew": 1, "topologyKey": pods.HOSTNAME, "whenUnsatisfiable": "ScheduleAnyway"}
    # During an update, the pods that are about to stop must not count.
    spread |= {"labelSelector": own_pods, "matchLabelKeys": ["pod-template-hash"]}
    template = server_template(settings, serving, topologySpreadConstraints=[spread])
    # `replicas` is omitted, because applying it again would override the autoscaler.
    deployment = objects.workload(
        settings,
        "Deployment",
        template,
        minReadySeconds=5,
        strategy={"type": "RollingUpdate", "rollingUpdate": {"maxUnavailable": 0, "maxSurge": 1}},
    )
    # Pods that still wait for weights are not ready, and would block the draining of their node.
    budget = {
        "maxUnavailable": 1,
        "selector": own_pods,
        "unhealthyPodEvictionPolicy": "AlwaysAllow",
    }
    service = objects.service(settings, "server", {"name": "http", "port": at.HTTP_PORT})
    if serving.has_grpc:
        port = {"name": "grpc", "port": at.GRPC_PORT, "targetPort": "grpc"}
        service["spec"]["ports"].append(port | {"appProtocol": "kubernetes.io/h2c"})
    open_ports = [each["port"] for each in service["spec"]["ports"]]
    return {
        **model_objects(settings, keys, serving.is_mirrored),
        "weights": _weights_objects(settings, serving) if serving.is_mirrored else [],
        "network": [
            service,
            objects.network_policy(settings, open_ports, among_pods=serving.is_mirrored),
        ],
        "server": [deployment],
        "scaling": [
            _autoscaler(settings, serving),
            objects.make_object(settings, "PodDisruptionBudget", spec=budget),
        ],
    }


def model_objects(
    settings: Settings, keys: Mapping[str, str], is_mirrored: bool = False
) -> objects.ObjectFiles:
    """Return the Secret with the clients' token, and the ConfigMap with the code."""
    tokens = {"token": keys["token"]}
    if is_mirrored:
        tokens[at.MIRROR_TOKEN] = hashlib.sha256(keys["coordinator.key"].encode()).hexdigest()
    return {"secret": [objects.secret(settings, tokens)], "config": mounts.code_config(settings)}


def model_mounts(settings: Settings, serving: Serving) -> list[mounts.Mount]:
    """Return the mounts for the code, data, weights and token."""
    weights = mounts.folder_from(serving.weights, "weights", serving.folder)
    if serving.is_mirrored:
        parent = posixpath.dirname(serving.source)
        weights = [mounts.Mount("copy", parent, {"emptyDir": {}}, is_writable=True)]
    return [*mounts.code_and_data(settings), *weights, mounts.keys_mount(settings)]


def server_template(settings: Settings, serving: Serving, **spec: Any) -> Fields:
    """Return a template for pods that receive requests only while they are ready."""
    container = server_container(
        settings,
        [serving.source, *serving.options],
        # Not /readyz: a server may wait for the first weights of a training for hours.
        startupProbe=pods.http_probe("/livez", 2, LOAD_S // 2),
        livenessProbe=pods.http_probe("/livez", 10, 6),
        lifecycle={"preStop": {"exec": {"command": ["sleep", str(UNLIST_S)]}}},
    )
    if serving.has_grpc:
        container["ports"].append({"name": "grpc", "containerPort": at.GRPC_PORT})
    spec["terminationGracePeriodSeconds"] = UNLIST_S + FINISH_S
    folders = model_mounts(settings, serving)
    sidecars = [_mirror(settings, serving, "weights", "copies")] if serving.is_mirrored else []
    return pods.pod_template(settings, "server", [container, *sidecars], folders, **spec)


def server_container(settings: Settings, model_args: Sequence[str], **fields: Any) -> Fields:
    """Return a `coterie serve` container. On an edge node, it also gets a host port."""
    listen = ["--host", "0.0.0.0", "--port", at.HTTP_PORT, "--token-file", at.TOKEN]
    host_port = at.HTTP_PORT if settings.using == "kubeedge" else None
    return pods.container(
        settings,
        "server",
        ["serve", *model_args, *listen, "--runs", "/tmp/runs"],
        env=pods.threads(settings),
        ports=[{"name": "http", "containerPort": at.HTTP_PORT, "hostPort": host_port}],
        readinessProbe=pods.http_probe("/readyz", 2, 3),
        **fields,
    )


def _weights_objects(settings: Settings, serving: Serving) -> list[Fields]:
    """Return the one pod that mounts the weights, and the Services that replicas copy them from."""
    folders = mounts.folder_from(serving.weights, "weights", serving.folder)
    folders.append(mounts.keys_mount(settings, at.MIRROR_TOKEN))
    template = pods.pod_template(settings, "weights", [_mirror(settings, serving)], folders)
    template = pods.near_volume(settings, template, serving.training_claim)
    strategy = {"type": "Recreate"}  # A second pod on another node could not mount the volume.
    return [
        objects.workload(settings, "Deployment", template, replicas=1, strategy=strategy),
        objects.service(settings, "weights", MIRROR_PORT, part="weights"),
        objects.service(settings, "server", MIRROR_PORT, part="copies"),
    ]


def _mirror(settings: Settings, serving: Serving, *services: str) -> Fields:
    args = [
        *("mirror", serving.source, "--step", serving.step, "--host", "0.0.0.0"),
        *("--port", at.MIRROR_PORT, "--token-file", f"{at.KEYS}/{at.MIRROR_TOKEN}"),
        *(word for s in services for word in ("--from", f"{settings.name}-{s}:{at.MIRROR_PORT}")),
    ]
    ports = [{"name": "mirror", "containerPort": at.MIRROR_PORT}]
    resources = pods.resources(128 * MIB, 0.05)
    return pods.container(settings, "mirror", args, resources=resources, ports=ports)


def _autoscaler(settings: Settings, serving: Serving) -> Fields:
    busy = {"type": "Utilization", "averageUtilization": CPU_TARGET_PERCENT}
    metrics: list[Fields] = [{"type": "Resource", "resource": {"name": "cpu", "target": busy}}]
    if serving.scales_on_requests:
        target = {"type": "AverageValue", "averageValue": str(WAITING_TARGET)}
        waiting = {"metric": {"name": WAITING_METRIC}, "target": target}
        metrics.append({"type": "Pods", "pods": waiting})
    spec = {
        "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": settings.name},
        "minReplicas": serving.min_replicas,
        "maxReplicas": serving.max_replicas,
        "metrics": metrics,
    }
    return objects.make_object(settings, "HorizontalPodAutoscaler", spec=spec)
