"""The `predict` and `export` commands, which load a trained model and write its results."""

from __future__ import annotations

from enum import StrEnum
from pathlib import Path
from typing import Annotated

import typer

from coterie.cli.models.batch_options import PredictOptions
from coterie.cli.models.model_options import ModelOptions, Source
from coterie.cli.option_groups import expand_options
from coterie.cli.output import (
    DEFAULT_RUNS_FOLDER,
    AsJson,
    RunsFolder,
    command_output,
)
from coterie.errors import JobError

InputFiles = Annotated[
    list[Path] | None,
    typer.Argument(
        metavar="FILE",
        help="CSV, Excel, Parquet, JSON, JSONL, text or NumPy files, a dataset on the Hub, or "
        "images. Defaults to ten samples of the run's test set, or to the series that a forecast "
        "was trained on.",
    ),
]


@expand_options(PredictOptions)
def predict(
    source: Source,
    files: InputFiles = None,
    *,
    options: PredictOptions,
    runs: RunsFolder = DEFAULT_RUNS_FOLDER,
    as_json: AsJson = False,
) -> None:
    """Run a trained model on files and print its predictions.

    The predictions are printed as CSV. With `--json`, they include all output values. With `--out`,
    finished rows are saved as the job runs, so that `--resume` can continue it.

        coterie predict digits new.csv --out predictions.csv
        coterie predict people new.csv --id customer
        coterie predict ratings users.csv --use recommend=movie
        coterie predict models/encoder corpus.parquet --out vectors.parquet --invite
    """
    with command_output(as_json) as write_output:
        from coterie.launch.inference.run_predict import run_predict

        run_predict(source, files or (), options, runs, write_output, as_json)


OutPath = Annotated[
    Path | None,
    typer.Option(
        metavar="PATH",
        help="The file or folder to write. By default it is named after the run.",
    ),
]


Merge = Annotated[
    bool,
    typer.Option(
        "--merge",
        help="Merge a LoRA adapter into its base model, and write a whole Hugging Face model.",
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
    to: Annotated[
        ExportFormat,
        typer.Option(metavar="FORMAT", help=f"The format to export to: {', '.join(ExportFormat)}."),
    ],
    options: ModelOptions = ModelOptions(),
    out: OutPath = None,
    runs: RunsFolder = DEFAULT_RUNS_FOLDER,
    as_json: AsJson = False,
    merge: Merge = False,
) -> None:
    """Export a model to safetensors, torch.export, ONNX or Hugging Face.

    The result can be loaded without Coterie. An exported file is checked against the outputs of the
    original model.

        coterie export digits --to onnx
    """
    with command_output(as_json) as write_output:
        from coterie.launch.inference.export import export_to_file, export_to_folder

        if to is ExportFormat.HUGGINGFACE:
            write_output(*export_to_folder(source, options, out, runs, merge))
        elif merge:
            raise JobError("--merge writes a Hugging Face folder. Use it with --to huggingface.")
        else:
            write_output(*export_to_file(source, options, to, out, runs))
