"""Chooses the settings of a search's trials with Optuna, and stops poor trials early.

Each decision tells a new study in memory what the queue and the logs show, and then asks it. The
choice is stored in one update of the queue, so a killed pool neither loses nor repeats a trial.
"""

from __future__ import annotations

import math
import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from coterie.config.best_metric import BestMetric
from coterie.config.installed import require_package
from coterie.config.job import Job, dump_job, parse_queued_job
from coterie.errors import JobError
from coterie.pool import job_process
from coterie.pool.queue import STOPPED_EARLY, Entry, Queue, StopCause
from coterie.pool.sweeps.results import Scores, metric_of, read_scores
from coterie.pool.sweeps.space import Axis, Settings, Space
from coterie.runs.folder.find_run import EVENTS_FILE

if TYPE_CHECKING:
    from optuna import Study
    from optuna.distributions import BaseDistribution

CHECK_S = 2.0
MIN_FINISHED = 3  # trials, before any is stopped early
MAX_STOPPED_FRACTION = 0.9  # A trial that is nearly done may finish.
NUM_GUIDED_ASKS = 5  # before random ones look for settings that are new
MAX_ASKS = 5000
UNCHOSEN = "Its settings are chosen later, from the results of earlier trials."


@dataclass(frozen=True)
class Tried:
    """A trial whose settings have been chosen."""

    settings: Settings
    state: str
    scores: Scores


def choose(space: Space, best: BestMetric, tried: Sequence[Tried], seed: int) -> Settings:
    """Return the settings of the next trial, which differ from those of all earlier ones."""
    from optuna.samplers import RandomSampler, TPESampler
    from optuna.trial import TrialState

    seed = (seed * MAX_ASKS + len(tried)) % 2**32
    num_random = min(10, max(MIN_FINISHED, space.num_searched // 3))
    study = _study(space, best, tried)
    study.sampler = TPESampler(seed=seed, n_startup_trials=num_random, constant_liar=True)
    for number in range(MAX_ASKS):
        if number == NUM_GUIDED_ASKS:
            study.sampler = RandomSampler(seed)
        trial = study.ask({axis.name: _distribution(axis) for axis in space.axes})
        settings = {axis.name: _text(axis, trial.params[axis.name]) for axis in space.axes}
        if all(settings != each.settings for each in tried):
            return settings
        study.tell(trial, state=TrialState.FAIL)
    raise JobError("The search has found no settings that are new. Widen its ranges.")


def is_poor(space: Space, best: BestMetric, tried: Sequence[Tried], scores: Scores) -> bool:
    """Return whether a trial is behind the median of the finished ones at the same evaluation."""
    trial = _study(space, best, [each for each in tried if each.state == "done"]).ask()
    for number, value in enumerate(scores.history):
        trial.report(value, number)
    return bool(trial.should_prune())


def _study(space: Space, best: BestMetric, tried: Sequence[Tried]) -> Study:
    import optuna
    from optuna.trial import TrialState

    optuna.logging.set_verbosity(optuna.logging.ERROR)
    pruner = optuna.pruners.MedianPruner(n_startup_trials=MIN_FINISHED, n_warmup_steps=1)
    study = optuna.create_study(
        direction="minimize" if best.is_lower_better else "maximize", pruner=pruner
    )
    distributions = {axis.name: _distribution(axis) for axis in space.axes}
    for each in (each for each in tried if each.state != "cancelled"):
        is_scored = each.state == "done" and each.scores.best is not None
        is_scored = is_scored and not each.scores.has_diverged
        # Optuna ignores failed trials, and would keep choosing settings that diverge or crash.
        ended = TrialState.COMPLETE if is_scored else TrialState.PRUNED
        has_history = is_scored or each.state == STOPPED_EARLY
        trial = optuna.trial.create_trial(
            state=TrialState.RUNNING if each.state in ("queued", "running") else ended,
            value=each.scores.best if is_scored else None,
            params={axis.name: _value(axis, each.settings[axis.name]) for axis in space.axes},
            distributions=distributions,
            intermediate_values=dict(enumerate(each.scores.history if has_history else ())),
        )
        study.add_trial(trial)
    return study


def _distribution(axis: Axis) -> BaseDistribution:
    from optuna.distributions import CategoricalDistribution, FloatDistribution, IntDistribution

    if not axis.is_range:
        return CategoricalDistribution(axis.values)
    low, high = (_value(axis, each) for each in axis.values)
    kind = IntDistribution if axis.is_integer else FloatDistribution
    return kind(low, high, log=axis.is_logarithmic)


def _value(axis: Axis, text: str) -> Any:
    return (int if axis.is_integer else float)(text) if axis.is_range else text


def _text(axis: Axis, value: Any) -> str:
    if not isinstance(value, float):
        return str(value)
    low, high = map(float, axis.values)
    num_digits = 3 + max(0, int(math.log10(max(abs(low), abs(high)) / (high - low))))
    return str(min(max(float(f"{value:.{num_digits}g}"), low), high))


@dataclass
class Sweeps:
    """Advances the sweeps of a queue. It keeps only what it could read again."""

    queue: Queue
    _scores: dict[int, tuple[int, Scores]] = field(default_factory=dict)  # with the log's size
    _checked_s: float = -math.inf
    _active_ids: Sequence[int] = ()

    def advance(self, active: Sequence[Entry], num_devices: int, now_s: float) -> None:
        """Choose the next trials, and stop the poor ones."""
        ids = [each.id for each in active if each.submission.sweep]
        if ids == self._active_ids and now_s < self._checked_s + CHECK_S:
            return
        self._active_ids = ids
        self._checked_s = now_s
        one_of_each = {(e.submission.folder, e.submission.sweep): e for e in active if e.id in ids}
        sweeps = [self.queue.trials_with(each) for each in one_of_each.values()]
        needed = {each.id for trials in sweeps for each in trials}
        self._scores = {job: scores for job, scores in self._scores.items() if job in needed}
        for trials in sweeps:
            if not (trials and os.path.isdir(trials[0].submission.folder)):
                continue
            try:
                self._advance(trials, num_devices)
            except JobError as error:
                for each in (each for each in trials if each.state == "queued"):
                    job_process.give_up(self.queue, each, str(error))

    def _advance(self, trials: Sequence[Entry], num_devices: int) -> None:
        best = metric_of(trials[0])
        chosen = [each for each in trials if not each.submission.is_unchosen]
        tried = [Tried(e.submission.settings, e.state, self._read(e, best)) for e in chosen]
        problems = [
            f"{entry.name} has no score. {each.scores.problem}"
            for entry, each in zip(chosen, tried, strict=True)
            if entry.state == "done" and each.scores.problem
        ]
        if problems and not any(each.scores.history for each in tried):
            # The next trial may already run, because a job frees its device before it ends.
            for entry in (each for each in trials if not (each.ended_s or each.is_cancelled)):
                job_process.give_up(self.queue, entry, problems[0])
            return
        if not trials[0].submission.search:
            return
        require_package("optuna", "the pool")
        space = Space.model_validate_json(trials[0].submission.search)
        for entry, each in zip(chosen, tried, strict=True):
            is_early = entry.state == "running" and (entry.fraction or 0) < MAX_STOPPED_FRACTION
            is_open = is_early and not entry.is_cancelled and _has_equal_length(entry, space)
            if is_open and is_poor(space, best, tried, each.scores):
                reason = f"Its {best.metric} was behind the median of the finished trials."
                reason = f"The search has stopped it. {reason}"
                job_process.cancel(self.queue, entry, StopCause.PRUNED, reason)
        num_free = max(1, num_devices // trials[0].submission.min_devices)
        num_free -= sum(not (each.ended_s or each.is_cancelled or each.is_held) for each in chosen)
        unchosen = [e for e in trials if e.submission.is_unchosen and not (e.ended_s or e.is_held)]
        for number, entry in enumerate(unchosen):
            if number < num_free:
                settings = choose(space, best, tried, _job_of(entry).seed)
                self._store(entry, space, settings)
                tried.append(Tried(settings, "queued", Scores()))
            elif entry.reason != UNCHOSEN:
                self.queue.update(entry.id, {"is_cancelled": False}, reason=UNCHOSEN)

    def _store(self, entry: Entry, space: Space, settings: Settings) -> None:
        changes: dict[str, object] = {"settings": settings}
        try:
            changes["job"] = dump_job(space.trial_job(_job_of(entry), settings, is_stored=True))
        except JobError as error:
            job_process.give_up(self.queue, entry, str(error))
        text = entry.submission.model_copy(update=changes).model_dump_json()
        self.queue.update(entry.id, {}, submission=text)

    def _read(self, trial: Entry, best: BestMetric) -> Scores:
        size_bytes = 0
        with suppress(OSError):
            size_bytes = (trial.submission.run_path / EVENTS_FILE).stat().st_size
        known = self._scores.get(trial.id)
        is_needed = trial.submission.search or trial.state == "done"
        if trial.submission.score_file:  # It is complete only when the trial has ended.
            size_bytes = int(trial.state == "done")
        if is_needed and size_bytes and (known is None or known[0] != size_bytes):
            known = self._scores[trial.id] = size_bytes, read_scores(trial, best)
        return known[1] if known else Scores()


def check_settings(trial: Entry) -> None:
    """Raise JobError if a search has chosen invalid settings, which the trial's job then lacks."""
    if trial.submission.search and trial.submission.settings and not trial.started_s:
        space = Space.model_validate_json(trial.submission.search)
        space.trial_job(_job_of(trial), trial.submission.settings, is_stored=True)


def _job_of(trial: Entry) -> Job:
    return parse_queued_job(trial.submission.job, trial.name)


def _has_equal_length(trial: Entry, space: Space) -> bool:
    """Return whether all trials are equally far at the same evaluation, as far as is known."""
    keys = {axis.key for axis in space.axes}
    has_step_limit = "batch" in keys and "steps" in _job_of(trial).until
    return not (has_step_limit or keys & {"until.epochs", "until.steps"})
