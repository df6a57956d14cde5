"""Implements `coterie predict` and `coterie.predict`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any

from coterie.config.chat_options import DEFAULT_OPTIONS
from coterie.data.files.data_file import reading
from coterie.data.files.sources import DataSource, files_of
from coterie.data.files.table_folder import is_image_folder
from coterie.data.samples.audio import AUDIO
from coterie.data.samples.images import IMAGES, visible_files
from coterie.data.samples.sample_files import expand_folder
from coterie.errors import JobError
from coterie.launch.inference.batch import Batch, tell
from coterie.launch.inference.batch_settings import PredictSettings
from coterie.launch.protect_inputs import check_outputs, recording_reads
from coterie.machine.compute.devices import announce_device
from coterie.machine.dependencies.torch_import import rare_collections
from coterie.machine.files.private_files import as_private_as
from coterie.runs.log.event_log import WARNING_PREFIX
from coterie.serving.batch.ids import IdColumn
from coterie.serving.batch.messages import REQUEST, Part
from coterie.serving.batch.reading import InputFiles, is_one_sample
from coterie.serving.batch.results import Results
from coterie.serving.inputs.input_forms import as_run_reads
from coterie.serving.loading.source import Source
from coterie.serving.outputs.class_predictions import PROBABILITIES, PROBABILITY

MAX_NAMED_ERRORS = 10


def check_files(source: Source, paths: Sequence[Path], out: Path | None) -> None:
    """Raise JobError if an input is missing, or would be overwritten."""
    files = [file for path in paths for file in files_of(path)]
    for file in files:
        with reading(file):
            # A broken link to an image or a recording is only a bad row.
            file.path.stat(follow_symlinks=not is_one_sample(file))
    images = (
        image
        for path in paths
        if is_image_folder(path)
        for image in visible_files(path)
        if image.suffix.lower() in (*IMAGES, *AUDIO)
    )
    if out:
        check_outputs([out], [*images, *(file.path for file in files), source.path])


def check_probabilities(name: str, logits: object, settings: PredictSettings) -> None:
    column = settings.id_column
    if settings.probabilities and not logits:
        raise JobError(f"{name} does not predict classes. Remove --probabilities.")
    if settings.probabilities and (column == PROBABILITIES or column.startswith(f"{PROBABILITY}_")):
        raise JobError(f"The name {column} is reserved for probabilities. Rename the ID column.")


def predict_new_rows(
    name: str, paths: Sequence[Path], settings: PredictSettings, runs: Path
) -> tuple[Any, list[dict[str, Any]]] | None:
    """Return the model and the rows of recommendations or a forecast, or None for other results.

    These rows are not those of the input, so they are no batch job. They are written to
    `settings.out` if it is set.
    """
    if "recommend" in settings.use_keys:
        from coterie.launch.inference.recommend import predict_top_items

        return predict_top_items(name, paths, settings, runs)
    if Source.find(name, runs).is_forecast:
        from coterie.launch.inference.forecast import predict_future

        return predict_future(name, paths, settings, runs)
    return None


@contextmanager
def predictions(
    name: str, paths: Sequence[Path], settings: PredictSettings, runs: Path, suffix: str
) -> Iterator[Results]:
    """Predict all rows, write them to `settings.out` if it is set, and yield them."""
    out, order = settings.out, settings.order(suffix)
    check_files(source := Source.find(name, runs), paths, out)
    is_hidden = out is not None and any(p.resolve() in out.resolve().parents for p in paths)
    kept = out and out.with_name("." * is_hidden + f"{out.name}.partial")
    inputs = [source.path, *paths, *(file.path for path in paths for file in files_of(path)[:100])]
    with (
        as_private_as(inputs, out),
        recording_reads() as read,
        Batch.open(source, settings, order, kept, settings.resume) as batch,
    ):
        with rare_collections():
            if batch.uses_agents:
                announce_device(settings.device, batch.placement.num_local)
            batch.start("predict", runs, partial(settings.open_model, name, runs))
        results = _read(batch, paths, settings, suffix)

        def check(first: Part) -> None:
            results.check(first)
            check_outputs([out] if out else [], read)

        job = batch.compute(settings.max_errors, check)
        results.parts, results.num_errors = job.parts, len(job.errors)
        errors = (text for _, text in islice(sorted(job.errors.items()), MAX_NAMED_ERRORS))
        for text in (*results.warnings(), *errors):
            tell(WARNING_PREFIX + text)
        if job.errors:
            retry = f" To retry only these, keep {kept} and add --resume." if kept else ""
            count = f"{len(job.errors):,} of {len(batch.spool):,}"
            tell(f"{WARNING_PREFIX}{count} rows have an error.{retry}")
        if out:
            check_outputs([out], read)
            results.write(out)
        has_larger_job = batch.store.attempts()[0][2] > len(batch.spool)
        batch.store.is_needed = bool(job.errors) or has_larger_job
        yield results


def _read(batch: Batch, paths: Sequence[Path], settings: PredictSettings, suffix: str) -> Results:
    """Fill the job's spool, and describe the results that it will have."""
    model = batch.replicas.model()
    spec = batch.source.spec
    check_probabilities(batch.source.name, model.logits, settings)
    files = []
    for path in paths:
        data = DataSource.of(path)
        is_folder = is_image_folder(path)
        files += expand_folder(
            path if is_folder else as_run_reads(data, spec, settings.encoding),
            is_audio=model.forms[0][0].content == "audio",
        )
    names_files = len(files) > 1 or is_image_folder(paths[0])
    ids = IdColumn.find(settings.id_column, files, suffix)
    inputs = InputFiles(batch.spool, files, ids, settings.max_errors, names_files)
    inputs.read(model, getattr(spec, "chat_options", DEFAULT_OPTIONS))
    order = batch.order
    has_options = order.sampling or order.schema is not None or order.outputs
    if REQUEST in batch.spool.input_names and (
        has_options or suffix not in ("", ".json", ".jsonl")
    ):
        raise JobError(
            "The requests of an OpenAI batch file have their own options and JSON responses. Write "
            "a .jsonl file with --out, and remove --temperature, --top-p, --schema and --outputs."
        )
    chosen = order.outputs, settings.probabilities, bool(settings.max_errors)
    return Results(batch.spool, model, suffix, ids, *chosen)
