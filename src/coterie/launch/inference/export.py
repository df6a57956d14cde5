"""Implements `coterie export`. Each format imports its own libraries."""

from __future__ import annotations

from pathlib import Path

from coterie.launch.display.output import Report
from coterie.launch.inference.settings import ModelSettings
from coterie.launch.protect_inputs import check_outputs, recording_reads
from coterie.machine.files.private_files import as_private_as
from coterie.machine.host.keep_awake import keep_awake
from coterie.serving.loading.source import Source


@keep_awake()
def export_to_file(
    source: str, settings: ModelSettings, to: str, out: Path | None, runs: Path
) -> Report:
    """Write a model in the format `to`, with a file that describes its inputs."""
    from coterie.serving.exports.export import SUFFIXES, export_model

    with recording_reads() as read:
        model = settings.open_model(source, runs)
    path = out or Path(f"{model.name}{SUFFIXES[to]}")
    weights = Source.find(source, runs).path
    check_outputs([path, path.with_suffix(".json")], [weights, *read])
    with as_private_as([weights], path):
        found = export_model(model, to, path)
    values = {
        "path": str(found.path),
        "description": str(found.description),
        "largest_difference": found.largest_difference,
        "notes": list(found.notes),
    }
    lines = [
        f"Wrote {found.path}. Its inputs are described in {found.description}.",
        f"Its outputs differ from the model's by at most {found.largest_difference:.2g}.",
        *found.notes,
    ]
    return values, lines


@keep_awake()
def export_to_folder(
    source: str, settings: ModelSettings, out: Path | None, runs: Path, merge: bool
) -> Report:
    """Write a folder for `from_pretrained`."""
    from coterie.serving.exports.export_folder import export_folder
    from coterie.serving.exports.export_language_model import (
        base_location,
        export_language_model,
        is_language_export,
        requantization_warning,
    )
    from coterie.serving.loading.load import load_trained, say_once

    found = Source.find(source, runs)
    folder = out or Path(f"{found.name}-{'merged' if merge else 'huggingface'}")
    replaced = [folder, *folder.glob("*config.json"), *folder.glob("*.safetensors")]
    tokenizer = settings.use_keys.get("tokenizer")
    if not settings.model and is_language_export(found, merge):
        check_outputs(replaced, [found.path, *base_location(found).glob("*")])
        with as_private_as([found.path], folder):
            opener = export_language_model(found, settings.step, folder, tokenizer, merge=merge)
        if merge:
            say_once(requantization_warning(found))
    else:
        with recording_reads() as read:
            trained = load_trained(found, settings.step, device="cpu", model=settings.model or None)
        check_outputs(replaced, [found.path, *read])
        with as_private_as([found.path], folder):
            opener = export_folder(trained, folder, tokenizer, merge=merge)
    return {"path": str(folder), "opens_with": opener}, [f"Wrote {folder}. Load it with {opener}"]
