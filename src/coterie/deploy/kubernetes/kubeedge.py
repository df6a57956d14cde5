"""The objects for KubeEdge, whose pods keep training and serving while their node is offline."""

from __future__ import annotations

import hashlib
import hmac
import re
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path, PurePosixPath

from coterie.cluster.transport.control.key_files import guest_key_file
from coterie.config.job import Job
from coterie.config.user_code import called_names, module_files, read_sources
from coterie.deploy.kubernetes import conventions as at
from coterie.deploy.kubernetes import mounts, objects, pods
from coterie.deploy.kubernetes.serving import (
    Serving,
    model_objects,
    server_container,
    server_template,
)
from coterie.deploy.kubernetes.settings import Origin, Settings
from coterie.deploy.kubernetes.training import EDGE_NODE, Training, training_objects
from coterie.deploy.manifest_yaml import Fields
from coterie.deploy.needs import MIB

GUEST_LABEL = "coterie/guest"  # marks the node that has a guest's data
STATE_FOLDER = "/var/lib/coterie/runs"
AUTONOMY = {"app-offline.kubeedge.io": "autonomy"}
# These have no time limit. Otherwise Kubernetes evicts the pods of a node after five minutes
# offline.
TOLERATIONS = [
    {"key": key, "operator": "Exists"}
    for key in (EDGE_NODE, "node.kubernetes.io/unreachable", "node.kubernetes.io/not-ready")
]
PRESENT_IMAGE = {"imagePullPolicy": "IfNotPresent"}  # a restart must not need the registry


def edge_training_objects(
    settings: Settings, training: Training, keys: Mapping[str, str]
) -> objects.ObjectFiles:
    """Return a federation's owner in the cloud, and a pod and key for each guest."""
    assert training.job.federation is not None
    assert training.guest_job is not None
    files = training_objects(settings, training, keys)
    data = Origin("node", path=str(PurePosixPath(training.guest_data).parent))
    at_edge = replace(settings, sources=read_sources(training.guest_job), data=data)
    guests = training.job.federation.names
    return files | {
        "secret": [*files["secret"], *(_secret(settings, guest, keys) for guest in guests)],
        "config": [*files["config"], *mounts.code_config(at_edge, "guest-code")],
        "network": [
            *(each for each in files["network"] if each["kind"] == "Service"),
            objects.network_policy(settings, [at.COORDINATOR_PORT, at.HTTP_PORT], among_pods=False),
        ],
        "edge": [_guest(at_edge, training, guest) for guest in guests],
    }


def edge_serving_objects(
    settings: Settings, serving: Serving, keys: Mapping[str, str]
) -> objects.ObjectFiles:
    """Return the objects that run a server on every edge node."""
    nodes = {EDGE_NODE: ""}
    template = server_template(settings, serving, nodeSelector=nodes, tolerations=TOLERATIONS)
    return {
        **model_objects(settings, keys),
        "network": [objects.network_policy(settings, [at.HTTP_PORT], among_pods=False)],
        "edge": [objects.workload(settings, "DaemonSet", _autonomous(template))],
    }


def guest_label(guest: str) -> str:
    """Convert a guest's name to a valid label, keeping different names distinct.

    >>> guest_label("north"), guest_label("St_Mary")[:8]
    ('north', 'st-mary-')
    """
    plain = re.sub(r"[^a-z0-9]+", "-", guest.lower())[:40].strip("-")
    ending = "" if plain == guest else f"-{hashlib.sha256(guest.encode()).hexdigest()[:6]}"
    return (plain + ending).lstrip("-")


def _part(guest: str) -> str:
    return f"edge-{guest_label(guest)}"


def _secret(settings: Settings, guest: str, keys: Mapping[str, str]) -> Fields:
    token = hmac.new(keys["token"].encode(), guest.encode(), "sha256").hexdigest()
    own = {guest_key_file(guest): keys[guest_key_file(guest)], "token": token}
    return objects.secret(settings, own, _part(guest))


def _guest(settings: Settings, training: Training, guest: str) -> Fields:
    name = training.job.name
    part = _part(guest)
    folder = f"{at.RUNS}/{name}"
    args = [
        *("join", training.address or f"{settings.name}:{at.COORDINATOR_PORT}"),
        *("--key", f"{at.KEYS}/{guest_key_file(guest)}", "--root", at.CODE),
        *("--data", f"{at.DATA}/{PurePosixPath(training.guest_data).name}"),
        *("--threads", settings.needs.cores, "--yes", "--edge", folder),
        *_allowances(training.guest_job or training.job),
    ]
    server = server_container(
        settings,
        [folder, "--name", name, "--step", "latest", "--wait"],
        resources=pods.resources(settings.needs.memory_bytes, 0.25),
    )
    path = PurePosixPath(STATE_FOLDER, settings.namespace, settings.name, guest)
    volume = {"hostPath": {"path": str(path), "type": "DirectoryOrCreate"}}
    state = mounts.Mount("runs", at.RUNS, volume, is_writable=True)
    template = pods.pod_template(
        settings,
        part,
        [pods.container(settings, "guest", args), server],
        [
            *mounts.code_and_data(settings, "guest-code"),
            mounts.keys_mount(settings, "", part),
            state,
        ],
        nodeSelector={EDGE_NODE: "", GUEST_LABEL: guest_label(guest)},
        tolerations=TOLERATIONS,
        initContainers=[_take_folder(settings, state)],
    )
    one_at_a_time = {"replicas": 1, "strategy": {"type": "Recreate"}}
    return objects.workload(settings, "Deployment", _autonomous(template), **one_at_a_time)


def _allowances(job: Job) -> list[str]:
    """Return the `--allow` options for the installed modules that a job names."""
    modules = dict.fromkeys(call.partition(":")[0] for call in called_names(job))
    installed = [module for module in modules if not any(module_files(Path(job.root), module))]
    others = [m for m in installed if not re.match(r"(coterie|torch\.nn|torch\.optim)\b", m)]
    return [word for module in others for word in ("--allow", module)]


def _take_folder(settings: Settings, state: mounts.Mount) -> Fields:
    """Return an init container that chowns a hostPath folder, which `fsGroup` does not do."""
    may_chown = {"capabilities": {"drop": ["ALL"], "add": ["CHOWN"]}}
    return pods.container(
        settings,
        "take-folder",
        [],
        command=["chown", f"{at.USER_ID}:{at.USER_ID}", state.path],
        resources=pods.resources(16 * MIB, 0.01),
        securityContext={**pods.UNPRIVILEGED, **may_chown, "runAsNonRoot": False, "runAsUser": 0},
        volumeMounts=pods.volume_mounts([state]),
        **PRESENT_IMAGE,
    )


def _autonomous(template: Fields) -> Fields:
    containers = [each | PRESENT_IMAGE for each in template["spec"]["containers"]]
    spec = template["spec"] | {"containers": containers}
    return pods.with_labels(template | {"spec": spec}, AUTONOMY)
