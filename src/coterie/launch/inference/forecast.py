"""Implements `coterie predict` for a forecast, whose rows are not those of its input files."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from coterie.data.files.sources import DataSource
from coterie.launch.inference.batch_settings import PredictSettings
from coterie.launch.protect_inputs import check_outputs, recording_reads
from coterie.machine.files.private_files import as_private_as
from coterie.serving.forecast_model import ForecastModel
from coterie.serving.inputs.input_forms import as_run_reads
from coterie.serving.loading.source import Source
from coterie.serving.outputs.class_predictions import as_rows
from coterie.serving.outputs.text_formats import write_predictions
from coterie.tasks.building.table_task import reading_history


def predict_future(
    name: str, paths: Sequence[Path], settings: PredictSettings, runs: Path
) -> tuple[ForecastModel, list[dict[str, Any]]]:
    """Forecast what follows these files or else the training data, and write `settings.out`."""
    settings.check_in_process("A forecast")
    with recording_reads() as read:
        model = settings.open_model(name, runs)
    assert isinstance(model, ForecastModel)
    source = Source.find(name, runs)
    data = DataSource.of(paths) if paths else DataSource.of(model.spec.train, source.root)
    with reading_history(as_run_reads(data, model.spec, settings.encoding), model.spec) as history:
        rows = [*as_rows(model.forecast(history))]
    if out := settings.out:
        inputs = [source.path, *(file.path for file in data.files())]
        check_outputs([out], [*inputs, *read])
        with as_private_as(inputs, out):
            write_predictions(rows, out)
    return model, rows
