"""Builds pod templates that meet the "restricted" Pod Security Standard."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from coterie.deploy.kubernetes.conventions import CODE, GPU, PART_OF, PROJECT_COPY, USER_ID
from coterie.deploy.kubernetes.mounts import Mount, code_and_data
from coterie.deploy.kubernetes.objects import selector
from coterie.deploy.kubernetes.settings import Settings
from coterie.deploy.manifest_yaml import Fields
from coterie.deploy.needs import MIB, format_bytes
from coterie.machine.limits.resources import DEVICE_VARIABLE

RCLONE_IMAGE = "rclone/rclone:1.73"
HOSTNAME = "kubernetes.io/hostname"
UNPRIVILEGED = {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}}
POD_SECURITY = {
    "runAsNonRoot": True,
    **dict.fromkeys(("runAsUser", "runAsGroup", "fsGroup"), USER_ID),
    "fsGroupChangePolicy": "OnRootMismatch",
    "seccompProfile": {"type": "RuntimeDefault"},
}
TMP = Mount("tmp", "/tmp", {"emptyDir": {}}, is_writable=True)
PROJECT = Mount("project", CODE, {"emptyDir": {}}, is_writable=True)
# DataLoader workers pass batches through /dev/shm, which has only 64 MB by default.
SHARED_MEMORY = Mount("shm", "/dev/shm", {"emptyDir": {"medium": "Memory"}}, is_writable=True)
GPU_TOLERATION = {"key": GPU, "operator": "Exists", "effect": "NoSchedule"}
RUN_USER_CODE = ("coordinator", "agent", "server", "ray-head", "ray-worker")


def resources(memory_bytes: int, cores: float, gpu: bool = False, spare_bytes: int = 0) -> Fields:
    """Request memory and cores, with a memory limit of twice the request plus `spare_bytes`.

    There is no CPU limit, because a throttled agent delays all others.
    """
    limits = {"memory": format_bytes(2 * memory_bytes + spare_bytes), GPU: 1 if gpu else None}
    cpu = f"{cores:g}" if cores >= 1 else f"{1000 * cores:g}m"
    return {"requests": {"cpu": cpu, "memory": format_bytes(memory_bytes)}, "limits": limits}


def container(settings: Settings, name: str, args: Sequence[object], **fields: Any) -> Fields:
    """Return a container that runs `coterie`, by default with the resources for the model."""
    needs = settings.needs
    secrets = settings.secrets if name in RUN_USER_CODE else ()
    body = {
        "name": name,
        "image": settings.image,
        "args": [str(word).replace("$", "$$") for word in args] or None,  # $(A) is expanded
        "resources": resources(needs.memory_bytes, needs.cores, settings.gpu),
        "securityContext": {**UNPRIVILEGED, "readOnlyRootFilesystem": True},
        "envFrom": [{"secretRef": {"name": each}} for each in secrets] or None,
        **fields,
    }
    variables = [*fields.get("env", ())]
    if name in RUN_USER_CODE:  # As on local agents, a set of labels then has one order.
        variables.append({"name": "PYTHONHASHSEED", "value": "0"})
    if _has_gpu(body):  # An image that cannot use the GPU must fail, and not train on the CPU.
        variables.append({"name": DEVICE_VARIABLE, "value": "cuda"})
    return body | {"env": variables or None}


def tool_container(
    settings: Settings, name: str, command: Sequence[str], mounts: Sequence[Mount]
) -> Fields:
    """Return a small container that runs one of the image's system commands."""
    fields = {"resources": resources(32 * MIB, 0.01), "volumeMounts": volume_mounts(mounts)}
    return container(settings, name, [], command=list(command), **fields)


def writable_project(settings: Settings, project: Mount = PROJECT) -> list[Mount]:
    """Return the mounts for a script, which writes into its own copy of the code's folder."""
    mounts = code_and_data(settings)
    code = [each for each in mounts if each.path == CODE]
    others = [each for each in mounts if each.path != CODE]
    if settings.code.kind == "store":
        return [replace(project, download=code[0].download), *others]
    return [replace(project, copy_of=code), *others]


def threads(settings: Settings) -> list[Fields]:
    """Return the variables that keep torch from starting a thread for each core of the node."""
    return [{"name": "OMP_NUM_THREADS", "value": str(settings.needs.cores)}]


def http_probe(path: str, period_s: int, num_failures: int, port: str = "http") -> Fields:
    """Return an HTTP probe whose timeout tolerates a busy process."""
    timing = {"periodSeconds": period_s, "timeoutSeconds": 5, "failureThreshold": num_failures}
    return {"httpGet": {"path": path, "port": port}, **timing}


def pod_template(
    settings: Settings,
    component: str,
    containers: Sequence[Fields],
    mounts: Sequence[Mount],
    **spec: Any,
) -> Fields:
    """Return a pod template whose containers all have `mounts` and a temporary folder."""
    originals = [each for mount in mounts for each in mount.copy_of or ()]
    volumes = _sharing_claims([*originals, *mounts, TMP])
    mounts = volumes[len(originals) :]
    metadata = {"labels": {PART_OF: "coterie", **selector(settings, component)["matchLabels"]}}
    if content := "".join(mount.content for mount in volumes).encode():
        metadata["annotations"] = {"coterie/files": hashlib.sha256(content).hexdigest()[:16]}
    downloads = [_download(settings, mount) for mount in mounts if mount.download]
    copies = [_copy(settings, mount) for mount in mounts if mount.copy_of is not None]
    tolerations = [*settings.tolerations]
    if has_gpu := any(map(_has_gpu, containers)):
        tolerations.append(GPU_TOLERATION)
    spec = {
        "automountServiceAccountToken": False,
        "enableServiceLinks": False,
        "securityContext": POD_SECURITY,
        "priorityClassName": settings.priority_class or None,
        "runtimeClassName": settings.runtime_class if has_gpu and settings.runtime_class else None,
        "imagePullSecrets": [{"name": settings.pull_secret}] if settings.pull_secret else None,
        "nodeSelector": dict(settings.node_selector) or None,
        "tolerations": tolerations or None,
        **spec,
        "initContainers": [*spec.get("initContainers", ()), *downloads, *copies] or None,
        "containers": [{**each, "volumeMounts": volume_mounts(mounts)} for each in containers],
        "volumes": list({m.name: {"name": m.name, **m.volume} for m in volumes}.values()),
    }
    return {"metadata": metadata, "spec": spec}


def volume_mounts(mounts: Sequence[Mount]) -> list[Fields]:
    """Return a container's `volumeMounts` field."""
    return [
        {
            "name": mount.name,
            "mountPath": mount.path,
            "subPath": mount.sub_path or None,
            "readOnly": None if mount.is_writable else True,
        }
        for mount in mounts
    ]


def with_labels(template: Fields, labels: Fields) -> Fields:
    """Return the template with additional labels."""
    metadata = template["metadata"]
    return {**template, "metadata": {**metadata, "labels": metadata["labels"] | labels}}


def near_volume(settings: Settings, template: Fields, claim: str) -> Fields:
    """Schedule all pods that use a claim on one node, unless nodes can share the volume."""
    if settings.shared_volume or not claim:
        return template
    label = {"coterie/volume": claim}
    spec = template["spec"]
    term = {"labelSelector": {"matchLabels": label}, "topologyKey": HOSTNAME}
    together = {"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}
    affinity = (spec.get("affinity") or {}) | together
    return with_labels({**template, "spec": {**spec, "affinity": affinity}}, label)


def _sharing_claims(mounts: Sequence[Mount]) -> list[Mount]:
    """Use one volume for each claim, since a pod that lists a claim twice may never start."""
    names: dict[str, str] = {}
    return [
        replace(mount, name=names.setdefault(claim["claimName"], mount.name))
        if (claim := mount.volume.get("persistentVolumeClaim"))
        else mount
        for mount in mounts
    ]


def _has_gpu(body: Fields) -> bool:
    return bool(body["resources"]["limits"][GPU])


def _copy(settings: Settings, mount: Mount) -> Fields:
    # The files of a ConfigMap are links into folders whose names begin with two dots.
    links = "--dereference" if settings.code.kind == "files" else "--no-dereference"
    command = [
        *("find", mount.path, "-mindepth", "1", "-maxdepth", "1", "-readable", "!", "-name", "..*"),
        *("-exec", "cp", "--recursive", "--update", links, "--preserve=timestamps"),
        *(f"--target-directory={PROJECT_COPY}", "{}", "+"),
    ]
    mounts = [*(mount.copy_of or ()), replace(mount, path=PROJECT_COPY)]
    return tool_container(settings, "copy-code", command, mounts)


def _download(settings: Settings, mount: Mount) -> Fields:
    return container(
        settings,
        f"download-{mount.name}",
        ["copy", "--config", "/dev/null", mount.download, mount.path],
        image=RCLONE_IMAGE,
        envFrom=[{"secretRef": {"name": settings.store_secret}}] if settings.store_secret else None,
        resources=resources(256 * MIB, 0.1),
        volumeMounts=volume_mounts([replace(mount, is_writable=True), TMP]),
    )
