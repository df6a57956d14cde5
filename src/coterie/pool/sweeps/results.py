"""Reads the scores of trials from their event logs or score files, and ranks them."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from coterie.config.best_metric import BestMetric
from coterie.config.yaml_io import read_yaml
from coterie.errors import CoterieError, JobError
from coterie.machine.console.shell_commands import shell_words
from coterie.pool.overview import job_row, table_lines
from coterie.pool.queue import Entry, Queue
from coterie.pool.sweeps.score_file import read_score_file
from coterie.pool.sweeps.space import BOOLEANS
from coterie.runs.folder.find_run import EVENTS_FILE
from coterie.runs.log.event_log import FREQUENT_KINDS, StoredEvents
from coterie.runs.log.event_text import metrics_of, number_of, printable
from coterie.runs.log.shown_metrics import shown_name, shown_value

MAX_LISTED_METRICS = 20
OUT_OF_TIME = "It reached its time limit, so its score depends on the speed of its device."


@dataclass(frozen=True)
class Scores:
    """The values that a trial has reached in the sweep's metric."""

    history: Sequence[float] = ()  # one for each evaluation after the first step
    best: float | None = None  # of the weights that the run keeps
    problem: str = ""  # why there is no score, or why it is not comparable

    @property
    def has_diverged(self) -> bool:
        return bool(self.history) and math.isnan(self.history[-1])


class Standing(NamedTuple):
    """The place of a trial in its sweep. The lowest value ranks first."""

    is_unranked: bool
    lacks_score: bool
    loss: float


def metric_of(trial: Entry) -> BestMetric:
    return BestMetric.model_validate(read_yaml(trial.submission.job, trial.name)["best"])


def read_scores(trial: Entry, best: BestMetric) -> Scores:
    """Return a trial's scores. A log that is missing or damaged gives those that can be read."""
    if trial.submission.score_file:
        return _file_scores(trial, best.metric)
    by_step: dict[float | None, float] = {}  # A resumed run may repeat an evaluation.
    newest: dict[str, float] = {}
    kept = None
    problem = ""
    log = trial.submission.run_path / EVENTS_FILE
    with suppress(CoterieError):
        for event in StoredEvents(log, FREQUENT_KINDS - {"scores"}) if trial.started_s else ():
            if event["kind"] == "scores":
                newest |= (metrics := metrics_of(event))
                if best.metric in metrics:
                    by_step[number_of(event, "steps")] = metrics[best.metric]
            elif event["kind"] == "best" and event["metric"] == best.metric:
                kept = number_of(event, "value")
            elif event["kind"] == "stopped" and event["reason"].startswith("minutes "):
                problem = OUT_OF_TIME
    history = [value for step, value in by_step.items() if step != 0 or len(by_step) == 1]
    if kept is None:  # A script that saves its own weights ends with those that it evaluated last.
        values = [newest[best.metric]] if history and trial.submission.is_script else history
        kept = (min if best.is_lower_better else max)(filter(math.isfinite, values), default=None)
    return Scores(history, kept, problem if history else _lacks(best.metric, newest))


def _file_scores(trial: Entry, metric: str) -> Scores:
    try:
        metrics = read_score_file(trial.submission.files_path, trial.submission.score_file, metric)
    except JobError as error:
        return Scores(problem=str(error))
    if (value := metrics.get(metric)) is None:
        return Scores(problem=_lacks(metric, metrics))
    return Scores([value], None if math.isnan(value) else value)


def _lacks(metric: str, seen: Collection[str]) -> str:
    if not seen:
        return (
            "It reported no metrics. Evaluate with Trainer, Lightning or Keras, call me.score, or "
            "write the metrics to a JSON object and name its file with --score-file."
        )
    names = ", ".join([*seen][:MAX_LISTED_METRICS]) + " and more" * (len(seen) > MAX_LISTED_METRICS)
    return f"It reported no value of `{metric}`, but only of {names}. Name one with --best."


def is_best_so_far(queue: Queue, trial: Entry) -> bool:
    """Return whether a trial that has just succeeded ranks first among the finished ones."""
    trials = queue.trials_with(trial)
    finished = [replace(e, state="done") for e in trials if e.state == "done" or e.id == trial.id]
    first = ranking(finished)["trials"][0]
    return bool(first["rank"] and first["id"] == trial.id)


def find_trials(queue: Queue, name: str = "") -> list[Entry]:
    """Return the trials of the sweep with this name or trial, or of the newest sweep."""
    trials = [each for each in queue.entries() if each.submission.sweep]
    if not trials:
        raise JobError("The queue has no sweep. Start one with: coterie submit --sweep")
    newest = trials[-1].submission.sweep
    if not name:
        return queue.trials_with(trials[-1])
    if any(name in (*each.names, str(each.id)) for each in trials):
        found = queue.find(name)[0]
        if found.submission.sweep:
            return queue.trials_with(found)
    raise JobError(f"The queue has no sweep {name!r}. Name one such as {newest}.")


def ranking(trials: Sequence[Entry]) -> dict[str, Any]:
    """Return a sweep as JSON values. Only finished trials with a finite score have a rank."""
    best = metric_of(trials[0])
    sign = 1 if best.is_lower_better else -1
    rows = [_row(each, read_scores(each, best)) for each in trials]
    rows.sort(
        key=lambda r: Standing(r["state"] != "done", r["score"] is None, sign * (r["score"] or 0))
    )
    rows = [row | {"rank": n if row["state"] == "done" else None} for n, row in enumerate(rows, 1)]
    return {
        "sweep": trials[0].submission.sweep,
        **best.model_dump(),
        "is_complete": all(each.ended_s for each in trials),
        "best": rows[0]["folder"] if rows[0]["rank"] else None,
        "trials": rows,
    }


def _row(trial: Entry, scores: Scores) -> dict[str, Any]:
    row = {key: job_row(trial)[key] for key in ("id", "name", "state", "folder", "reason")}
    if trial.state == "done" and (scores.has_diverged or scores.best is None):
        row["state"] = "NaN" if scores.has_diverged else "no score"
    if trial.state == "done" and scores.problem:
        row["reason"] = scores.problem
    files = trial.submission.files_path
    row["files"] = str(files) if files.is_dir() else None
    row["hint"] = _flag_hint(trial) if trial.state == "failed" and trial.started_s else ""
    return row | {"score": scores.best, "settings": trial.submission.settings}


def _flag_hint(trial: Entry) -> str:
    for name, value in trial.submission.settings.items():
        if value.lower() in BOOLEANS and f"--{name}={value}" in trial.submission.job:
            return f"If --{name} takes no value, add it to the script's arguments and submit again."
    return ""


def ranking_lines(sweep: Mapping[str, Any]) -> list[str]:
    """Return the screen of `coterie trials`."""
    metric = sweep["metric"]
    trials = sweep["trials"]
    names = [*max((each["settings"] for each in trials), key=len)]
    rows = [
        (
            *(str(each["rank"] or ""), each["name"], each["state"]),
            "" if each["score"] is None else f"{shown_value(metric, each['score']):.5g}",
            *(each["settings"].get(name, "") for name in names),
        )
        for each in trials
    ]
    lines = [*table_lines(("RANK", "TRIAL", "STATE", shown_name(metric), *names), rows), ""]
    for each in trials:
        verb = {"failed": "has failed:", "no score": "has no score."}.get(each["state"])
        reason = printable(each["reason"].partition("\n")[0])
        if reason == OUT_OF_TIME:
            lines.append(f"{each['name']}: {reason}")
        elif verb and not any(line.endswith(reason) for line in lines):
            lines.append(f"{each['name']} {verb} {reason}")
    lines += sorted({each["hint"] for each in trials} - {""})
    scores = [each["score"] for each in trials if each["rank"]]
    if len(scores) > 1 and len({*scores}) == 1:
        lines.append("All finished trials have the same score. Check that the settings are used.")
    if not sweep["best"]:
        return [*lines, f"No trial has finished with a value of {printable(metric)}."]
    so_far = "" if sweep["is_complete"] else " so far"
    lines.append(f"The best trial{so_far} is the run {shell_words(sweep['best'])}")
    if files := trials[0]["files"]:
        lines.append(f"The files that it wrote are in {shell_words(files)}")
    return lines
