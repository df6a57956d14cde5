"""The objects for KubeRay: a RayJob or RayCluster for training, and a RayService for serving."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from coterie.config.overrides import with_overrides
from coterie.config.yaml_io import write_yaml
from coterie.deploy.kubernetes import conventions as at
from coterie.deploy.kubernetes import mounts, objects, pods
from coterie.deploy.kubernetes.serving import WAITING_TARGET, Serving, model_mounts, model_objects
from coterie.deploy.kubernetes.settings import Settings
from coterie.deploy.kubernetes.training import Training, coordinator_mounts, run_objects, runs_claim
from coterie.deploy.manifest_yaml import Fields
from coterie.deploy.needs import GIB, MIB

RAY_VERSION = "2.61.0"  # as in constraints.txt, from which the image is built
HEAD_BYTES = 2 * GIB  # assumed, for Ray's own processes with the dashboard
# Ray's own processes on an idle worker with one CPU use about 420 MiB, and a job adds more.
WORKER_BYTES = 640 * MIB
PORTS = {"gcs-server": 6379, "dashboard": 8265, "serve": 8000}
# Without this file in its home folder, the head queries the metadata services of clouds.
BOOTSTRAP_FILE = "ray_bootstrap_config.yaml"
BOOTSTRAP = {BOOTSTRAP_FILE: "{}\n"}
NO_STATISTICS = [
    {"name": "RAY_USAGE_STATS_ENABLED", "value": "0"},
    {"name": "RAY_USAGE_STATS_REPORT_URL", "value": "none"},  # Ray reports even that they are off.
]
MAX_RESTARTS = 3  # each makes a new cluster
MAX_GROWTH = 10  # Workers can scale up to this multiple of their initial number.


def ray_training_objects(
    settings: Settings, training: Training, keys: Mapping[str, str]
) -> objects.ObjectFiles:
    """Run the coordinator on the head, with the volume, and an agent on each worker."""
    num = training.plan.num_agents
    num_awaited = training.plan.num_awaited.value
    head_bytes = training.plan.coordinator_bytes.value
    head = _head(settings, coordinator_mounts(settings, training), head_bytes)
    cluster = _cluster(
        settings,
        pods.near_volume(settings, head, runs_claim(settings.name)),
        _worker(settings, mounts.code_and_data(settings)),
        {"replicas": num, "minReplicas": num_awaited, "maxReplicas": MAX_GROWTH * num},
    )
    submitter = pods.container(settings, "submitter", [], resources=pods.resources(512 * MIB, 0.1))
    job: Fields = {
        "entrypoint": f"coterie train {at.JOB_FILE} --runs {at.RUNS} --continue",
        "submitterPodTemplate": pods.pod_template(
            settings, "submitter", [submitter], [], restartPolicy="Never"
        ),
    }
    kept = [objects.make_object(settings, "RayCluster", spec=cluster)] * training.keep_cluster
    if kept:  # KubeRay restarts only a job that has its own cluster
        job["clusterSelector"] = {"ray.io/cluster": settings.name}
    else:
        job.update(backoffLimit=MAX_RESTARTS, shutdownAfterJobFinishes=True, rayClusterSpec=cluster)
    return {
        "secret": model_objects(settings, keys)["secret"] if training.dashboard else [],
        **run_objects(settings, training),
        "network": [objects.network_policy(settings, [PORTS["dashboard"]], among_pods=True)],
        "rayconfig": [mounts.config_map(settings, "ray", BOOTSTRAP)],
        "raycluster": kept,
        "rayjob": [objects.make_object(settings, "RayJob", spec=job)],
    }


def ray_serving_objects(
    settings: Settings, serving: Serving, keys: Mapping[str, str]
) -> objects.ObjectFiles:
    """Let Ray Serve scale replicas on pending requests, with a worker for each."""
    worker = _worker(settings, model_mounts(settings, serving))
    least, most = serving.min_replicas, serving.max_replicas
    cluster = _cluster(
        settings,
        _head(settings, [], 0, automountServiceAccountToken=True),  # for Ray's autoscaler
        pods.near_volume(settings, worker, serving.training_claim),
        {"replicas": least, "minReplicas": least, "maxReplicas": most},
    )
    options = {"securityContext": pods.UNPRIVILEGED}
    spec = {
        "serveConfigV2": write_yaml({"applications": [_application(settings, serving)]}),
        "excludeHeadPodFromServeSvc": True,
        "rayClusterConfig": {"enableInTreeAutoscaling": True, "autoscalerOptions": options}
        | cluster,
    }
    open_ports = [PORTS["dashboard"], PORTS["serve"]]
    return {
        **model_objects(settings, keys),
        "network": [objects.network_policy(settings, open_ports, among_pods=True)],
        "rayconfig": [mounts.config_map(settings, "ray", BOOTSTRAP)],
        "rayservice": [objects.make_object(settings, "RayService", spec=spec)],
    }


def _application(settings: Settings, serving: Serving) -> Fields:
    args = {
        **{"source": serving.source, "token_file": at.TOKEN, "name": serving.model_name},
        **{"step": serving.step, "model": serving.model},
        "use": with_overrides({}, serving.use, "--use"),
    }
    deployment = {
        "name": at.RAY_DEPLOYMENT,
        "autoscaling_config": {
            "min_replicas": serving.min_replicas,
            "max_replicas": serving.max_replicas,
            "target_ongoing_requests": WAITING_TARGET,
        },
        "ray_actor_options": {"num_cpus": settings.needs.cores, "num_gpus": int(settings.gpu)},
    }
    return {
        "name": settings.name,
        "import_path": at.RAY_APPLICATION,
        "args": {key: value for key, value in args.items() if value},
        "deployments": [deployment],
    }


def _cluster(settings: Settings, head: Fields, worker: Fields, counts: Fields) -> Fields:
    cpus = {"num-cpus": str(settings.needs.cores)}
    return {
        "rayVersion": RAY_VERSION,
        "authOptions": {"mode": "token"},
        "headGroupSpec": {"rayStartParams": {"num-cpus": "0"}, "template": head},
        "workerGroupSpecs": [
            {"groupName": "workers", **counts, "rayStartParams": cpus, "template": worker}
        ],
    }


def _head(
    settings: Settings, folders: Sequence[mounts.Mount], own_bytes: int, **spec: Any
) -> Fields:
    ports = [{"name": name, "containerPort": port} for name, port in PORTS.items()]
    resources = pods.resources(HEAD_BYTES + own_bytes, 1)
    container = pods.container(
        settings, "ray-head", [], resources=resources, ports=ports, env=NO_STATISTICS
    )
    bootstrap = mounts.config_mount(settings, "ray", f"{pods.TMP.path}/{BOOTSTRAP_FILE}", BOOTSTRAP)
    folders = [*folders, replace(bootstrap, sub_path=BOOTSTRAP_FILE)]
    return pods.pod_template(settings, "head", [container], folders, **spec)


def _worker(settings: Settings, folders: Sequence[mounts.Mount]) -> Fields:
    needs = settings.needs
    resources = pods.resources(WORKER_BYTES + needs.memory_bytes, needs.cores, settings.gpu)
    container = pods.container(settings, "ray-worker", [], resources=resources)
    return pods.pod_template(settings, "worker", [container], folders)
