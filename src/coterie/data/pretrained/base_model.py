"""Finds the base model of a language-model job, and pins it to one version."""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from coterie.config.installed import require_package
from coterie.config.language_model import LanguageModelSpec
from coterie.data.pretrained.errors import pretrained_errors
from coterie.data.pretrained.received_models import read_origin, received_model
from coterie.errors import JobError

DIGEST_PREFIX = "sha256:"
PINNED = re.compile(r"[0-9a-f]{40}|sha256:[0-9a-f]{64}")
CONFIG_FILE = "config.json"


def locate(
    spec: LanguageModelSpec, root: str | Path, with_weights: bool = False
) -> tuple[str, str | None]:
    """Return the name and the revision that `from_pretrained` needs for a job's base model.

    An agent that receives the model from its run waits for the weights only with `with_weights`.
    """
    folder = Path(root, Path(spec.model).expanduser())
    is_digest = (spec.revision or "").startswith(DIGEST_PREFIX)
    if not os.path.isdir(folder):  # Another user's home folder may not even be readable.
        if sent := received_model(spec.model, spec.revision, with_weights, spec.trust_remote_code):
            return str(sent), None
        if is_digest:
            raise JobError(
                f"The run's base model is the folder {folder}, which does not exist on this "
                "machine. Copy the model there, or correct `task.model` in the job file."
            )
        return spec.model, spec.revision
    if (folder / "adapter_config.json").is_file():
        raise JobError(
            f"{folder} holds an adapter, but fine-tuning starts from a whole model. Create one "
            f"with: coterie export {spec.model} --to huggingface --merge"
        )
    if spec.revision and not is_digest and read_origin(folder)[1] != spec.revision:
        raise JobError(
            f"`task.revision` names a version on the Hub, but {folder} is a local folder. Remove "
            "the revision, or rename the folder."
        )
    return str(folder.resolve()), None


def check_unchanged(spec: LanguageModelSpec, root: str | Path) -> None:
    """Raise JobError if the weights in a model's folder are not those that the job has pinned."""
    name, _ = locate(spec, root, with_weights=True)
    if (spec.revision or "").startswith(DIGEST_PREFIX) and _digest(Path(name)) != spec.revision:
        raise JobError(
            f"The weights in {name} are not those with which the run was started. Restore them, "
            "or start a new run without `task.revision`."
        )


def pinned(
    spec: LanguageModelSpec, root: str | Path, resumed: Mapping[str, Any] | None = None
) -> LanguageModelSpec:
    """Return the section with an exact `revision`. `resumed` is the section of a checkpoint."""
    is_pinned = bool(PINNED.fullmatch(spec.revision or ""))
    if resumed and resumed.get("kind") == spec.kind:
        before = LanguageModelSpec.model_validate(resumed)
        if is_pinned and spec.revision != before.revision:
            raise JobError(
                f"This run was trained on the revision {before.revision} of its base model. Remove "
                "`task.revision`, or start a new run."
            )
        if spec.lora and before.lora and spec.lora.effective_alpha != before.lora.effective_alpha:
            raise JobError(
                "The rank and alpha of `task.lora` cannot change when a run resumes. Restore them, "
                "or start a new run."
            )
        return spec.model_copy(update={"revision": before.revision})
    if is_pinned:
        return spec
    name, revision = locate(spec, root)
    exact = _digest(Path(name)) if Path(root, name).is_dir() else _hub_commit(name, revision)
    return spec.model_copy(update={"revision": exact})


def _digest(folder: Path) -> str:
    files = sorted(folder.glob("*.safetensors"))
    if not files:
        raise JobError(
            f"{folder} has no weights in safetensors format. Save a model there with "
            "save_pretrained."
        )
    total = hashlib.sha256()
    for path in files:
        with path.open("rb") as file:
            total.update(hashlib.file_digest(file, "sha256").digest())
    return DIGEST_PREFIX + total.hexdigest()


def _hub_commit(name: str, revision: str | None) -> str:
    """Return the commit of a revision. Without a network, it is the one in the local cache."""
    require_package("transformers", name)
    from huggingface_hub import hf_hub_download

    with pretrained_errors(name):
        return Path(hf_hub_download(name, CONFIG_FILE, revision=revision)).parent.name
