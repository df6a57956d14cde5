"""Runs `coterie evaluate` on labelled files. The command and the pool both call this."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from coterie.errors import JobError
from coterie.launch.display.output import Report
from coterie.launch.evaluation.named_models import find_models, further_models, needs_one_machine
from coterie.launch.inference.batch_settings import (
    EvaluateSettings,
)
from coterie.launch.jobs.finetune_settings import parse_columns
from coterie.launch.protect_inputs import check_outputs
from coterie.machine.files.private_files import as_private_as
from coterie.machine.host.keep_awake import keep_awake
from coterie.machine.processes.signals import interrupted_by_sigterm
from coterie.serving.loading.source import Source

EPISODE_OPTIONS = ("episodes", "render", "seed")


def score_files(run: str, paths: Sequence[Path], settings: EvaluateSettings, runs: Path) -> Report:
    """Score a model on labelled files. `paths` may begin with further models to compare.

    Raises:
        KeyboardInterrupt: After SIGTERM too, so that the finished rows are kept.
    """
    with keep_awake(), interrupted_by_sigterm():
        settings.check()
        settings.reject(EPISODE_OPTIONS, "to episodes, not to a file")
        return _score_files(run, list(paths), settings, runs)


def _score_language_models(
    sources: dict[str, Source], files: list[Path], settings: EvaluateSettings
) -> Report:
    from coterie.data.files.sources import DataSource
    from coterie.launch.evaluation.language_models import Choices, evaluate_language_models

    settings.reject(("label",), "to tables")
    if settings.loss and settings.reward:
        raise JobError("--loss cannot be combined with --reward. Use one of them.")
    data = DataSource.of(files)
    read: list[Path] = []
    out = settings.out
    if out is not None:
        if out.suffix != ".jsonl" or not out.parent.is_dir():
            raise JobError(f"--out is {out}. Name a .jsonl file in a folder that exists.")
        read = [*(file.path for file in data.files()), *(each.path for each in sources.values())]
        check_outputs([out], read)
    choices = Choices(
        settings.reward or (),
        settings.tool or (),
        settings.max_new_tokens,
        parse_columns(settings.columns or []),
        [name.strip() for each in settings.ignore or () for name in each.split(",")],
        settings.loss,
        settings.encoding,
        out,
    )
    with as_private_as(read, out):
        return evaluate_language_models(sources, data, choices, settings)


def _score_files(run: str, paths: list[Path], settings: EvaluateSettings, runs: Path) -> Report:
    from coterie.launch.evaluation.labelled import evaluate_labelled
    from coterie.launch.evaluation.several_models import are_language_models, compare_labelled
    from coterie.machine.compute.devices import announce_device

    others = further_models(paths, runs)
    files = paths[len(others) :]
    if not files:
        raise JobError(f"{others[-1]} is a model. Name a file of records after the models.")
    if len({run, *others}) <= len(others):
        raise JobError("A model is named twice. Remove one of the names.")
    source = Source.find(f"{run}/{settings.task}" if settings.task else run, runs)
    announce_device(settings.device, settings.place(source, generates=False).num_local)
    if needs_one_machine(source, paths, settings, runs):
        settings.reject(
            ("agents", "invite", "listen", "engine"), "to one model's labels or plain loss"
        )
        sources = find_models([run, *others], source, runs)
        if settings.has_language_options or are_language_models(sources, settings):
            return _score_language_models(sources, files, settings)
        return compare_labelled(sources, files, settings.label, settings, runs)
    return evaluate_labelled(source, files, settings.label, settings, runs)
