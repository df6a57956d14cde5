"""Implements `coterie.predict` and `coterie.evaluate`."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Any, Literal, TypedDict, Unpack, overload

from pydantic import Field, NonNegativeInt, PositiveInt

from coterie.config.yaml_io import write_inline
from coterie.errors import JobError
from coterie.launch.evaluation.labelled import evaluate_labelled
from coterie.launch.inference.batch_settings import BatchSettings, PredictSettings
from coterie.launch.inference.predict import predict_new_rows, predictions
from coterie.launch.options import checked_options
from coterie.machine.host.keep_awake import keep_awake
from coterie.runs.folder.find_run import DEFAULT_RUNS_FOLDER
from coterie.runs.folder.run_argument import Run, name_of_argument
from coterie.serving.loading.source import Source

Files = str | Path | Sequence[str | Path]


class Options(TypedDict, total=False):
    """The keyword arguments of `evaluate`."""

    step: str | int
    model: str
    device: str
    use: dict[str, Any]
    encoding: str
    agents: NonNegativeInt
    invite: bool
    listen: str
    engine: Literal["local", "ray"]
    ray_address: str
    runs: str | Path


class PredictOptions(Options, total=False):
    """The keyword arguments of `predict`."""

    id: str
    outputs: list[str]
    probabilities: bool
    resume: bool
    max_errors: NonNegativeInt
    max_tokens: PositiveInt
    temperature: Annotated[float, Field(ge=0, le=100)]
    top_p: Annotated[float, Field(ge=0, le=1)]
    seed: NonNegativeInt
    schema: dict[str, Any] | str | Path
    bits: Literal[32, 16, 8, 4]
    memory: str
    stages: PositiveInt | Literal["auto"]


@overload
def predict(
    run: Run, data: Files, out: None = None, **options: Unpack[PredictOptions]
) -> list[dict[str, Any]]: ...
@overload
def predict(run: Run, data: Files, out: str | Path, **options: Unpack[PredictOptions]) -> Path: ...
def predict(
    run: Run, data: Files, out: str | Path | None = None, **options: Unpack[PredictOptions]
) -> Any:
    """Run a model on every row of some files, as `coterie predict` does.

    Args:
        run: A run's result, name or folder, a model's folder, or a name on the Hugging Face Hub.
        data: A file, a folder of images or of a table's parts, or a list of these.
        out: The .csv, .json, .jsonl, .parquet or .npy file to write.
        **options: The options of the command, such as `id`, `resume`, `max_errors`, `agents` or
            `invite`. `outputs` is a list, `use` is a dictionary, and `schema` may be one.

    Returns:
        The path of `out`, or else a dictionary for each row.

    Raises:
        JobError: If an option or a file is invalid, or there are too many bad rows.
    """
    given, runs = _settings(checked_options("coterie.predict", options, PredictOptions))
    given |= {"id_column": given.pop("id", ""), "outputs": ",".join(given.get("outputs", ()))}
    (settings := PredictSettings(**given, out=Path(out) if out else None)).check()
    suffix = settings.out.suffix.lower() if settings.out else ""
    paths = _paths(data)
    name = name_of_argument(run)
    new_rows = predict_new_rows(name, paths, settings, runs)
    if new_rows is not None:
        return settings.out or new_rows[1]
    with keep_awake(), predictions(name, paths, settings, runs, suffix) as rows:
        return settings.out or [*rows]


def evaluate(run: Run, data: Files, label: str = "", **options: Unpack[Options]) -> dict[str, Any]:
    """Score a model on labelled data. A language model gets its loss, whatever its objective was.

    Args:
        run: The model, as for `predict`.
        data: A labelled table, a folder with a subfolder for each class, or a file of chats.
        label: The column that holds the labels. By default it is that of the run, or else `label`.
        **options: The options of `coterie evaluate` that load the model and choose the machines.

    Returns:
        The metrics that `coterie evaluate --json` prints.

    Raises:
        JobError: If an option is invalid, or the data does not fit the model.
    """
    given, runs = _settings(checked_options("coterie.evaluate", options, Options))
    (settings := BatchSettings(**given)).check()
    with keep_awake():
        source = Source.find(name_of_argument(run), runs)
        return evaluate_labelled(source, _paths(data), label, settings, runs)[0]


def _settings(given: dict[str, Any]) -> tuple[dict[str, Any], Path]:
    given |= {name: str(given[name]) for name in ("step", "stages") if name in given}
    given["use"] = [f"{key}={write_inline(value)}" for key, value in given.get("use", {}).items()]
    return given, Path(given.pop("runs", DEFAULT_RUNS_FOLDER))


def _paths(data: object) -> list[Path]:
    names = data if isinstance(data, list | tuple) else [data]
    if not names or not all(isinstance(name, str | Path) for name in names):
        raise JobError("`data` must name files or folders. Save the rows, and pass their path.")
    return [Path(str(name)) for name in names]
