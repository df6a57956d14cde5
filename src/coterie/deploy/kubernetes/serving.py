"""The objects of a served model: replicas that scale, and are replaced without a failed request."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from coterie.deploy.kubernetes import conventions as at
from coterie.deploy.kubernetes import mounts, objects, pods
from coterie.deploy.kubernetes.settings import Origin, Settings
from coterie.deploy.manifest_yaml import Fields

UNLIST_S = 10  # until all nodes have stopped sending requests to a pod that ends
FINISH_S = 50  # for the requests that it has by then
LOAD_S = 600  # for opening the model
WAITING_METRIC, WAITING_TARGET = "coterie_waiting_rows", 16
CPU_TARGET_PERCENT = 70


@dataclass(frozen=True)
class Serving:
    """Which model answers, and on how many pods."""

    model_name: str
    weights: Origin
    folder: str  # at which pods have them
    source: str  # that folder, or what in it is served
    step: str = "best"
    model: str = ""
    use: Sequence[str] = ()
    min_replicas: int = 2
    max_replicas: int = 10
    scales_on_requests: bool = False
    training_claim: str = ""  # if the weights are those that a deployed training writes

    @property
    def options(self) -> list[str]:
        """Those of `coterie serve` that choose the model."""
        return [
            *("--name", self.model_name, "--step", self.step),
            *(("--model", self.model) if self.model else ()),
            *(word for setting in self.use for word in ("--use", setting)),
            *(("--wait",) if self.training_claim else ()),
        ]


def serving_objects(
    settings: Settings, serving: Serving, keys: Mapping[str, str]
) -> objects.ObjectFiles:
    """A Deployment behind a Service, with autoscaler and disruption budget."""
    own_pods = objects.selector(settings, "server")
    spread = {"maxSkew": 1, "topologyKey": pods.HOSTNAME, "whenUnsatisfiable": "ScheduleAnyway"}
    template = server_template(
        settings, serving, topologySpreadConstraints=[{**spread, "labelSelector": own_pods}]
    )
    # Without `replicas`: applying that again would undo what the autoscaler has decided.
    deployment = objects.workload(
        settings,
        "Deployment",
        pods.near_volume(settings, template, serving.training_claim),
        minReadySeconds=5,
        strategy={"type": "RollingUpdate", "rollingUpdate": {"maxUnavailable": 0, "maxSurge": 1}},
    )
    # Pods that still wait for weights are not ready, and would block the draining of their node.
    budget = {
        "maxUnavailable": 1,
        "selector": own_pods,
        "unhealthyPodEvictionPolicy": "AlwaysAllow",
    }
    return {
        **model_objects(settings, keys),
        "network": [
            objects.service(settings, "server", {"name": "http", "port": at.HTTP_PORT}),
            objects.network_policy(settings, [at.HTTP_PORT], among_pods=False),
        ],
        "server": [deployment],
        "scaling": [
            _autoscaler(settings, serving),
            objects.make_object(settings, "PodDisruptionBudget", spec=budget),
        ],
    }


def model_objects(settings: Settings, keys: Mapping[str, str]) -> objects.ObjectFiles:
    """The clients' token and the code, whatever starts the servers."""
    token = objects.secret(settings, {"token": keys["token"]})
    return {"secret": [token], "config": mounts.code_config(settings)}


def model_mounts(settings: Settings, serving: Serving) -> list[mounts.Mount]:
    """Code, data, weights and the token."""
    weights = mounts.folder_from(serving.weights, "weights", serving.folder)
    return [*mounts.code_and_data(settings), *weights, mounts.keys_mount(settings)]


def server_template(settings: Settings, serving: Serving, **spec: Any) -> Fields:
    """Pods that get requests only while they can answer them."""
    container = server_container(
        settings,
        [serving.source, *serving.options],
        # Not /readyz: a server may wait for the first weights of a training for hours.
        startupProbe=pods.http_probe("/livez", 2, LOAD_S // 2),
        livenessProbe=pods.http_probe("/livez", 10, 6),
        lifecycle={"preStop": {"exec": {"command": ["sleep", str(UNLIST_S)]}}},
    )
    spec["terminationGracePeriodSeconds"] = UNLIST_S + FINISH_S
    folders = model_mounts(settings, serving)
    return pods.pod_template(settings, "server", [container], folders, **spec)


def server_container(settings: Settings, model_args: Sequence[str], **fields: Any) -> Fields:
    """`coterie serve`; an edge node answers at a port of its own, which needs no cloud."""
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
