"""The objects of a training run: a coordinator with a persistent run folder, and its agents."""

from __future__ import annotations

import posixpath
from collections.abc import Mapping
from dataclasses import dataclass, replace

from coterie.config.job import Job
from coterie.deploy.kubernetes import conventions as at
from coterie.deploy.kubernetes import mounts, objects, pods
from coterie.deploy.kubernetes.settings import Settings
from coterie.deploy.manifest_yaml import Fields
from coterie.deploy.needs import MIB, TORCH_BYTES, format_bytes
from coterie.deploy.plan import Plan
from coterie.errors import EXIT_REFUSED

EDGE_NODE = "node-role.kubernetes.io/edge"
EXIT_SAVED = 130  # after SIGTERM
SAVE_S = 120  # for the last checkpoint, which needs the agents and the coordinator
MAX_RESTARTS = 20  # after failures; evictions do not count
FETCH_S = 86_400  # after which a forgotten pod releases the volume
NODE_PORTS = range(30_000, 32_768)
LISTEN = f"0.0.0.0:{at.COORDINATOR_PORT}"
LIVENESS = {
    "exec": {"command": ["coterie", "health"]},
    **{"periodSeconds": 30, "timeoutSeconds": 20, "failureThreshold": 4},
}
FAILURE_RULES = [
    {"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget", "status": "True"}]},
    *(
        {
            "action": action,
            "onExitCodes": {"containerName": "coordinator", "operator": "In", "values": [code]},
        }
        for action, code in (("Ignore", EXIT_SAVED), ("FailJob", EXIT_REFUSED))
    ),
]


@dataclass(frozen=True)
class Training:
    """The plan of a training, and the choices that only Kubernetes has."""

    plan: Plan
    address: str = ""  # HOST:PORT at which guests outside the cluster reach the coordinator
    dashboard: bool = False
    keep_cluster: bool = False  # whether to keep the Ray cluster after the run
    guest_job: Job | None = None  # the part of the job that a federation's guests receive
    guest_data: str = "/var/lib/coterie/data/data.yaml"  # on each edge node
    root: str = at.CODE  # The pods work in CODE, but a script may lie in a folder below it.

    @property
    def job(self) -> Job:
        return self.plan.job

    @property
    def files_folder(self) -> str | None:
        """The folder on the volume that receives the files which a script writes."""
        return f"{at.RUNS}/{self.job.name}-files" if self.job.script else None


def training_objects(
    settings: Settings, training: Training, keys: Mapping[str, str]
) -> objects.ObjectFiles:
    """Return the objects of a run with agents, or of a federation's owner."""
    has_guests = training.job.federation is not None
    open_ports = [at.COORDINATOR_PORT] if has_guests else []
    policy = objects.network_policy(settings, open_ports, among_pods=not has_guests)
    return {
        "secret": [objects.secret(settings, keys)],
        **run_objects(settings, training),
        "network": [_service(settings, training.address), policy],
        "coordinator": [_coordinator(settings, training)],
        "agents": [] if has_guests else [_agents(settings, training.plan, training.root)],
    }


def run_objects(settings: Settings, training: Training) -> objects.ObjectFiles:
    """Return the job's ConfigMaps, the volume and the dashboard."""
    num_bytes = training.plan.volume_bytes.value
    claim = {
        "accessModes": ["ReadWriteMany" if settings.shared_volume else "ReadWriteOnce"],
        "storageClassName": settings.storage_class or None,
        "resources": {"requests": {"storage": format_bytes(num_bytes)}},
    }
    job = mounts.config_map(settings, "job", _job_files(settings, training))
    return {
        "config": [job, *mounts.code_config(settings)],
        "volume": [objects.make_object(settings, "PersistentVolumeClaim", "runs", spec=claim)],
        "dashboard": [_dashboard(settings)] if training.dashboard else [],
    }


def runs_claim(name: str) -> str:
    """Return the name of the claim that holds a deployment's run folder."""
    return f"{name}-runs"


def coordinator_mounts(settings: Settings, training: Training) -> list[mounts.Mount]:
    """Return the mounts for the job, its code and data, and the run folder."""
    job = mounts.config_mount(settings, "job", at.JOB, _job_files(settings, training))
    runs = _runs_mount(settings)
    if settings.using == "kuberay" and training.files_folder:
        # The head sends its working folder to the workers, and receives their files there.
        project = replace(runs, path=at.CODE, sub_path=posixpath.basename(training.files_folder))
        return [job, *pods.writable_project(settings, project), runs]
    return [job, *mounts.code_and_data(settings), runs]


def _make_files_folder(settings: Settings, training: Training) -> list[Fields]:
    """Return an init container for a script's folder, which the runtime would create for root."""
    if training.files_folder is None:
        return []
    command = ["mkdir", "--parents", training.files_folder]
    return [pods.tool_container(settings, "make-folder", command, [_runs_mount(settings)])]


def fetch_pod(settings: Settings) -> Fields:
    """Return a pod that mounts the results, since `kubectl cp` needs a running container."""
    container = pods.tool_container(settings, "fetch", ["tini", "--", "sleep", str(FETCH_S)], [])
    folders = [replace(_runs_mount(settings), is_writable=False)]
    template = pods.pod_template(
        settings,
        "fetch",
        [container],
        folders,
        restartPolicy="Never",
        affinity=_in_the_cloud(settings),
    )
    template = pods.near_volume(settings, template, runs_claim(settings.name))
    pod = objects.make_object(settings, "Pod", "fetch", spec=template["spec"])
    pod["metadata"] |= {**template["metadata"], "namespace": settings.namespace or None}
    return pod


def _job_files(settings: Settings, training: Training) -> dict[str, str]:
    return {"job.yaml": training.plan.job_text(training.root, on_ray=settings.using == "kuberay")}


def _runs_mount(settings: Settings) -> mounts.Mount:
    claim = {"persistentVolumeClaim": {"claimName": runs_claim(settings.name)}}
    return mounts.Mount("runs", at.RUNS, claim, is_writable=True)


def _service(settings: Settings, address: str) -> Fields:
    port = {"name": "control", "port": at.COORDINATOR_PORT}
    if not address:
        return objects.service(settings, "coordinator", port)
    if (number := int(address.rpartition(":")[2])) in NODE_PORTS:
        return objects.service(settings, "coordinator", {**port, "nodePort": number}, "NodePort")
    return objects.service(settings, "coordinator", {**port, "port": number}, "LoadBalancer")


def _coordinator(settings: Settings, training: Training) -> Fields:
    plan = training.plan
    has_guests = training.job.federation is not None
    args = ["up", at.JOB_FILE, "--wait", plan.num_awaited.value, "--listen", LISTEN]
    cores = plan.needs.cores if has_guests else 0.5
    # The planner may start a parameter server at any time.
    resources = pods.resources(plan.coordinator_bytes.value, cores, spare_bytes=2 * TORCH_BYTES)
    if has_guests:
        args = ["federate", at.JOB_FILE, "--set", f"listen={LISTEN}"]
    container = pods.container(
        settings,
        "coordinator",
        [*args, "--keys", at.KEYS, "--runs", at.RUNS, "--continue"],
        resources=resources,
        workingDir=training.files_folder,
        env=pods.threads(settings),
        ports=[{"name": "control", "containerPort": at.COORDINATOR_PORT}],
        readinessProbe={"tcpSocket": {"port": "control"}, "periodSeconds": 5},
        livenessProbe=None if has_guests else LIVENESS,
    )
    template = pods.pod_template(
        settings,
        "coordinator",
        [container],
        [*coordinator_mounts(settings, training), mounts.keys_mount(settings)],
        initContainers=_make_files_folder(settings, training),
        restartPolicy="Never",  # The Job creates a new pod according to its failure policy.
        terminationGracePeriodSeconds=SAVE_S,
        affinity=_in_the_cloud(settings),
    )
    spec = {
        "backoffLimit": MAX_RESTARTS,
        "podFailurePolicy": {"rules": FAILURE_RULES},
        "template": pods.near_volume(settings, template, runs_claim(settings.name)),
    }
    return objects.make_object(settings, "Job", "coordinator", spec=spec)


def _agents(settings: Settings, plan: Plan, root: str) -> Fields:
    args = [
        *("join", f"{settings.name}:{at.COORDINATOR_PORT}", "--key", f"{at.KEYS}/join.key"),
        *("--root", root, "--threads", settings.needs.cores, "--wait"),
        *("--allow", "*"),  # as for all agents that a run's owner starts
    ]
    if plan.limit_bytes:
        args += ["--memory", plan.limit_bytes]
    container = pods.container(settings, "agent", args, livenessProbe=LIVENESS)
    project = pods.writable_project(settings) if plan.job.script else mounts.code_and_data(settings)
    folders = [*project, mounts.keys_mount(settings, "join.key")]
    template = pods.pod_template(
        settings,
        "agent",
        [container],
        [*folders, pods.SHARED_MEMORY],
        terminationGracePeriodSeconds=SAVE_S,
    )
    # Agents of two versions cannot train together, and new pods would wait for the old ones' GPUs.
    strategy = {"type": "Recreate"}
    return objects.workload(
        settings, "Deployment", template, replicas=plan.num_agents, strategy=strategy
    )


def _dashboard(settings: Settings) -> Fields:
    listen = ["--host", "0.0.0.0", "--port", at.DASHBOARD_PORT, "--token-file", at.TOKEN]
    container = pods.container(
        settings,
        "dashboard",
        ["dashboard", "--runs", at.RUNS, *listen],
        resources=pods.resources(256 * MIB, 0.1),
        ports=[{"name": "http", "containerPort": at.DASHBOARD_PORT}],
        readinessProbe=pods.http_probe("/healthz", 10, 3),
    )
    folders = [_runs_mount(settings), mounts.keys_mount(settings, "token")]
    affinity = _in_the_cloud(settings)
    template = pods.pod_template(settings, "dashboard", [container], folders, affinity=affinity)
    template = pods.near_volume(settings, template, runs_claim(settings.name))
    return objects.workload(settings, "Deployment", template, replicas=1)


def _in_the_cloud(settings: Settings) -> Fields | None:
    terms = [{"matchExpressions": [{"key": EDGE_NODE, "operator": "DoesNotExist"}]}]
    required = {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}
    return {"nodeAffinity": required} if settings.using == "kubeedge" else None
