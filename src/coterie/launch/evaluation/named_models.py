"""Finds the models that `coterie evaluate` names before its files of data."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import takewhile
from pathlib import Path

from coterie.config.data_names import is_on_hub
from coterie.config.language_model import LanguageModelSpec
from coterie.data.pretrained.gguf_files import is_gguf
from coterie.data.pretrained.model_files import is_hub_name
from coterie.errors import JobError
from coterie.launch.inference.batch_settings import EvaluateSettings
from coterie.runs.folder.find_run import EVENTS_FILE
from coterie.runs.folder.newest_run import names_run
from coterie.serving.loading.source import Source

RECORD_SUFFIXES = (".jsonl", ".json", ".csv", ".tsv", ".xlsx", ".parquet", ".txt", ".gz")


def _is_model(path: Path, runs: Path) -> bool:
    """Tell a further model from the first file of data."""
    name = path.as_posix()
    if is_gguf(path) or Source(path, name).is_huggingface:
        return True
    if path.is_file() or is_on_hub(name):
        return False
    return names_run(name, runs) or (is_hub_name(name) and path.suffix not in RECORD_SUFFIXES)


def further_models(paths: Sequence[Path], runs: Path) -> list[str]:
    """Return the names of the models that precede the data."""
    last = paths[-1]
    is_model_folder = (last / EVENTS_FILE).is_file() or Source(last, last.name).is_huggingface
    if last.is_dir() and not is_model_folder:  # A job is named after its folder of images.
        paths = paths[:-1]
    return [each.as_posix() for each in takewhile(partial(_is_model, runs=runs), paths)]


def find_models(names: Sequence[str], first: Source, runs: Path) -> dict[str, Source]:
    """Find the models to compare, and refuse two names for one of them."""
    sources = {names[0]: first}
    for name in names[1:]:
        found = Source.find(name, runs)
        for other, source in sources.items():
            if (source.path.resolve(), source.learner) == (found.path.resolve(), found.learner):
                job = min(other, name, key=len)
                remedy = "Remove one of the names."
                if (runs / job).is_dir() and not (runs / job).samefile(found.path):
                    remedy = f"{job} means the job's newest run. For its first, pass {runs / job}."
                raise JobError(f"{other} and {name} both mean {found.path}. {remedy}")
        sources[name] = found
    return sources


def needs_one_machine(
    source: Source, paths: Sequence[Path], settings: EvaluateSettings, runs: Path
) -> bool:
    """Check whether models are compared, or a language model is scored by more than its loss."""
    has_objective = isinstance(source.spec, LanguageModelSpec) and source.spec.objective
    return bool(has_objective or settings.has_language_options or further_models(paths, runs))
