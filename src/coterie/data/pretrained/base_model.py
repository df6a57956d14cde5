"""Finds a pretrained model, and pins the base model of a job to one version."""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from coterie.config.chat_options import DATA_VERSION
from coterie.config.language_model import MODEL_VERSION, LanguageModelSpec
from coterie.data.pretrained.gguf_files import refuse_gguf
from coterie.data.pretrained.model_files import (
    ADAPTER_FILE,
    CONFIG_FILE,
    download_file,
    weight_files,
)
from coterie.data.pretrained.private_models import (
    is_withheld_folder,
    refusal,
    refuse_withheld,
    withholds_models,
)
from coterie.data.pretrained.received_models import check_adapter_base, read_origin, received_model
from coterie.errors import JobError

DIGEST_PREFIX = "sha256:"
PINNED = re.compile(r"[0-9a-f]{40}|sha256:[0-9a-f]{64}")


def find_folder(
    name: str,
    root: str | Path,
    revision: str | None = None,
    with_weights: bool = False,
    may_run_code: bool = False,
) -> Path | None:
    """Return a model's own folder, or else the copy that the run sends. None stands for the Hub."""
    folder = _own_path(name, root)
    is_here = os.path.isdir(folder)  # Another user's home may be unreadable.
    # A run that has pinned the digest of a folder's weights has them too.
    is_pinned = (revision or "").startswith(DIGEST_PREFIX)
    if is_here and (is_pinned or not is_withheld_folder(folder.absolute(), root)):
        return folder
    if received := received_model(name, revision, with_weights, may_run_code):
        check_adapter_base(received)
        return received
    if withholds_models() and (is_here or os.path.isdir(name)):
        raise refusal(name)
    if not is_pinned:
        refuse_withheld(name)
    return None


def _own_path(name: str, root: str | Path) -> Path:
    return Path(root, os.path.expanduser(name))


def locate(
    spec: LanguageModelSpec, root: str | Path, with_weights: bool = False
) -> tuple[str, str | None]:
    """Return the name and the revision that `from_pretrained` needs for a job's base model.

    An agent that receives the model from its run waits for the weights only with `with_weights`.
    """
    folder = _own_path(spec.model, root)
    is_digest = (spec.revision or "").startswith(DIGEST_PREFIX)
    found = find_folder(spec.model, root, spec.revision, with_weights, spec.trust_remote_code)
    if found != folder:
        if found is not None:
            return str(found), None
        if is_digest:
            raise JobError(
                f"The run's base model is the folder {folder}, which does not exist on this "
                "machine. Copy the model there, or correct `task.model` in the job file."
            )
        refuse_gguf(spec.model, folder)
        return spec.model, spec.revision
    if (folder / ADAPTER_FILE).is_file():
        raise JobError(
            f"{folder} holds an adapter, but `task.model` needs a whole model. Name its base model "
            "there, and the adapter in `task.adapter`."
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
    if not (spec.revision or "").startswith(DIGEST_PREFIX):
        return
    # Older runs have pinned all safetensors files of the folder.
    if all(_digest(Path(name), of_all) != spec.revision for of_all in (False, True)):
        raise JobError(
            f"The weights in {name} are not those with which the run was started. Restore them, "
            "or start a new run without `task.revision`."
        )


def pinned(
    spec: LanguageModelSpec, root: str | Path, resumed: Mapping[str, Any] | None = None
) -> LanguageModelSpec:
    """Return the section with an exact `revision` and its versions, or those of `resumed`."""
    if resumed and resumed.get("kind") == spec.kind:
        return _continuing(spec, LanguageModelSpec.model_validate(resumed).as_stored())
    update = {
        "data_version": spec.data_version or DATA_VERSION,
        "model_version": spec.model_version or MODEL_VERSION,
        "lora": spec.lora and spec.lora.model_copy(update={"targets": None}),
    }
    spec = spec.model_copy(update=update).as_stored()
    return spec.model_copy(update={"revision": _exact_revision(spec, root)})


def _exact_revision(spec: LanguageModelSpec, root: str | Path) -> str | None:
    if PINNED.fullmatch(spec.revision or ""):
        return spec.revision
    name, revision = locate(spec, root, with_weights=True)
    return _digest(Path(name)) if Path(root, name).is_dir() else _hub_commit(name, revision)


def with_pinned_teacher(
    spec: LanguageModelSpec, root: str | Path, resumed: LanguageModelSpec | None
) -> LanguageModelSpec:
    """Return the section with the exact revision of its teacher.

    A resumed run keeps its commit on the Hub. A folder may have changed, which the digest shows.
    """
    if (teaching := spec.distillation) is None:
        return spec
    revision = teaching.teacher_revision
    before = resumed and resumed.distillation
    if before and before.teacher == teaching.teacher:
        revision = revision or before.teacher_revision
        revision = None if (revision or "").startswith(DIGEST_PREFIX) else revision
    teacher = spec.model_copy(update={"model": teaching.teacher, "revision": revision})
    teaching = teaching.model_copy(update={"teacher_revision": _exact_revision(teacher, root)})
    return spec.model_copy(update={"distillation": teaching})


def _continuing(spec: LanguageModelSpec, before: LanguageModelSpec) -> LanguageModelSpec:
    """Give a section what the resumed run has pinned, or raise JobError if the two disagree."""
    if PINNED.fullmatch(spec.revision or "") and spec.revision != before.revision:
        raise JobError(
            f"This run was trained on the revision {before.revision} of its base model. Remove "
            "`task.revision`, or start a new run."
        )
    if type(spec.objective) is not type(before.objective):
        raise JobError(
            "The objective cannot change when a run resumes. Restore the sections `dpo`, `grpo` "
            "and `distillation`, or start a new run with this run as its model."
        )
    data_version = before.chat_options.data_version
    if spec.data_version not in (None, data_version):
        raise JobError(
            "`task.data_version` cannot change when a run resumes, because it decides which "
            f"records are held out. Set it to {data_version}, or start a new run."
        )
    if len({spec.encoding, before.encoding} - {None}) > 1:
        raise JobError(
            "`task.encoding` cannot change when a run resumes, because the model has learned the "
            f"text. Set it to {before.encoding}, or start a new run."
        )
    if spec.model_version not in (None, before.model_version):
        raise JobError(
            "`task.model_version` cannot change when a run resumes, because it decides which "
            f"weights are trained. Set it to {before.model_version}, or start a new run."
        )
    if bool(spec.adapter) != bool(before.adapter):
        raise JobError("`task.adapter` cannot change when a run resumes. Restore it.")
    lora = spec.lora
    if lora and before.lora:
        if lora.effective_alpha != before.lora.effective_alpha:
            raise JobError(
                "The rank and alpha of `task.lora` cannot change when a run resumes. Restore them, "
                "or start a new run."
            )
        if {*(lora.modules or ())} == {*(before.lora.modules or ())}:
            lora = lora.model_copy(update={"targets": before.lora.targets})
        else:  # The checkpoint's weights show whether other names stand for the same layers.
            lora = lora.model_copy(update={"targets": None})
    kept = {"revision": before.revision, "model_version": before.model_version}
    kept["adapter_revision"] = before.adapter_revision
    return spec.model_copy(update={**kept, "data_version": data_version, "lora": lora}).as_stored()


def _digest(folder: Path, of_all: bool = False) -> str:
    """Hash the model's own weights, which are all that a joined machine receives."""
    files = sorted(([] if of_all else weight_files(folder)) or folder.glob("*.safetensors"))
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
    return download_file(name, revision, CONFIG_FILE).parent.name
