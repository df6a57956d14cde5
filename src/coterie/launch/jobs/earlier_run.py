"""Turns an earlier run into the base model of a new one."""

from __future__ import annotations

import hashlib
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING

from coterie.config.language_model import LanguageModelSpec
from coterie.data.pretrained.model_files import CONFIG_FILE
from coterie.errors import JobError
from coterie.runs.folder.find_run import is_run

if TYPE_CHECKING:
    from coterie.serving.loading.source import Source


def find_earlier_run(model: str, runs: Path) -> Source | None:
    """Return the run that `model` names, or None if it names a folder or a model on the Hub."""
    path = Path(model)
    if path.is_file() or (path / CONFIG_FILE).is_file() or not is_run(model, runs):
        return None
    from coterie.serving.loading.source import Source

    source = Source.find(model, runs)
    if not isinstance(source.spec, LanguageModelSpec):
        raise JobError(
            f"The run {source.path} has no task of the kind `language_model`. If it has trained "
            f"such a model, pass the folder from: coterie export {model} --to huggingface"
        )
    return None if source.spec.model == model else source  # A run may be named after its model.


def merged_model(source: Source) -> Path:
    """Export a run's best weights as a whole model into the working directory.

    The folder is named after its content, so that it never replaces the base model of another job.
    """
    try:
        with TemporaryDirectory(prefix=".merging-", dir=".") as temporary:
            _export(source, draft := Path(temporary, "model"))
            digest = _digest(draft)
            folder = Path(f"{source.name}-{digest[:12]}")
            if not folder.exists():
                draft.rename(folder)
            elif _digest(folder) != digest:
                raise JobError(f"{folder} has been changed since it was saved. Rename the folder.")
    except OSError as error:
        raise JobError(
            f"The model of {source.path} cannot be saved in {Path.cwd()} ({error.strerror}). Use "
            "another working directory."
        ) from None
    return folder


def _export(source: Source, folder: Path) -> None:
    from coterie.serving.exports.export_language_model import export_language_model

    has_adapter = getattr(source.spec, "lora", None) is not None
    export_language_model(source, "best", folder, merge=has_adapter)


def _digest(folder: Path) -> str:
    total = hashlib.sha256()
    for path in filter(Path.is_file, sorted(folder.glob("[!.]*"))):
        with path.open("rb") as file:
            total.update(hashlib.file_digest(file, "sha256").digest())
    return total.hexdigest()
