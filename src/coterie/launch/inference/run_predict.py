"""Runs `coterie predict` and reports its result. The command and the pool both call this."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import batched
from pathlib import Path
from typing import Any

from coterie.errors import JobError
from coterie.launch.display.output import WriteOutput
from coterie.launch.inference.batch_settings import PredictSettings
from coterie.launch.protect_inputs import check_outputs, recording_reads
from coterie.machine.console.standard_streams import check_encodable
from coterie.machine.dependencies.torch_import import import_torch, keep_freed_memory
from coterie.machine.files.private_files import as_private_as
from coterie.machine.host.keep_awake import keep_awake
from coterie.machine.processes.signals import interrupted_by_sigterm

LINES_PER_WRITE = 1000


def run_predict(
    source: str,
    files: Sequence[Path],
    settings: PredictSettings,
    runs: Path,
    report: WriteOutput,
    as_json: bool = False,
) -> None:
    """Write the predictions to `settings.out`, or else report them as CSV lines or as JSON data.

    Raises:
        KeyboardInterrupt: After SIGTERM too, so that the finished rows are kept.
    """
    with keep_awake(), interrupted_by_sigterm():
        settings.check()
        # Other modules are imported afterwards, because `import_torch` makes that import faster.
        if not settings.uses_agents:
            import_torch("coterie.serving.batch.predictor")
            keep_freed_memory()
        from coterie.launch.inference.predict import predict_new_rows

        suffix = ".json" if as_json else ".csv"
        if settings.out:
            suffix = settings.out.suffix.lower()
        new_rows = predict_new_rows(source, files, settings, runs)
        if new_rows is not None:
            _report_rows(*new_rows, settings.out, as_json, report)
        elif files:
            _predict_files(source, files, settings, runs, suffix, report)
        else:
            model, rows = _predict_test_samples(source, settings, runs, suffix)
            _report_rows(model, rows, settings.out, as_json, report)


def _predict_files(
    source: str,
    files: Sequence[Path],
    settings: PredictSettings,
    runs: Path,
    suffix: str,
    report: WriteOutput,
) -> None:
    from coterie.launch.inference.predict import predictions

    with predictions(source, files, settings, runs, suffix) as results:
        if settings.out:
            values = {"path": str(settings.out), "samples": len(results.spool)}
            line = f"Wrote {settings.out}."
            if settings.max_errors:
                values["errors"] = results.num_errors
            if results.num_errors:
                line += f" Rows with an error: {results.num_errors:,}."
            report(values, [line])
        elif suffix == ".json":
            _report_json(results.model, results, report)
        else:
            _report_lines(results.csv_lines(), report)


def _predict_test_samples(
    source: str, settings: PredictSettings, runs: Path, suffix: str
) -> tuple[Any, list[Any]]:
    """Return the model and its predictions for some test samples, and write them if asked."""
    from coterie.launch.inference.predict import check_files, check_probabilities
    from coterie.serving.loading.source import Source
    from coterie.serving.outputs.predictions import predict_test_samples
    from coterie.serving.outputs.text_formats import write_predictions

    if settings.id_column:
        raise JobError("--id names a column of an input file, but none is given. Add the file.")
    needs_file = settings.uses_agents, settings.outputs, settings.temperature, settings.schema
    if any(needs_file) or suffix in (".parquet", ".npy"):
        raise JobError("These options apply to an input file, but none is given. Add the file.")
    found = Source.find(source, runs)
    check_files(found, [], settings.out)
    with recording_reads() as read:
        model = settings.open_model(source, runs)
        check_probabilities(model.name, getattr(model, "logits", None), settings)
        rows = list(predict_test_samples(model, source, runs, settings.probabilities))
    if settings.out:
        check_outputs([settings.out], read)
        with as_private_as([found.path], settings.out):
            write_predictions(rows, settings.out)
    return model, rows


def _report_rows(
    model: Any, rows: Sequence[Any], out: Path | None, as_json: bool, report: WriteOutput
) -> None:
    from coterie.serving.outputs.text_formats import as_csv

    if out:
        report({"path": str(out), "samples": len(rows)}, [f"Wrote {out}."])
    elif as_json:
        _report_json(model, rows, report)
    else:
        _report_lines(as_csv(rows), report)


def _report_json(model: Any, rows: Iterable[Any], report: WriteOutput) -> None:
    from coterie.serving.outputs.text_formats import as_json_values

    answers = as_json_values(list(rows))
    report({"model": model.name, "version": model.version, "answers": answers}, ())


def _report_lines(lines: Iterator[str], report: WriteOutput) -> None:
    for block in batched(lines, LINES_PER_WRITE, strict=False):
        check_encodable("".join(block))
        report(None, block)
