"""Evaluates a federation's model on the owner's or the guests' data, and keeps the best weights.

Shape suffixes: N shared values.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import replace
from statistics import fmean, median

from safetensors.torch import load
from torch import Tensor

from coterie.config.task_specs import TEST_LOSS
from coterie.federation.messages import Receipt
from coterie.federation.owner import OwnerAgent
from coterie.federation.roster import Waits
from coterie.federation.rounds import Rounds
from coterie.federation.terms import shares_scores
from coterie.runs.checkpoints.best_weights import BEST_FILE, BestScore, read_score
from coterie.runs.log import events
from coterie.runs.log.event_text import join_some
from coterie.runs.recorder import RunRecorder
from coterie.training.serialization import tensor_parts

OWNER = "owner"


class Evaluation:
    """The newest metrics of a federated run, and the weights that it delivers."""

    def __init__(self, owner: OwnerAgent, rounds: Rounds, run: RunRecorder) -> None:
        self._owner = owner
        self._rounds = rounds
        self._run = run
        self._best_path = run.folder / BEST_FILE
        self._asks_guests = owner.settings.scored_by == "guests"
        self._is_robust = owner.settings.rule != "mean"
        self._unwritten_best: tuple[BestScore, Mapping[str, Tensor]] | None = None
        self._scored_on: dict[str, float] = {}  # the size of each guest's held-out data
        self._scored_round = -1
        self.metrics: dict[str, float] = {}
        best = read_score(self._best_path)
        rounds.best_round = best.num_steps if best else 0

    def evaluate(self, left_s: float) -> Waits[None]:
        """Evaluate the model, at most once per round. `left_s` is the run's remaining time."""
        began_s = time.monotonic()
        state = self._rounds.state
        if state.round == self._scored_round:
            return
        if self._asks_guests:
            metrics = yield from self._ask_guests(left_s)
        else:
            metrics = self._owner.score(state)
        if not metrics:
            return
        self._record(metrics, time.monotonic() - began_s)
        if best := self._run.new_best(metrics, state.round, state.round):
            self._unwritten_best = best, self._owner.weights(state)
            self._rounds.best_round = state.round

    def deliver(self, left_s: float) -> Waits[None]:
        """Send the guests the weights that the owner keeps: the best ones, or else the newest."""
        best = self._read_best()
        values_N = self._owner.values_of(best[1]) if best else None
        receipts = yield from self._rounds.hand_out_model(left_s, values_N)
        if self._asks_guests and receipts and not best:
            self._scored_on = _sizes(receipts)
            self._record(combine_scores(receipts, self._is_robust), 0.0)

    def notes(self) -> list[str]:
        """Return the summary's notes on where the scores come from."""
        if not self._asks_guests:
            return []
        if not self._scored_on:
            return ["No guest has sent scores. Guests see their own if they hold out samples."]
        kind = "median" if self._is_robust else "weighted mean"
        names = join_some(sorted(self._scored_on), ", ")
        noise = " They include noise for privacy." * bool(self._owner.job.privacy)
        return [f"Each score is the {kind} of the held-out scores of {names}.{noise}"]

    def save_best(self) -> None:
        """Write the newest best weights. Simulated rounds are too fast to write them each time."""
        if self._unwritten_best is not None:
            (score, weights), self._unwritten_best = self._unwritten_best, None
            self._run.save_best(b"".join(tensor_parts(weights, score.to_metadata())))
            self._run.log_written(wait=True)

    def _record(self, metrics: dict[str, float], seconds: float) -> None:
        self.metrics = metrics
        self._scored_round = number = self._rounds.state.round
        scores = events.Scores(
            member=OWNER,
            round=number,
            steps=number,
            epochs=number,
            metrics=metrics,
            seconds=seconds,
        )
        self._run.log(scores)

    def _ask_guests(self, left_s: float) -> Waits[dict[str, float]]:
        """Return the guests' combined metrics, which are empty if nobody has sent any.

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
            metrics = combine_scores(again, self._is_robust)
            if score.metric not in metrics:
                return {}
            score = replace(score, value=metrics[score.metric], metrics=metrics)
            self._run.rescore_best(b"".join(tensor_parts(weights, score.to_metadata())))
            newest = {name: newest[name] for name in again}
        self._scored_on = _sizes(newest) or self._scored_on
        return combine_scores(newest, self._is_robust)

    def _read_best(self) -> tuple[BestScore, dict[str, Tensor]] | None:
        self.save_best()
        score = read_score(self._best_path)
        return (score, load(self._best_path.read_bytes())) if score else None


def combine_scores(receipts: Mapping[str, Receipt], is_robust: bool) -> dict[str, float]:
    """Return the weighted mean or the median of each metric.

    >>> ann, bob = Receipt(scores={"f1": 1.0}, weight=30), Receipt(scores={"f1": 0.0}, weight=10)
    >>> combine_scores({"ann": ann, "bob": bob}, is_robust=False)
    {'f1': 0.75}
    """
    metrics = {}
    for name in dict.fromkeys(name for each in receipts.values() for name in each.scores):
        having = [each for each in receipts.values() if name in each.scores]
        values = [each.scores[name] for each in having]
        # A metric may be undefined on a guest's data, but a missing loss was not finite.
        if is_robust:
            metrics[name] = median(values)
        elif name != TEST_LOSS or len(having) == len(receipts):
            metrics[name] = fmean(values, [each.weight for each in having])
    return metrics


def _sizes(receipts: Mapping[str, Receipt]) -> dict[str, float]:
    return {name: each.weight for name, each in receipts.items()}
