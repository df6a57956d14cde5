"""The `predict` and `export` commands, which load a trained model and write its results."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from enum import StrEnum
from itertools import batched
from pathlib import Path
from typing import Annotated, Any

import typer

from coterie.cli.models.batch_options import PredictOptions
from coterie.cli.models.model_options import ModelOptions, Source
from coterie.cli.option_groups import expand_options
from coterie.cli.output import (
    DEFAULT_RUNS_FOLDER,
    AsJson,
    RunsFolder,
    WriteOutput,
    command_output,
)
from coterie.errors import JobError
from coterie.launch.protect_inputs import check_outputs, recording_reads
from coterie.machine.console.standard_streams import check_encodable
from coterie.machine.dependencies.torch_import import import_torch, keep_freed_memory
from coterie.machine.files.private_files import as_private_as
from coterie.machine.host.keep_awake import keep_awake
from coterie.machine.processes.signals import interrupted_by_sigterm

InputFiles = Annotated[
    list[Path] | None,
    typer.Argument(
        metavar="FILE",
        help="The inputs: .npy, .npz, .csv, .xlsx, .parquet, .json, .jsonl or .txt files, "
        "which may be compressed, a dataset on the Hub, images, "
        "or a folder of images. Defaults to ten samples of the run's test set. A forecast "
        "continues the series in these files, or else those of its training data.",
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
    with command_output(as_json) as write_output, keep_awake(), interrupted_by_sigterm():
        options.check()
        if not options.uses_agents:
            import_torch("coterie.serving.batch.predictor")
            keep_freed_memory()
        from coterie.launch.inference.predict import predictions
        from coterie.serving.loading.source import Source as ModelSource

        out = options.out
        suffix = out.suffix.lower() if out else ".json" if as_json else ".csv"
        if ModelSource.find(source, runs).is_forecast or "recommend" in options.use_keys:
            _predict_new_rows(source, files or (), options, runs, suffix, write_output)
            return
        if not files:
            _predict_test_samples(source, options, runs, suffix, write_output)
            return
        with predictions(source, files, options, runs, suffix) as results:
            if out:
                errors = {"errors": results.num_errors} if options.max_errors else {}
                note = f" Rows with an error: {results.num_errors:,}." * bool(results.num_errors)
                found = {"path": str(out), "samples": len(results.spool), **errors}
                write_output(found, [f"Wrote {out}.{note}"])
            else:
                _print(
                    results.model, results, None if as_json else results.csv_lines(), write_output
                )


def _print(
    model: Any, rows: Iterable[Any], lines: Iterator[str] | None, write_output: WriteOutput
) -> None:
    from coterie.serving.outputs.text_formats import as_json_values

    if lines is None:
        found = as_json_values([*rows])
        write_output({"model": model.name, "version": model.version, "answers": found}, ())
    for block in batched(lines or (), 1000, strict=False):
        check_encodable("".join(block))
        write_output(None, block)


def _predict_new_rows(
    source: str,
    files: Sequence[Path],
    options: PredictOptions,
    runs: Path,
    suffix: str,
    write_output: WriteOutput,
) -> None:
    from coterie.launch.inference.forecast import predict_future
    from coterie.launch.inference.recommend import predict_top_items
    from coterie.serving.outputs.text_formats import as_csv

    predict_rows = predict_top_items if "recommend" in options.use_keys else predict_future
    model, rows = predict_rows(source, files, options, runs)
    if out := options.out:
        write_output({"path": str(out), "samples": len(rows)}, [f"Wrote {out}."])
    else:
        _print(model, rows, as_csv(rows) if suffix == ".csv" else None, write_output)


def _predict_test_samples(
    source: str, options: PredictOptions, runs: Path, suffix: str, write_output: WriteOutput
) -> None:
    from coterie.launch.inference.predict import check_files, check_probabilities
    from coterie.serving.loading.source import Source as ModelSource
    from coterie.serving.outputs.predictions import predict_test_samples
    from coterie.serving.outputs.text_formats import as_csv, write_predictions

    if options.id_column:
        raise JobError("--id names a column of an input file, but none is given. Add the file.")
    needs_file = options.uses_agents, options.outputs, options.temperature, options.schema
    if any(needs_file) or suffix in (".parquet", ".npy"):
        raise JobError("These options apply to an input file, but none is given. Add the file.")
    check_files(found := ModelSource.find(source, runs), [], out := options.out)
    with recording_reads() as read:
        model = options.open_model(source, runs)
        check_probabilities(model.name, getattr(model, "logits", None), options)
        rows = [*predict_test_samples(model, source, runs, options.probabilities)]
    if out:
        check_outputs([out], read)
        with as_private_as([found.path], out):
            write_predictions(rows, out)
        write_output({"path": str(out), "samples": len(rows)}, [f"Wrote {out}."])
    else:
        _print(model, rows, as_csv(rows) if suffix == ".csv" else None, write_output)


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
    with command_output(as_json) as write_output, keep_awake():
        if to is ExportFormat.HUGGINGFACE:
            write_output(*_export_folder(source, options, out, runs, merge))
            return
        if merge:
            raise JobError("--merge writes a Hugging Face folder. Use it with --to huggingface.")
        from coterie.serving.exports.export import SUFFIXES, export_model
        from coterie.serving.loading.source import Source as ModelSource

        with recording_reads() as read:
            model = options.open_model(source, runs)
        path = out or Path(f"{model.name}{SUFFIXES[to]}")
        inputs = [ModelSource.find(source, runs).path, *read]
        check_outputs([path, path.with_suffix(".json")], inputs)
        with as_private_as(inputs[:1], path):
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
    source: str, options: ModelOptions, out: Path | None, runs: Path, merge: bool
) -> tuple[dict[str, Any], list[str]]:
    """Write a folder for `from_pretrained`, and return the report as JSON data and as lines."""
    from coterie.serving.exports.export_folder import export_folder
    from coterie.serving.exports.export_language_model import (
        base_location,
        export_language_model,
        is_language_export,
        requantization_warning,
    )
    from coterie.serving.loading.load import load_trained, say_once
    from coterie.serving.loading.source import Source as ModelSource

    found = ModelSource.find(source, runs)
    folder = out or Path(f"{found.name}-{'merged' if merge else 'huggingface'}")
    replaced = [folder, *folder.glob("*config.json"), *folder.glob("*.safetensors")]
    tokenizer = options.use_keys.get("tokenizer")
    if not options.model and is_language_export(found, merge):
        check_outputs(replaced, [found.path, *base_location(found).glob("*")])
        with as_private_as([found.path], folder):
            opener = export_language_model(found, options.step, folder, tokenizer, merge=merge)
        if merge:
            say_once(requantization_warning(found))
    else:
        with recording_reads() as read:
            trained = load_trained(found, options.step, device="cpu", model=options.model or None)
        check_outputs(replaced, [found.path, *read])
        with as_private_as([found.path], folder):
            opener = export_folder(trained, folder, tokenizer, merge=merge)
    return {"path": str(folder), "opens_with": opener}, [f"Wrote {folder}. Load it with {opener}"]
