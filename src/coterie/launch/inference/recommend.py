"""Implements `coterie predict` for a recommender, which returns several rows for each user."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from coterie.config.table_spec import TableSpec
from coterie.data.files.sources import DataSource
from coterie.data.samples.arrays import as_objects
from coterie.data.samples.sample_files import reading, warn
from coterie.data.tables.records import read_records
from coterie.launch.inference.batch_settings import PredictSettings
from coterie.launch.protect_inputs import check_outputs, recording_reads
from coterie.machine.files.private_files import as_private_as
from coterie.serving.inputs.input_forms import as_run_reads
from coterie.serving.loading.source import Source
from coterie.serving.outputs.class_predictions import as_rows
from coterie.serving.outputs.text_formats import write_predictions
from coterie.serving.recommender import Recommender


def predict_top_items(
    name: str, paths: Sequence[Path], settings: PredictSettings, runs: Path
) -> tuple[Recommender, list[dict[str, Any]]]:
    """Rank the items for the users in these files, or else for all, and write `settings.out`."""
    settings.check_in_process("A recommendation", "use")
    with recording_reads() as read:
        model = settings.open_model(name, runs)
    assert isinstance(model, Recommender)
    source = Source.find(name, runs)
    assert isinstance(source.spec, TableSpec)
    files = [*DataSource.of(source.spec.train, source.root).files()]
    [column] = model.columns
    users = model.ratings.users
    if paths:
        data = as_run_reads(DataSource.of(paths), source.spec, settings.encoding)
        with reading(data):
            table = read_records(data, [column], users)
        users = tuple(dict.fromkeys(cell.strip() for cell in table.column(column)))
        warn(data, [*table.notes, *model.warnings({column: as_objects(users)})])
        files += data.files()
    inputs = [source.path, *(file.path for file in files)]
    if out := settings.out:
        check_outputs([out], [*inputs, *read])
    rows = [*as_rows(model.predict({column: as_objects(users)}))]
    if out:
        with as_private_as(inputs, out):
            write_predictions(rows, out)
    return model, rows
