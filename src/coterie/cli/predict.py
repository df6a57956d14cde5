"""The `predict` command."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from coterie.cli.model_options import ModelOptions, Source
from coterie.cli.option_groups import expand_options
from coterie.cli.output import DEFAULT_RUNS_FOLDER, AsJson, RunsFolder, command_output
from coterie.cli.protect_inputs import check_outputs, recording_reads

if TYPE_CHECKING:
    from coterie.serving.open import OpenedModel
    from coterie.serving.predictions import Prediction
InputFiles = Annotated[
    list[Path] | None,
    typer.Argument(
        metavar="FILE",
        help="The inputs: .npy, .npz, .csv, .json, .jsonl or .txt files, images, "
        "or a folder of images. Defaults to ten samples of the run's test set.",
    ),
]


@expand_options(ModelOptions)
def predict(
    source: Source,
    files: InputFiles = None,
    options: ModelOptions = ModelOptions(),
    out: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="Write the predictions to a .csv, .json or .jsonl file instead of printing them.",
        ),
    ] = None,
    runs: RunsFolder = DEFAULT_RUNS_FOLDER,
    as_json: AsJson = False,
) -> None:
    """Run a trained model on files and print its predictions.

    The predictions are printed as CSV. With `--json`, they include all output values.

        coterie predict digits new.csv --out predictions.csv
    """
    with command_output(as_json) as write_output:
        from coterie.serving.predictions import (
            as_csv,
            as_json_values,
            check_suffix,
            write_predictions,
        )

        if out is not None:
            check_suffix(out)
        is_table = not as_json if out is None else out.suffix.lower() == ".csv"
        model, answers = _predict(source, files or [], options, out, runs, is_table)
        if out is not None:
            num_answers = write_predictions(answers, out)
            write_output({"path": str(out), "samples": num_answers}, [f"Wrote {out}."])
        elif as_json:
            found = as_json_values(answers)
            write_output({"model": model.name, "version": model.version, "answers": found}, ())
        else:
            write_output(None, [*as_csv(answers)])


def _predict(
    source: str,
    files: list[Path],
    options: ModelOptions,
    out: Path | None,
    runs: Path,
    is_table: bool,
) -> tuple[OpenedModel, list[Prediction]]:
    """Return the model and its predictions. Raise JobError if `out` is one of the inputs."""
    from coterie.data.images import list_images
    from coterie.serving.input_forms import read_files
    from coterie.serving.predictions import predict_files, predict_test_samples
    from coterie.serving.source import Source as ModelSource

    outputs = [out] if out is not None else []
    samples = [
        f for p in files for f in (list_images(p, recursive=False)[0] if p.is_dir() else [p])
    ]
    check_outputs(outputs, [*samples, ModelSource.find(source, runs).path])
    with recording_reads() as read:
        model = options.open_model(source, runs)
        if is_table:  # A table has no fixed columns for the embeddings of tokens.
            model = getattr(model, "pooled", None) or model
        if files:
            answers = predict_files(model, *read_files(files, model), files[0])
        else:
            answers = list(predict_test_samples(model, source, runs))
    check_outputs(outputs, read)
    return model, answers
