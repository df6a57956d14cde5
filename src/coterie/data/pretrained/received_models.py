"""Finds the pretrained models that have come from another machine.

Such a model stands in for its name only in the run that sent it, and in a backup of that run.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from coterie.data.pretrained.model_files import ADAPTER_FILE, names_own_code, read_settings
from coterie.data.pretrained.private_models import (
    is_withheld_folder,
    received_folders,
    refusal,
    refuse_withheld,
)
from coterie.machine.files.atomic_file import atomic_write

ORIGIN_FILE = ".origin.json"  # the name and revision of a model in a backup
BACKUP_MODELS_VARIABLE = "COTERIE_BACKUP_MODELS"  # by which a resumed backup tells its processes

# It receives the name, the revision, and whether the weights are needed.
FindModel = Callable[[str, str | None, bool], Path | None]

_sources: list[FindModel] = []


@contextmanager
def models_from(find: FindModel) -> Iterator[None]:
    """Let this process get its models from a run until the block ends."""
    _sources.append(find)
    try:
        yield
    finally:
        _sources.remove(find)


def has_joined_run() -> bool:
    """Return whether this process gets its models from another machine."""
    return bool(_sources)


def received_model(
    name: str, revision: str | None = None, with_weights: bool = True, may_run_code: bool = False
) -> Path | None:
    """Wait for a model from the run, and return its folder, or None if the run does not send it."""
    find = _sources[-1] if _sources else backup_model
    # A received configuration must not decide which code is imported.
    if may_run_code and ((folder := find(name, revision, False)) is None or names_own_code(folder)):
        return None
    folder = find(name, revision, with_weights)
    if folder is not None:
        received_folders.add(folder.resolve())
    return None if folder and may_run_code and names_own_code(folder) else folder


def check_adapter_base(folder: Path) -> None:
    """Refuse a received adapter for which `from_pretrained` would load a withheld base model."""
    name = str(read_settings(folder / ADAPTER_FILE).get("base_model_name_or_path") or "")
    if is_withheld_folder(name):
        raise refusal(name)
    if not os.path.isdir(name):
        refuse_withheld(name)


def backup_model(name: str, revision: str | None, with_weights: bool) -> Path | None:
    """Return a model's folder in the backup from which this run was resumed, or None."""
    models = os.environ.get(BACKUP_MODELS_VARIABLE)
    for folder in Path(models).glob("*") if models else ():
        is_enough = not with_weights or any(folder.glob("*.safetensors"))
        if is_enough and read_origin(folder) == (name, revision):
            return folder
    return None


def read_origin(folder: Path) -> tuple[str, str | None]:
    """Return the name and revision of which a folder is a copy. The name is "" for any other."""
    try:
        name, revision = json.loads((folder / ORIGIN_FILE).read_bytes())
    except OSError, ValueError, TypeError:
        return "", None
    return name, revision


def write_origin(folder: Path, name: str, revision: str | None) -> None:
    """Mark a folder as the copy of a model."""
    with atomic_write(folder / ORIGIN_FILE, is_durable=True) as partial:
        partial.write_text(json.dumps([name, revision]), encoding="utf-8")
