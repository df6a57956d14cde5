"""Generates the files of `coterie deploy kubernetes`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from coterie.deploy.kubernetes.conventions import EXISTING
from coterie.deploy.kubernetes.image import BuildContext, containerfile
from coterie.deploy.kubernetes.instructions import instructions
from coterie.deploy.kubernetes.kubeedge import edge_serving_objects, edge_training_objects
from coterie.deploy.kubernetes.kuberay import ray_serving_objects, ray_training_objects
from coterie.deploy.kubernetes.serving import Serving, serving_objects
from coterie.deploy.kubernetes.settings import Settings
from coterie.deploy.kubernetes.training import Training, training_objects
from coterie.deploy.manifest_yaml import Fields, write_documents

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
    contexts: Sequence[BuildContext],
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
    return {
        **files,
        "kustomization.yaml": write_documents([kustomization]),
        INSTRUCTIONS_FILE: instructions(settings, work, contexts),
        **({"image/Containerfile": containerfile(contexts)} if contexts else {}),
    }


def _existing(settings: Settings, work: Training | Serving) -> str:
    """List the claims and secrets that pods refer to and that the user has to provide."""
    origins = [settings.code, settings.data, *([work.weights] if isinstance(work, Serving) else [])]
    claims = {f"PersistentVolumeClaim/{each.name}" for each in origins if each.kind == "volume"}
    secrets = {f"Secret/{name}" for name in (settings.pull_secret, settings.store_secret) if name}
    return ", ".join(sorted(claims | secrets))


def _annotated(body: Fields, existing: str) -> Fields:
    if not existing or body["kind"] not in WITH_PODS:
        return body
    return body | {"metadata": body["metadata"] | {"annotations": {EXISTING: existing}}}
