"""Keeps the configuration, tokenizer and processor of a base model in the folder of its run.

A run that has trained `task.pretrained` stores all weights, so it opens with this copy alone. A
language model is loaded from its own folder, which must still agree with the copy. If the
user's own code loads a model, its run has only the digests of these files.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import cast

from coterie.config.images_spec import ImagesSpec
from coterie.config.language_model import LanguageModelSpec
from coterie.config.run_names import BASE_FILES_FOLDER
from coterie.config.task_section import PretrainedSpec, TaskSection
from coterie.data.pretrained.base_model import find_folder, is_digest
from coterie.data.pretrained.file_digests import file_digest
from coterie.data.pretrained.model_files import CONFIG_FILE, cached_snapshot, small_files
from coterie.data.pretrained.prefetch import prefetch
from coterie.data.pretrained.task_model import locate_pretrained
from coterie.errors import CheckpointError, JobError
from coterie.machine.files.atomic_file import atomic_write

GENERATION_FILE = "generation_config.json"


def base_name(spec: TaskSection | None) -> str | None:
    """Return the Hub ID or folder of a task's base model, if it has one."""
    if spec is None or spec.base_model is None:
        return None
    return spec.base_model.name


def stored_base_files(run: Path) -> Path | None:
    """Return the folder of a run's copy, or None if it has no complete one."""
    folder = run.absolute() / BASE_FILES_FOLDER
    return folder if (folder / CONFIG_FILE).is_file() else None


def store_base_files(spec: object, root: str, run: Path) -> None:
    """Copy the small files of a task's base model into its run, unless the run has them."""
    if stored_base_files(run) or (folder := _folder_to_copy(spec, root)) is None:
        return
    files = small_files(folder)
    # The configuration comes last, because it marks the copy as complete.
    for name in sorted(files, key=lambda name: name == CONFIG_FILE):
        target = run / BASE_FILES_FOLDER / name
        target.parent.mkdir(parents=True, exist_ok=True)
        with atomic_write(target, is_durable=True) as partial:
            shutil.copyfile(files[name], partial)


def _folder_to_copy(spec: object, root: str) -> Path | None:
    if isinstance(spec, LanguageModelSpec):  # On the Hub, its commit pins these files too.
        return find_folder(spec.model, root, spec.revision) if is_digest(spec.revision) else None
    if not (isinstance(spec, PretrainedSpec) and spec.pretrained):
        return None
    # An image model may have no processor, which a download without weights would wait for offline.
    folder = Path(locate_pretrained(spec, root, with_weights=isinstance(spec, ImagesSpec)))
    return folder if folder.is_dir() else None


def with_stored_base[Spec](spec: Spec, run: Path) -> Spec:
    """Return a task whose `pretrained` names the run's copy, which has no weights of its own."""
    if not (isinstance(spec, PretrainedSpec) and spec.pretrained):
        return spec
    if (stored := stored_base_files(run)) is None:
        return spec
    return cast(Spec, spec.model_copy(update={"pretrained": str(stored), "revision": None}))


def check_base_files(spec: TaskSection | None, root: str, run: Path) -> None:
    """Raise JobError if a local base model's configuration or tokenizer has changed."""
    base = spec.base_model if spec else None
    if not (base and (stored := stored_base_files(run))):
        return
    # A commit pins the files on the Hub, and loading a missing folder reports it.
    if (folder := find_folder(base.name, root, base.revision)) is None:
        return
    before, now = _digests(stored), _digests(folder)
    if changed := sorted(file for file in before | now if before.get(file) != now.get(file)):
        added = [file for file in changed if file not in before]
        removal = f", and remove {', '.join(added)}" if added else ""
        raise JobError(
            f"The base model has changed. The files in {folder} are not those with which the run "
            f"was started, and differ in {', '.join(changed)}. Restore that version of the model, "
            f"whose configuration and tokenizer are kept in {stored}{removal}."
        )


def processor_digests(name: str) -> dict[str, str]:
    """Return the SHA-256 of a model's configuration, tokenizer and processor on this machine."""
    with suppress(OSError):
        if folder := Path(name) if os.path.isdir(name) else cached_snapshot(name, None):
            digests = _digests(folder).items()
            return {file: each.hex() for file, each in digests if file != GENERATION_FILE}
    return {}


def check_processor(name: str, root: str, recorded: Mapping[str, str]) -> None:
    """Raise JobError if a model's tokenizer or processor differs from its recorded digests."""
    now = processor_digests(str(find_folder(name, root) or prefetch(name, None) or name))
    files = recorded.keys() - {CONFIG_FILE}
    if changed := sorted(file for file in files if now and now.get(file) != recorded[file]):
        raise JobError(
            f"The base model has changed. The files of {name} are not those with which the run was "
            f"trained, and differ in {', '.join(changed)}. Restore them, or choose the "
            "preprocessing with --use tokenizer=NAME or --use transform=my_task:prepare."
        )


def check_configuration(
    name: str, root: str, recorded: Mapping[str, str], script_log: Path | None = None
) -> None:
    """Raise CheckpointError if a model's configuration differs from its recorded digest.

    A script may save its trained model over the base model, before its `script_log` ends.
    """
    folder = find_folder(name, root)
    now = processor_digests(str(folder or name)).get(CONFIG_FILE)
    if now is None or recorded.get(CONFIG_FILE, now) == now:
        return
    remedy = "Restore that file."
    if folder and script_log:
        with suppress(OSError):
            if (folder / CONFIG_FILE).stat().st_mtime <= script_log.stat().st_mtime:
                return
        remedy += " If the script has saved its result there, name that folder instead of the run."
    raise CheckpointError(
        f"The file {CONFIG_FILE} of the base model {name} has changed since the run was trained, "
        f"so predictions may differ. {remedy}"
    )


def _digests(folder: Path) -> dict[str, bytes]:
    return {name: file_digest(path) for name, path in small_files(folder).items()}
