"""Finds a pretrained model, and pins the base model of a job to one version."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from coterie.config.chat_options import DATA_VERSION, USUAL_TOKENS
from coterie.config.language_model import MODEL_VERSION, LanguageModelSpec
from coterie.data.pretrained.file_digests import DIGEST_PREFIX, file_digest, joined_digest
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
from coterie.migrations.folders import formerly_pinned_files

PINNED = re.compile(r"[0-9a-f]{40}|(sha256:)?[0-9a-f]{64}")


def is_digest(revision: str | None) -> bool:
    """Return whether a revision pins the weights of a folder, and not a version on the Hub."""
    return (revision or "").startswith(DIGEST_PREFIX)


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
    is_pinned = is_digest(revision)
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


def find_pinned_folder(
    name: str,
    root: str | Path,
    revision: str | None,
    with_weights: bool,
    may_run_code: bool = False,
    key: str = "model",
) -> Path | None:
    """Find the folder of the model in `task.KEY`, and check that its kind of revision suits it."""
    own = _own_path(name, root)
    found = find_folder(name, root, revision, with_weights, may_run_code)
    if found is None and is_digest(revision):
        raise JobError(
            f"The run's base model is the folder {own}, which does not exist on this machine. "
            f"Copy the model there, or correct `task.{key}` in the job file."
        )
    if found == own and revision and not is_digest(revision) and read_origin(own)[1] != revision:
        raise JobError(
            f"`task.revision` names a version on the Hub, but {own} is a local folder. Remove "
            "the revision, or rename the folder."
        )
    return found


def locate(
    spec: LanguageModelSpec, root: str | Path, with_weights: bool = False
) -> tuple[str, str | None]:
    """Return the name and the revision that `from_pretrained` needs for a job's base model.

    An agent that receives the model from its run waits for the weights only with `with_weights`.
    """
    own = _own_path(spec.model, root)
    found = find_pinned_folder(
        spec.model, root, spec.revision, with_weights, spec.trust_remote_code
    )
    if found is None:
        refuse_gguf(spec.model, own)
        return spec.model, spec.revision
    if found != own:
        return str(found), None
    if (own / ADAPTER_FILE).is_file():
        raise JobError(
            f"{own} holds an adapter, but `task.model` needs a whole model. Name its base model "
            "there, and the adapter in `task.adapter`."
        )
    return str(own.resolve()), None


def check_unchanged(spec: LanguageModelSpec, root: str | Path) -> None:
    """Raise JobError if the weights in a model's folder are not those that the job has pinned."""
    check_weights_digest(Path(locate(spec, root, with_weights=True)[0]), spec.revision)


def check_weights_digest(folder: Path, revision: str | None) -> None:
    """Raise JobError if a revision is the digest of other weights than those in a folder."""
    if not is_digest(revision) or weights_digest(folder) == revision:
        return
    if joined_digest(map(file_digest, formerly_pinned_files(folder))) != revision:
        raise JobError(
            f"The base model has changed. The weights in {folder} are not those with which the run "
            "was started. Restore them, or start a new run without `task.revision`."
        )


def check_same_revision(asked: str | None, trained: str | None) -> None:
    """Raise JobError if a job asks for another exact revision than the run that it resumes."""
    if PINNED.fullmatch(asked or "") and asked != trained:
        revision = f"the revision {trained}" if trained else "an unknown revision"
        raise JobError(
            f"This run was trained on {revision} of its base model. Remove `task.revision`, or "
            "start a new run."
        )


def pinned(
    spec: LanguageModelSpec, root: str | Path, resumed: Mapping[str, Any] | None = None
) -> LanguageModelSpec:
    """Return the section with an exact `revision` and its versions, or those of `resumed`."""
    if resumed and resumed.get("kind") == spec.kind:
        return _continuing(spec, LanguageModelSpec.model_validate(resumed))
    update = {
        "data_version": spec.data_version or DATA_VERSION,
        "model_version": spec.model_version or MODEL_VERSION,
        "lora": spec.lora and spec.lora.model_copy(update={"targets": None}),
    }
    spec = spec.model_copy(update=update).with_plain_targets()
    return spec.model_copy(update={"revision": _exact_revision(spec, root)})


def _exact_revision(spec: LanguageModelSpec, root: str | Path) -> str | None:
    if PINNED.fullmatch(spec.revision or ""):
        return spec.revision
    name, revision = locate(spec, root, with_weights=True)
    return weights_digest(Path(name)) if Path(root, name).is_dir() else hub_commit(name, revision)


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
        revision = None if is_digest(revision) else revision
    teacher = spec.model_copy(update={"model": teaching.teacher, "revision": revision})
    teaching = teaching.model_copy(update={"teacher_revision": _exact_revision(teacher, root)})
    return spec.model_copy(update={"distillation": teaching})


def _continuing(spec: LanguageModelSpec, before: LanguageModelSpec) -> LanguageModelSpec:
    """Give a section what the resumed run has pinned, or raise JobError if the two disagree."""
    check_same_revision(spec.revision, before.revision)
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
        lora = lora.model_copy(update={"tokens": before.lora.tokens})
    kept: dict[str, object] = {"revision": before.revision, "model_version": before.model_version}
    kept["adapter_revision"] = before.adapter_revision
    kept["longest_tokens"] = before.longest_tokens
    if data_version < 5:
        kept["max_length"] = spec.max_length or USUAL_TOKENS
    spec = spec.model_copy(update={**kept, "data_version": data_version, "lora": lora})
    return spec.with_plain_targets()


def weights_digest(folder: Path) -> str:
    """Hash the model's own weights, which are all that a joined machine receives."""
    files = sorted(weight_files(folder) or folder.glob("*.safetensors"))
    if not files:
        raise JobError(
            f"{folder} has no weights in safetensors format. Save a model there with "
            "save_pretrained."
        )
    return joined_digest(map(file_digest, files))


def hub_commit(name: str, revision: str | None) -> str:
    """Return the commit of a revision. Without a network, it is the one in the local cache."""
    return download_file(name, revision, CONFIG_FILE).parent.name
