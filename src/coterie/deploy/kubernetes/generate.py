"""Generates the manifests and the README of `coterie deploy kubernetes`."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Mapping

from coterie.deploy.kubernetes import conventions as at
from coterie.deploy.kubernetes.conventions import EXISTING
from coterie.deploy.kubernetes.image import Image
from coterie.deploy.kubernetes.kubeedge import (
    GUEST_LABEL,
    edge_serving_objects,
    edge_training_objects,
    guest_label,
)
from coterie.deploy.kubernetes.kuberay import (
    HEAD_BYTES,
    PORTS,
    RAY_VERSION,
    WORKER_BYTES,
    ray_serving_objects,
    ray_training_objects,
)
from coterie.deploy.kubernetes.serving import WAITING_METRIC, Serving, serving_objects
from coterie.deploy.kubernetes.settings import Origin, Settings
from coterie.deploy.kubernetes.training import Training, fetch_pod, runs_claim, training_objects
from coterie.deploy.manifest_yaml import Fields, write_documents
from coterie.deploy.needs import format_bytes
from coterie.deploy.output_folder import RESULTS_FOLDER

IMAGE_FOLDER = "image"
FETCH_FILE = "fetch/pod.yaml"
START_TIMEOUT = "--timeout=24h"  # Nodes may first have to start or become free.
INSTRUCTIONS_FILE = "README.md"
TRAINING = {
    "": training_objects,
    "kuberay": ray_training_objects,
    "kubeedge": edge_training_objects,
}
SERVING = {"": serving_objects, "kuberay": ray_serving_objects, "kubeedge": edge_serving_objects}
WITH_PODS = ("DaemonSet", "Deployment", "Job", "RayCluster", "RayJob", "RayService")


def generate(
    settings: Settings,
    work: Training | Serving,
    image: Image,
    keys: Mapping[str, str],
) -> dict[str, str]:
    """Return the manifests, their kustomization and the instructions, by path."""
    if isinstance(work, Training):
        objects = TRAINING[settings.using](settings, work, keys)
    else:
        objects = SERVING[settings.using](settings, work, keys)
    existing = _existing(settings, work)
    files = {
        f"{name}.yaml": write_documents(_annotated(each, existing) for each in listed)
        for name, listed in objects.items()
        if listed
    }
    kustomization = {
        "apiVersion": "kustomize.config.k8s.io/v1beta1",
        "kind": "Kustomization",
        "namespace": settings.namespace or None,
        "resources": list(files),
    }
    if isinstance(work, Training):
        files[FETCH_FILE] = write_documents([fetch_pod(settings)])
    return {
        **files,
        "kustomization.yaml": write_documents([kustomization]),
        INSTRUCTIONS_FILE: instructions(settings, work, image),
        **{f"{IMAGE_FOLDER}/{name}": text for name, text in image.files().items()},
    }


def _existing(settings: Settings, work: Training | Serving) -> str:
    """List the claims and secrets that pods refer to and that the user has to provide."""
    origins = [settings.code, settings.data, *([work.weights] if isinstance(work, Serving) else [])]
    claims = {f"PersistentVolumeClaim/{each.name}" for each in origins if each.kind == "volume"}
    names = (settings.pull_secret, settings.store_secret, *settings.secrets)
    secrets = {f"Secret/{name}" for name in names if name}
    return ", ".join(sorted(claims | secrets))


def _annotated(body: Fields, existing: str) -> Fields:
    if not existing or body["kind"] not in WITH_PODS:
        return body
    return body | {"metadata": body["metadata"] | {"annotations": {EXISTING: existing}}}


def instructions(settings: Settings, work: Training | Serving, image: Image) -> str:
    """Return the README as Markdown that is also readable in a terminal."""
    kubectl = "kubectl" + (f" -n {settings.namespace}" if settings.namespace else "")
    if isinstance(work, Training):
        facts = _training_facts(settings, work)
        uses = _training_commands(settings, work, kubectl)
    else:
        facts, uses = _serving_facts(settings, work), _serving_commands(settings, kubectl)
    facts_in_order = sorted(
        [*facts, *_common_facts(settings), *image.describe()], key=lambda f: f.startswith("Warning")
    )
    lines = [f"# {settings.name} on Kubernetes", "", *(f"- {fact}" for fact in facts_in_order)]
    lines += ["", "Run all commands in the folder of the manifests."]
    build = f"Build the image, which replaces any earlier {settings.image}"
    if not image.contexts:
        build += (
            ". Skip this step if that already has those packages, and choose another --image if "
            "other deployments use it"
        )
    steps = {
        build: _build_commands(settings, image),
        "Check and apply the manifests": ["coterie deploy check .", "kubectl apply -k .", *uses],
    }
    if isinstance(work, Training):
        steps[f"Once the run has ended, copy its files into {RESULTS_FOLDER}/"] = _fetch_commands(
            settings, work, kubectl
        )
    for title, commands in steps.items():
        lines += ["", f"{title}:", "", *(f"    {command}" for command in commands)]
    return "\n".join(lines) + "\n"


def _common_facts(settings: Settings) -> Iterator[str]:
    pull = "without a pull secret (--pull-secret)"
    if settings.pull_secret:
        pull = f"with the Secret {settings.pull_secret}, which has to exist"
    if settings.image.startswith("localhost/") and not settings.pull_secret:
        yield f"Image: {settings.image} must be loaded on every node. Use --image for a registry."
    else:
        yield f"Image: {settings.image} (--image) is pulled {pull}."
    yield f"Code: {_describe(settings, settings.code, at.CODE)} (--code)."
    if settings.data.kind == "image":
        yield (
            f"Data: it must be in {at.CODE} or the image, unless your code generates or downloads "
            f"it. Use --data to mount a folder at {at.DATA}."
        )
    else:
        yield f"Data: {_describe(settings, settings.data, at.DATA)} (--data)."
    if "volume" in (settings.code.kind, settings.data.kind):
        yield "Nodes: a claim for --code or --data keeps the pods on the nodes that can mount it."
    if settings.priority_class:
        yield f"Priority: the PriorityClass {settings.priority_class} has to exist."
    if settings.runtime_class:
        yield f"Runtime: the RuntimeClass {settings.runtime_class} has to exist."
    elif settings.gpu:
        yield "Runtime: on k3s, pods reach their GPU only with --runtime-class nvidia."
    if settings.secrets:
        names = ", ".join(settings.secrets)
        yield f"Variables: the pods get those in these Secrets, which have to exist: {names}."
    elif settings.using != "kubeedge":
        yield (
            "Variables: the pods get none from your shell or from a .env file. Use --secret for "
            "HF_TOKEN or others."
        )
    yield "Keys: keep keys/ and secret.yaml secret. Git ignores them."
    if settings.using == "kuberay":
        yield (
            "KubeRay: the cluster needs operator 1.7, and the image needs the ray extra (Ray "
            f"{RAY_VERSION})."
        )


def _describe(settings: Settings, origin: Origin, folder: str) -> str:
    match origin.kind:
        case "files" if not settings.sources:
            return "the job names none of your files"
        case "files":
            return f"{', '.join(settings.sources)}, and no other file, from a ConfigMap at {folder}"
        case "volume":
            return f"/{origin.path} of the claim {origin.name}, which has to exist, at {folder}"
        case "node":
            return f"{origin.path} of each node, at {folder}"
        case "store":
            access = (
                f"the Secret {settings.store_secret}"
                if settings.store_secret
                else "its own identity"
            )
            return f"each pod copies {origin.name}://{origin.path} to {folder}, with {access}"
    return f"in the image, at {folder}"


def _build_commands(settings: Settings, image: Image) -> Iterator[str]:
    yield from image.build_commands(settings.image, IMAGE_FOLDER)
    if not settings.image.startswith("localhost/"):
        yield shlex.join(["podman", "push", settings.image])


def _training_facts(settings: Settings, training: Training) -> Iterator[str]:
    yield from training.plan.describe()
    yield (
        f"Run folder: {at.RUNS}/{training.job.name} on the claim {runs_claim(settings.name)}. A "
        "restarted coordinator resumes from it, so a new experiment needs --set name=NAME. "
        "`kubectl delete -k` also deletes the claim."
    )
    if training.files_folder:
        yield (
            f"Script's files: each agent works in its own copy of {at.CODE}, where relative paths "
            f"start. What the script writes there is collected in {training.files_folder}."
        )
    if settings.using == "kuberay":
        yield (
            f"Ray: for its own processes, the head requests another {format_bytes(HEAD_BYTES)} and "
            f"each worker {format_bytes(WORKER_BYTES)}."
        )
    if training.job.federation is None:
        return
    if training.address:
        yield f"Guests connect to {training.address}, which must route to the Service."
    else:
        yield (
            "Guests can reach the Service only within the cluster or through EdgeMesh. Use "
            "--address for other guests."
        )
    if settings.using == "kubeedge":
        yield (
            f"Edge nodes: each trains on its {training.guest_data} (--guest-data), and serves the "
            f"model on port {at.HTTP_PORT} with the token in the Secret "
            f"{settings.name}-edge-GUEST."
        )


def _training_commands(settings: Settings, training: Training, kubectl: str) -> Iterator[str]:
    name = settings.name
    federation = training.job.federation
    if federation and settings.using == "kubeedge":
        for guest in federation.names:
            yield f"kubectl label node NODE {GUEST_LABEL}={guest_label(guest)}"
    # `kubectl logs` fails until the container exists.
    wait = f"{kubectl} wait {START_TIMEOUT} --for=jsonpath="
    if settings.using == "kuberay":
        yield f"{wait}'{{.status.jobStatus}}' rayjob/{name}"
        yield f"{kubectl} logs -f job/{name}"
    else:
        yield f"{wait}'{{.status.startTime}}' job/{name}-coordinator"
        pods = f"pod -l job-name={name}-coordinator"
        yield f"{wait}'{{.status.containerStatuses[0].containerID}}' {pods}"
        yield f"{kubectl} logs -f job/{name}-coordinator -c coordinator"
        yield f"{kubectl} describe {pods}  # If the Job has failed, its Message says why."
    if training.dashboard:
        yield f"{kubectl} port-forward deployment/{name}-dashboard {at.DASHBOARD_PORT}"


def _fetch_commands(settings: Settings, training: Training, kubectl: str) -> Iterator[str]:
    name = settings.name
    if not (training.job.federation or settings.using):
        yield f"{kubectl} scale deployment/{name}-agent --replicas 0"
    yield f"{kubectl} apply -f {FETCH_FILE}"
    yield f"{kubectl} wait {START_TIMEOUT} --for=condition=Ready pod/{name}-fetch"
    yield f"{kubectl} cp {name}-fetch:{at.RUNS} {RESULTS_FOLDER}"
    yield f"{kubectl} delete -f {FETCH_FILE}"


def _serving_facts(settings: Settings, serving: Serving) -> Iterator[str]:
    yield f"Replicas: each has {settings.needs.describe()}."
    yield f"Weights: {_describe(settings, serving.weights, serving.folder)} (--weights)."
    if serving.is_mirrored:
        yield (
            f"Copies: only the pod {settings.name}-weights mounts that volume. Each replica copies "
            "the weights from it, or from another replica if it is down."
        )
    elif serving.weights.kind == "volume" and not settings.shared_volume:
        yield "Nodes: replicas run only on the nodes that can mount that volume."
    yield (
        f"Clients: send requests to /v2/models/{serving.model_name}/infer, or for a chat model to "
        "/v1/chat/completions, with the token in keys/token."
    )
    if serving.has_grpc:
        yield f"gRPC: connect to port {at.GRPC_PORT}."
    scaling = f"Autoscaling: {serving.min_replicas} to {serving.max_replicas} replicas"
    if settings.using == "kubeedge":
        yield f"Edge nodes: each serves the model on port {at.HTTP_PORT}."
    elif settings.using == "kuberay":
        yield f"{scaling}, based on the pending requests that Ray Serve counts."
    else:
        yield f"{scaling}, based on CPU utilization. This needs metrics-server."
        verb = (
            "It also scales" if serving.scales_on_requests else "Use --scale-on-requests to scale"
        )
        yield (
            f"{verb} on pending requests. That needs Prometheus to scrape /metrics with the "
            f"token, and prometheus-adapter to expose the pod metric {WAITING_METRIC}."
        )


def _serving_commands(settings: Settings, kubectl: str) -> Iterator[str]:
    if settings.using == "kuberay":
        yield f"{kubectl} wait {START_TIMEOUT} --for=condition=Ready rayservice/{settings.name}"
        yield f"{kubectl} port-forward service/{settings.name}-serve-svc {PORTS['serve']}"
    elif not settings.using:
        yield f"{kubectl} wait {START_TIMEOUT} --for=condition=Available deployment/{settings.name}"
        yield f"{kubectl} port-forward service/{settings.name} {at.HTTP_PORT}"
