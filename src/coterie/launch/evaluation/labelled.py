"""Implements `coterie evaluate` for one model and labelled data."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

import numpy as np

from coterie.data.files.pieces import MAX_ROWS
from coterie.data.files.sources import DataSource
from coterie.data.samples.arrays import as_objects
from coterie.launch.inference.batch import Batch
from coterie.launch.inference.batch_settings import SCORES_FILE, BatchSettings
from coterie.serving.batch.messages import Order, take
from coterie.serving.batch.spool import PLACE
from coterie.serving.inputs.input_forms import as_run_reads
from coterie.serving.loading.load import load_trained
from coterie.serving.loading.source import Source
from coterie.serving.models.model import Arrays
from coterie.serving.outputs.evaluate_file import evaluate_file
from coterie.serving.outputs.scores import Scores
from coterie.serving.outputs.text_formats import replacing


def evaluate_labelled(
    source: Source, files: Sequence[Path], label: str, settings: BatchSettings, runs: Path
) -> tuple[dict[str, Any], list[str]]:
    """Return the model's scores as JSON data and as lines."""
    version, scores = score_labelled(source, files, label, settings, runs)
    found = {"model": source.name, "version": version, **scores.metrics, **scores.counts}
    if scores.classes:
        found["classes"] = {name: asdict(each) for name, each in scores.classes.items()}
    if settings.log_to:
        with replacing(settings.log_to / SCORES_FILE) as file:
            file.write(json.dumps(found, indent=2).encode())
    return found, scores.describe()


def score_labelled(
    source: Source, files: Sequence[Path], label: str, settings: BatchSettings, runs: Path
) -> tuple[str, Scores]:
    """Return the version of the model's weights, and their scores."""
    device = "cpu" if settings.uses_agents else settings.device or None
    trained = load_trained(source, settings.step, device=device, model=settings.model or None)
    data = as_run_reads(DataSource.of(files), source.spec, settings.encoding)

    def predict(
        model: Any, inputs: Arrays, places: Sequence[str], output: str = "", use: Any = ()
    ) -> Any:
        order = Order(
            settings.use_keys | dict(use), outputs=[output] * bool(output), generates=False
        )
        kept = settings.log_to and settings.log_to / "rows.partial"  # A pool may interrupt it.
        with Batch.open(source, settings, order, kept, resumes=True) as batch:
            batch.start("evaluate", runs, lambda: model)
            rows = {**inputs, PLACE: as_objects(places)}
            for start in range(0, len(places), MAX_ROWS):
                batch.spool.append(take(rows, slice(start, start + MAX_ROWS)))
            parts = batch.compute(max_errors=None).parts()
            batch.store.is_needed = False
            outputs = np.concatenate([next(iter(part.outputs.values())) for _, part in parts])
            return outputs if output else outputs.astype(np.float64).reshape(len(places), -1)

    scores = evaluate_file(trained, data, label, settings.use_keys, predict, settings.uses_agents)
    return trained.version, scores
