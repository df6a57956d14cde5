"""Evaluates a federation's model on the owner's or the guests' data, and keeps the best weights.

Shape suffixes: N shared values.
"""

from __future__ import annotations

import math
import shutil
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from statistics import fmean, median

from safetensors.torch import load
from torch import Tensor

from coterie.config.table_spec import TableSpec
from coterie.config.task_specs import TEST_LOSS
from coterie.federation.messages import Receipt
from coterie.federation.owner import OwnerAgent
from coterie.federation.roster import Waits
from coterie.federation.rounds import Rounds
from coterie.federation.table_scores import pooled_scores
from coterie.federation.terms import shares_scores
from coterie.machine.files.atomic_file import atomic_write
from coterie.runs.checkpoints.best_weights import BEST_FILE, BestScore, read_score
from coterie.runs.checkpoints.checkpoint import free_path
from coterie.runs.log import events
from coterie.runs.log.event_text import join_some
from coterie.runs.log.shown_metrics import WEAKEST
from coterie.runs.patience import Patience
from coterie.runs.recorder import RunRecorder
from coterie.runs.verdict import BASE_MODEL, CONSTANT, UNTRAINED, BaselineScores
from coterie.training.baseline import Baseline
from coterie.training.serialization import tensor_parts

OWNER = "owner"
BASELINES = {"language_model": BASE_MODEL, "autoencoder": UNTRAINED}


class Evaluation:
    """The newest metrics of a federated run, and the weights that it delivers."""

    def __init__(self, owner: OwnerAgent, rounds: Rounds, run: RunRecorder) -> None:
        self._owner = owner
        self._rounds = rounds
        self._run = run
        self._best_path = run.folder / BEST_FILE
        self._copy_path = free_path(run.folder / "best-earlier", self._best_path.suffix)
        self._num_behind_copy = 0  # the guests whose scores have chosen the copy
        self._asks_guests = owner.settings.scored_by == "guests"
        self._is_robust = owner.settings.rule != "mean"
        spec = owner.job.task
        is_exact = not (self._is_robust or owner.job.privacy)
        self._table = spec if isinstance(spec, TableSpec) and is_exact else None
        self._unwritten_best: tuple[BestScore, Mapping[str, Tensor]] | None = None
        self._scored_on: dict[str, float] = {}  # the size of each guest's held-out data
        self._scored_round = -1
        self.metrics: dict[str, float] = {}
        self.patience = Patience(owner.job)
        self.patience.restore(run.folder, rounds.state.round)
        self._baseline = Baseline(owner.task, owner.trainer.model)
        best = read_score(self._best_path)
        rounds.best_round = best.num_steps if best else 0

    def evaluate(self, left_s: float) -> Waits[None]:
        """Evaluate the model, at most once per round. `left_s` is the run's remaining time."""
        began_s = time.monotonic()
        state = self._rounds.state
        if state.round == self._scored_round:
            return
        if not self._asks_guests:
            if self._scored_round < 0 and (stored := self._read_best()):  # The data may be new.
                self._rescore(*stored, self._owner.score_of(stored[1]))
            metrics = self._owner.score(state)
            baseline = self._baseline.scores()
        elif receipts := (yield from self._ask_guests(left_s)):
            metrics, baseline = self._combine(receipts)
        else:
            return
        self._record(metrics, baseline, time.monotonic() - began_s)
        if best := self._run.new_best(metrics, state.round, state.round):
            self._unwritten_best = best, self._owner.weights(state)
            self._rounds.best_round = state.round

    def deliver(self, left_s: float) -> Waits[None]:
        """Send the guests the weights that the owner keeps: the best ones, or else the newest."""
        best = self._read_best()
        values_N = self._owner.values_of(best[1]) if best else None
        receipts = yield from self._rounds.hand_out_model(left_s, values_N)
        if self._asks_guests and receipts and not best:
            self._record(*self._combine(receipts), 0.0)

    def notes(self) -> list[str]:
        """Return the summary's notes on where the scores come from."""
        if not self._asks_guests:
            return []
        if not self._scored_on:
            return ["No guest has sent scores. Guests see their own if they hold out samples."]
        kind = "median" if self._is_robust else "weighted mean"
        names = join_some(sorted(self._scored_on), ", ")
        names += f" ({len(self._scored_on):,} of {self._owner.settings.num_guests:,} guests)"
        if self._table:
            return [f"The scores are those on all held-out rows of {names}."]
        noise = " They include noise for privacy." * bool(self._owner.job.privacy)
        return [f"Each score is the {kind} of the held-out scores of {names}.{noise}"]

    def save_best(self) -> None:
        """Write the newest best weights. Simulated rounds are too fast to write them each time."""
        if self._unwritten_best is not None:
            (score, weights), self._unwritten_best = self._unwritten_best, None
            self._run.save_best(b"".join(tensor_parts(weights, score.to_metadata())))
            self._run.log_written(wait=True)

    def _record(self, metrics: dict[str, float], baseline: BaselineScores, seconds: float) -> None:
        self.metrics = metrics
        self._scored_round = number = self._rounds.state.round
        scores = events.Scores(
            member=OWNER,
            round=number,
            steps=number,
            epochs=number,
            metrics=metrics,
            baseline=baseline or events.OPTIONAL,
            seconds=seconds,
        )
        self._run.log(scores)
        self.patience.add(number, metrics)

    def _ask_guests(self, left_s: float) -> Waits[dict[str, Receipt]]:
        """Return the scores of the newest model from all guests that are not training.

        Scores on different data cannot be compared. If guests have come or gone, the best weights
        are therefore evaluated again.
        """
        rounds = self._rounds
        if not shares_scores(self._owner.job):
            return {}
        state = rounds.state
        newest = yield from rounds.ask_scores(
            state.values_N, state.round, rounds.roster.free(), left_s
        )
        if newest and _sizes(newest) != self._scored_on and (best := self._read_best()):
            score, weights = best
            values_N = self._owner.values_of(weights)
            again = yield from rounds.ask_scores(values_N, score.num_steps, newest, left_s)
            if not again:
                return {}
            self._keep_best_of_more_guests(len(again))
            self._rescore(score, weights, self._combine(again)[0])
            return {name: newest[name] for name in again}
        return newest

    def _keep_best_of_more_guests(self, num_now: int) -> None:
        """Copy the best weights before fewer guests can replace them with their own favourite."""
        num_before = len(self._scored_on) or self._owner.settings.num_guests
        if num_before <= num_now or num_before < self._num_behind_copy:
            return
        with atomic_write(self._copy_path) as partial:
            shutil.copyfile(self._best_path, partial)
        if not self._num_behind_copy:
            self._run.warn(
                f"Only {num_now} of {num_before} guests have sent scores, so they alone choose the "
                f"best weights. The earlier ones are kept in {self._copy_path}."
            )
        self._num_behind_copy = num_before

    def _rescore(
        self, best: BestScore, weights: Mapping[str, Tensor], metrics: Mapping[str, float]
    ) -> None:
        job = self._owner.job
        if metrics == best.metrics:
            return
        best = replace(best, value=metrics.get(best.metric, math.nan), metrics=metrics)
        self._run.rescore_best(b"".join(tensor_parts(weights, best.to_metadata())))
        self.patience = Patience(job)
        for number in range(best.num_steps, self._rounds.state.round, job.score_every):
            self.patience.add(number, metrics)

    def _combine(self, receipts: Mapping[str, Receipt]) -> tuple[dict[str, float], BaselineScores]:
        self._scored_on = _sizes(receipts)
        weights = [*self._scored_on.values()]
        columns = zip(*((each.scores, *each.baseline) for each in receipts.values()), strict=True)
        metrics, low, high = (combine_scores(each, weights, self._is_robust) for each in columns)
        metrics = {k: v for k, v in metrics.items() if k not in WEAKEST}  # They have no mean.
        if self._table:
            metrics.pop("auroc", None)  # Only simulated guests send it, and it cannot be pooled.
            loss = metrics.get(TEST_LOSS, math.nan)
            pooled, constant = pooled_scores(self._table, receipts.values(), loss)
            return metrics | pooled, {CONSTANT: {key: [value] for key, value in constant.items()}}
        name = BASELINES.get(self._owner.task.kind, "each guest's best constant prediction")
        return metrics, {name: {key: [low[key], high[key]] for key in low if key in high}}

    def _read_best(self) -> tuple[BestScore, dict[str, Tensor]] | None:
        self.save_best()
        score = read_score(self._best_path)
        return (score, load(self._best_path.read_bytes())) if score else None


def combine_scores(
    scores: Sequence[Mapping[str, float]], weights: Sequence[float], is_robust: bool
) -> dict[str, float]:
    """Return the weighted mean of each metric over the guests, or its median if `is_robust`.

    >>> combine_scores([{"f1": 1.0}, {"f1": 0.0}], [30, 10], is_robust=False)
    {'f1': 0.75}
    """
    metrics = {}
    for name in dict.fromkeys(name for each in scores for name in each):
        pairs = [(each[name], w) for each, w in zip(scores, weights, strict=True) if name in each]
        values, sizes = zip(*pairs, strict=True)
        # A metric may be undefined on a guest's data, but a missing loss was not finite.
        if is_robust or name != TEST_LOSS or len(pairs) == len(scores):
            metrics[name] = median(values) if is_robust else fmean(values, sizes)
    return metrics


def _sizes(receipts: Mapping[str, Receipt]) -> dict[str, float]:
    return {name: each.weight for name, each in receipts.items()}
