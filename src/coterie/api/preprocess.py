"""Implements `coterie.preprocess`."""

from pathlib import Path
from typing import Any

from coterie.data.files.sources import DataSource
from coterie.errors import JobError
from coterie.runs.folder.find_run import DEFAULT_RUNS_FOLDER
from coterie.serving.inputs.input_forms import as_run_reads, read_files
from coterie.serving.loading.open import open_model
from coterie.serving.loading.source import Source
from coterie.serving.models.torch_model import TorchModel


def preprocess(run: str | Path, data: str | Path, *, runs: str | Path = DEFAULT_RUNS_FOLDER) -> Any:
    """Convert raw data to the input of `coterie.load(run)` and of the run's exports.

    Args:
        run: The name or folder of a run, or `RUN/TASK`.
        data: A file or a folder of images, which is read as `coterie predict` reads it.
        runs: The folder in which runs are looked up by name.

    Returns:
        One batch on the CPU with all samples. Images are in the order of their paths.

    Raises:
        JobError: If the data does not fit the model, or the model generates text.
    """
    if not isinstance(model := open_model(run, device="cpu", runs=runs), TorchModel):
        raise JobError(f"{model.name} generates text. Use its tokenizer, or `coterie.generate`.")
    found = DataSource.of(Path(data))
    spec = Source.find(run, runs).spec
    files = found.path if found.is_image_folder() else as_run_reads(found, spec, "", model.columns)
    return model.preprocessing.prepare(read_files([files], model)[0])
