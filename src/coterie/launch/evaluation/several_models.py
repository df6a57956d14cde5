"""Implements `coterie evaluate` for several models that are scored by the labels of one file."""

from __future__ import annotations

import gc
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from coterie.config.language_model import LanguageModelSpec
from coterie.errors import JobError
from coterie.launch.evaluation.labelled import score_labelled
from coterie.launch.inference.batch_settings import BatchSettings
from coterie.machine.compute.torch_device import empty_cache
from coterie.runs.comparison import Comparison, RecordScores, count_records
from coterie.runs.log.event_text import BLANK, aligned, printable
from coterie.runs.log.shown_metrics import shown_metrics
from coterie.serving.loading.load import load_trained
from coterie.serving.loading.load_engine import is_language_model
from coterie.serving.loading.source import Source
from coterie.serving.outputs.scores import Scores


def are_language_models(sources: Mapping[str, Source], settings: BatchSettings) -> bool:
    """Return whether models are compared by the texts that they continue, instead of by labels.

    Raises:
        JobError: If only some of them continue texts.
    """
    tuned = [name for name, each in sources.items() if isinstance(each.spec, LanguageModelSpec)]
    others = [n for n, s in sources.items() if n not in tuned and s.spec and s.spec.data_paths]
    if tuned and others:
        raise JobError(
            f"{tuned[0]} is a language model and {others[0]} is not, so they have no metric in "
            "common. Evaluate them separately."
        )
    if tuned or others:
        return bool(tuned)
    first = next(iter(sources.values()))
    if first.is_huggingface:  # Its configuration decides, which saves loading it twice.
        from coterie.launch.jobs.model_kind import find_kind

        try:
            return find_kind(str(first.path)) is None
        except JobError:  # It is of a kind that cannot be fine-tuned.
            return False
    trained = load_trained(first, settings.step, device="cpu", model=settings.model or None)
    return is_language_model(trained.module)


def compare_labelled(
    sources: Mapping[str, Source],
    files: Sequence[Path],
    label: str,
    settings: BatchSettings,
    runs: Path,
) -> tuple[dict[str, Any], list[str]]:
    """Score the models one after the other, and return the report as JSON data and as lines."""
    scores: dict[str, Scores] = {}
    for name, source in sources.items():
        try:
            scores[name] = score_labelled(source, files, label, settings, runs)[1]
        except JobError as error:
            raise JobError(f"{name} cannot be evaluated. {error}") from None
        _check_same_labels(scores, name)
        gc.collect()
        empty_cache()
    first = next(iter(scores.values()))
    num_samples = first.counts["samples"]
    names = [*scores]
    differences = []
    samples = count_records(num_samples, "samples")
    conclusions = [f"Each model was scored on the same {samples}."]
    if all(each.by_sample for each in scores.values()):
        comparison = Comparison({n: RecordScores(each.by_sample) for n, each in scores.items()})
        differences = comparison.to_json()["differences"]
        best, *others = names = comparison.ranked()
        conclusions = [comparison.conclusion(other, best, samples) for other in others]
    models = {name: dict(each.metrics) for name, each in scores.items()}
    report = {"models": models, "differences": differences, "samples": num_samples}
    return report, [*_table({name: scores[name] for name in names}), "", *conclusions]


def _check_same_labels(scores: Mapping[str, Scores], name: str) -> None:
    first = next(iter(scores))
    if not scores[name].has_labels_of(scores[first]):
        raise JobError(
            f"{first} and {name} are scored on different labels or rows of this data, so their "
            "scores cannot be compared. Evaluate them separately."
        )


def _table(scores: Mapping[str, Scores]) -> list[str]:
    """Return a header, and a line with the metrics of each model."""
    shown = [shown_metrics(each.metrics) for each in scores.values()]
    columns = [["", *map(printable, scores)]]
    for metric in dict.fromkeys(metric for each in shown for metric in each):
        columns.append([metric, *(f"{e[metric]:.5g}" if metric in e else BLANK for e in shown)])
    return ["  ".join(row).rstrip() for row in zip(*map(aligned, columns), strict=True)]
