"""The `export` command, which writes a trained model for other programs."""

from __future__ import annotations

from enum import StrEnum
from pathlib import Path
from typing import Annotated, Any

import typer

from coterie.cli.model_options import ModelOptions, Source
from coterie.cli.option_groups import expand_options
from coterie.cli.output import DEFAULT_RUNS_FOLDER, AsJson, RunsFolder, command_output
from coterie.cli.protect_inputs import check_outputs, recording_reads

OutPath = Annotated[
    Path | None,
    typer.Option(
        metavar="PATH",
        help="The file or folder to write. By default it is named after the run.",
    ),
]


class ExportFormat(StrEnum):
    SAFETENSORS = "safetensors"
    TORCH_EXPORT = "torch-export"
    ONNX = "onnx"
    HUGGINGFACE = "huggingface"


@expand_options(ModelOptions)
def export(
    source: Source,
    to: Annotated[ExportFormat, typer.Option(help="The format to export to.")],
    options: ModelOptions = ModelOptions(),
    out: OutPath = None,
    runs: RunsFolder = DEFAULT_RUNS_FOLDER,
    as_json: AsJson = False,
) -> None:
    """Export a model to safetensors, torch.export, ONNX or Hugging Face.

    The result can be loaded without Coterie. An exported file is checked against the outputs of the
    original model.

        coterie export digits --to onnx
    """
    with command_output(as_json) as write_output:
        if to is ExportFormat.HUGGINGFACE:
            write_output(*_export_folder(source, options, out, runs))
            return
        from coterie.serving.export import SUFFIXES, export_model
        from coterie.serving.source import Source as ModelSource

        with recording_reads() as read:
            model = options.open_model(source, runs)
        path = out or Path(f"{model.name}{SUFFIXES[to]}")
        inputs = [ModelSource.find(source, runs).path, *read]
        check_outputs([path, path.with_suffix(".json")], inputs)
        found = export_model(model, to, path)
        write_output(
            {
                "path": str(found.path),
                "description": str(found.description),
                "largest_difference": found.largest_difference,
                "notes": list(found.notes),
            },
            [
                f"Wrote {found.path}. Its inputs are described in {found.description}.",
                f"Its outputs differ from the model's by at most {found.largest_difference:.2g}.",
                *found.notes,
            ],
        )


def _export_folder(
    source: str, options: ModelOptions, out: Path | None, runs: Path
) -> tuple[dict[str, Any], list[str]]:
    """Write a folder for `from_pretrained`, and return the report as JSON data and as lines."""
    from coterie.serving.export_folder import export_folder
    from coterie.serving.load import load_trained
    from coterie.serving.source import Source as ModelSource

    found = ModelSource.find(source, runs)
    with recording_reads() as read:
        trained = load_trained(found, options.step, device="cpu", model=options.model or None)
    folder = out or Path(f"{found.name}-huggingface")
    replaced = [folder, *folder.glob("*config.json"), *folder.glob("*.safetensors")]
    check_outputs(replaced, [found.path, *read])
    opener = export_folder(trained, folder, options.use_keys.get("tokenizer"))
    return {"path": str(folder), "opens_with": opener}, [f"Wrote {folder}. Load it with {opener}"]
