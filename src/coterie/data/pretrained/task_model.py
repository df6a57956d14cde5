"""Finds and pins the model that `task.pretrained` names."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from coterie.config.images_spec import ImagesSpec
from coterie.config.installed import require_package
from coterie.config.task_section import PretrainedSpec
from coterie.data.pretrained.base_model import (
    PINNED,
    check_same_revision,
    check_weights_digest,
    find_folder,
    find_pinned_folder,
    hub_commit,
    is_digest,
    weights_digest,
)
from coterie.data.pretrained.model_files import weight_files
from coterie.data.pretrained.prefetch import prefetch
from coterie.errors import JobError


def locate_pretrained(spec: PretrainedSpec, root: str | Path, with_weights: bool = False) -> str:
    """Return the folder of a task's pretrained model, or its Hub ID if it has no `revision`."""
    return locate_version(_full_name(spec, root), root, spec.revision, with_weights)


def locate_version(
    name: str, root: str | Path, revision: str | None = None, with_weights: bool = False
) -> str:
    """Return a name under which `from_pretrained` finds one version of a model.

    Raises:
        JobError: If that version cannot be found, or the folder holds another one.
    """
    if folder := _find_folder(name, root, revision, with_weights):
        if with_weights or weight_files(folder):
            check_weights_digest(folder, revision)
        return str(folder)
    if revision is None:
        return name
    snapshot = prefetch(name, revision, with_weights)
    if snapshot and (not with_weights or weight_files(snapshot)):
        return str(snapshot)
    # Only transformers finds the files on a mirror without listings, and weights that the Hub has
    # converted to safetensors.
    if hub_commit(name, None) != hub_commit(name, revision):
        raise JobError(
            f"The files of {name} cannot be downloaded at the revision {revision}. Save that "
            "version in a folder with save_pretrained, and name it in `task.pretrained`."
        )
    return name


def pinned_pretrained(
    spec: PretrainedSpec, root: str | Path, resumed: Mapping[str, Any] | None
) -> PretrainedSpec:
    """Return the section with an exact `revision`, or with that of the `resumed` section."""
    revision = spec.revision
    if resumed and _keeps_revision(spec, root, resumed):
        revision = resumed.get("revision")
        check_same_revision(spec.revision, revision)
    elif not PINNED.fullmatch(revision or ""):
        name = _full_name(spec, root)
        folder = _find_folder(name, root, revision, with_weights=True)
        revision = weights_digest(folder) if folder else hub_commit(name, revision)
    return spec.model_copy(update={"revision": revision})


def _keeps_revision(spec: PretrainedSpec, root: str | Path, resumed: Mapping[str, Any]) -> bool:
    """A model may move to another folder, because the run's stored files then check it."""
    if resumed.get("pretrained") == spec.pretrained:
        return True
    return bool(resumed.get("revision")) and not find_folder(str(spec.pretrained), root)


def _find_folder(
    name: str, root: str | Path, revision: str | None, with_weights: bool
) -> Path | None:
    if os.path.isdir(name) and not find_folder(name, root, revision, with_weights):
        root = "."  # transformers would look there too.
    return find_pinned_folder(name, root, revision, with_weights, key="pretrained")


def _full_name(spec: PretrainedSpec, root: str | Path) -> str:
    assert spec.pretrained
    if isinstance(spec, ImagesSpec):
        return image_model_name(spec.pretrained, root, spec.revision)
    return spec.pretrained


def image_model_name(name: str, root: str | Path, revision: str | None = None) -> str:
    """Return the Hub ID for a name of timm, such as `resnet18`, and any other name unchanged."""
    if is_digest(revision) or find_folder(name, root, revision):
        return name
    if name.startswith("timm/"):
        require_package("timm", f"the model {name}")
    if not re.fullmatch(r"\w[\w.-]*", name):
        return name
    require_package("timm", f"a model name without a slash, such as {name},")
    import timm

    try:
        found = timm.models.get_pretrained_cfg(name)
    except RuntimeError:  # The architecture has no weights with this tag.
        found = None
    if found is None or not found.hf_hub_id:
        raise JobError(
            f"{name} is neither a folder nor a pretrained model of timm. Check its spelling, or "
            "give a Hub ID such as microsoft/resnet-50."
        )
    return str(found.hf_hub_id)
