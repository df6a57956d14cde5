"""Decides whether the weights that a run delivers beat their trivial baseline."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from coterie.config.best_metric import best_metric_of
from coterie.config.job import Job
from coterie.config.task_specs import TEST_LOSS, MultiSpec, SeparateSpec
from coterie.runs.checkpoints.best_weights import BestScore, best_file, logged_scores, read_score
from coterie.runs.checkpoints.outperformed import base_model_remedy, mark_outperformed
from coterie.runs.log.event_text import metrics_of
from coterie.runs.log.shown_metrics import (
    FORECAST_MARGIN,
    SIMPLE_FORECASTS,
    delivered_method,
    shown_baselines,
    shown_name,
    shown_value,
)

BaselineScores = dict[str, dict[str, list[float]]]  # as in `events.Scores.baseline`
CONSTANT = "the best constant prediction"
BASE_MODEL = "the base model"
UNTRAINED = "the untrained model"
BASE_MODEL_MARGIN = (
    0.01  # Weights whose score is this close to the base model's are still delivered.
)
REMEDIES = {
    CONSTANT: "Check the inputs and labels, train for longer, or try another learning rate.",
    BASE_MODEL: "Keep the base model, or train again with a lower learning rate.",
}


def compare_with_baselines(
    job: Job, run: Path, warn: Callable[[str], None] | None = None
) -> Iterator[dict[str, Any]]:
    """Yield a comparison of the trained model with its baseline, for each task that has one.

    `warn` is called if a base model beats its fine-tuning, since programs watch for that event.
    """
    assert job.task is not None
    students = job.task.students if isinstance(job.task, SeparateSpec) else {}
    baselines: dict[str, BaselineScores] = {}
    last: dict[str, Mapping[str, float]] = {}
    for event in logged_scores(run):
        model = students.get(event.get("pupil", ""), "")
        if event.get("steps") == 0 and job.task.kind == "language_model":
            baselines[model] = {BASE_MODEL: {k: [v] for k, v in metrics_of(event).items()}}
        else:
            last[model] = metrics_of(event)
            baselines[model] = event.get("baseline") or baselines.get(model, {})
    tasks = job.task.subtasks or {"": job.task}
    for task, spec in tasks.items():
        model, prefix = ("", f"{task}/") if isinstance(job.task, MultiSpec) else (task, "")
        stored = read_score(run / best_file(model))
        metrics = stored.metrics if stored else last.get(model, {})
        best = best_metric_of(job.best, [prefix + each for each in spec.scores])
        best = best if best == job.best else best_metric_of(job.best, spec.scores)
        wanted = {prefix + best.metric.removeprefix(prefix): best.is_lower_better}
        if stored and not stored.has_direction and stored.metric in wanted:
            wanted[stored.metric] = stored.is_lower_better
        wanted.setdefault(prefix + TEST_LOSS, True)  # The metric may be undefined for a constant.
        if getattr(spec, "forecast", None):
            yield from _compare_forecast(task, metrics)
            continue
        for name, values in baselines.get(model, {}).items():
            for metric in [each for each in wanted if each in values and each in metrics][:1]:
                score = BestScore(metric, metrics[metric], wanted[metric], {}, 0, 0)
                value = (min if score.is_lower_better else max)(values[metric])
                if warn and name == BASE_MODEL and replace(score, value=value).beats(score.value):
                    warn(
                        f"The base model has a better `{metric}` ({value:.4g}) than the trained "
                        "model."
                    )
                entry = {"task": task, "name": name, "metric": metric, "value": value}
                warning = _warning(job, task, name, score, value)
                if name == BASE_MODEL and stored and _is_clearly_worse(score, value):
                    entry["outperformed"] = True
                    warning = _outperformed_warning(score, value, stored.num_steps)
                if not warning and (name, metric) == (CONSTANT, prefix + TEST_LOSS):
                    warning = _accuracy_warning(job, task, prefix + "accuracy", metrics, values)
                yield entry | {"warning": warning}


def _accuracy_warning(
    job: Job, task: str, metric: str, metrics: Mapping[str, float], values: dict[str, list[float]]
) -> str:
    """Check the figure that users read, since the best of many losses can win on random labels."""
    if metric not in metrics or metric not in values or metrics[metric] >= max(values[metric]):
        return ""
    score = BestScore(metric, metrics[metric], False, {}, 0, 0)
    return _warning(job, task, CONSTANT, score, max(values[metric]))


def withhold_outperformed(run: Path, comparisons: Iterable[Mapping[str, Any]]) -> None:
    """Keep commands from using weights as the best ones if the base model is better."""
    for each in comparisons:
        if each["name"] == BASE_MODEL:
            mark_outperformed(run / best_file(each["task"]), "outperformed" in each)


def _is_clearly_worse(score: BestScore, value: float) -> bool:
    is_close = math.isclose(score.value, value, rel_tol=BASE_MODEL_MARGIN)
    return replace(score, value=value).beats(score.value) and not is_close


def _outperformed_warning(score: BestScore, value: float, step: int) -> str:
    own, other = (shown_value(score.metric, each) for each in (score.value, value))
    return (
        f"The model is no better than the base model: its `{shown_name(score.metric)}` is "
        f"{own:.4g}, against {other:.4g}, so the run does not deliver it. {base_model_remedy(step)}"
    )


def _compare_forecast(task: str, metrics: Mapping[str, float]) -> Iterator[dict[str, Any]]:
    for key, other in shown_baselines(metrics).items():
        name = SIMPLE_FORECASTS[key]
        own = -metrics["negative_rmse"]
        rounding = 1e-5 * max(metrics.get(each, 0) for each in SIMPLE_FORECASTS)
        warning = (
            f"The forecast{task and f' for {task}'} is worse than {name} in the test period: its "
            f"`rmse` is {own:.4g}, against {other:.4g}. That period is too short to rule out "
            "chance, so train again when you have more rows."
        )
        entry = {"task": task, "name": name, "metric": "negative_rmse", "value": -other}
        if own <= FORECAST_MARGIN * other + rounding:
            warning = ""
        if delivered_method(metrics):
            warning = (
                f"The model{task and f' for {task}'} is no better than {name} in the test period, "
                "so the run delivers that method. The result is its score."
            )
        yield entry | {"warning": warning}


def _warning(job: Job, task: str, name: str, score: BestScore, value: float) -> str:
    # The best of many evaluations beats a constant's loss by a little, even on random labels.
    margin = 2e-3 if (name, score.metric) == (CONSTANT, TEST_LOSS) else 1e-6
    if score.beats(value) and not math.isclose(score.value, value, rel_tol=margin):
        return ""
    own, other = (shown_value(score.metric, each) for each in (score.value, value))
    remedy = REMEDIES.get(name, "Train for longer, or try another learning rate.")
    if job.privacy and job.privacy.epsilon:
        remedy = "The noise may be too strong. Raise `privacy.epsilon`, or add guests or data."
    return (
        f"The model{task and f' for {task}'} is no better than {name}: its "
        f"`{shown_name(score.metric)}` is {own:.4g}, against {other:.4g}. {remedy}"
    )
