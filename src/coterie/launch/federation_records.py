"""What a federated run writes into its folder: events, best weights and checkpoints."""

from __future__ import annotations

import math
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from coterie.config.best_metric import best_metric_of
from coterie.config.federation import Federation
from coterie.errors import CheckpointError
from coterie.federation.owner import OwnerAgent
from coterie.federation.rounds import RoundResult, Rounds
from coterie.federation.state import FederationState
from coterie.runs import best_weights, checkpoint
from coterie.runs.event_log import BufferedEventLog
from coterie.runs.event_text import EventCallback
from coterie.runs.failure_rate import checkpoint_interval_s, failures_per_s
from coterie.runs.load_code import weights_summary
from coterie.runs.signature import SIGNATURE_EVENT
from coterie.tasks.data_signature import describe_data
from coterie.training.serialization import pack_state, tensor_parts
from coterie.training.snapshot import MODEL_FILE, state_file

STATE_FILE, PARTIES_FILE = state_file("federation"), state_file("parties")
OWNER = "owner"
PROGRESS_S = 0.5  # between two progress events


class RunRecords:
    """Keeps the folder of a federated run as any other run's, for the commands that read it."""

    def __init__(self, owner: OwnerAgent, folder: Path, show: EventCallback) -> None:
        assert owner.job.task is not None
        self._owner, self._job, self._folder, self._show = owner, owner.job, folder, show
        self._log = BufferedEventLog(folder / "events.jsonl")
        self._best = best_metric_of(owner.job.best, owner.job.task.scores)
        self._best_value = best_weights.known_value(folder, self._best)
        self._unwritten_best: tuple[best_weights.BestScore, Mapping[str, Any]] | None = None
        self._loss: float | None = None
        self._num_samples, self._scored_round, self._save_cost_s = 0, -1, 0.0
        self.metrics: dict[str, float] = {}
        self.start_clock(0)

    def start_clock(self, first_round: int) -> None:
        """The time in which guests gathered does not count."""
        self._began_s = self._saved_s = self._progress_s = time.monotonic()
        self._first_round = first_round

    def log(self, kind: str, **fields: Any) -> dict[str, Any]:
        """Write an event, and show it."""
        event = self._log.write(kind, **fields)
        self._show(event)
        return event

    def begin(self, **run_fields: Any) -> None:
        """The events with which a run begins or resumes."""
        job, settings = self._job, self._owner.settings
        strategy = describe_strategy(settings)
        run_fields |= {"name": self._folder.name, "folder": str(self._folder), "batch": job.batch}
        self.log(
            "run", guests=settings.num_guests, strategy=strategy, until=job.until, **run_fields
        )
        self.log(SIGNATURE_EVENT, **describe_data(self._owner.task).model_dump())
        reasons = ["Guests keep their data, and send updates."]
        chosen = {"strategy": strategy}
        self.log(
            "decision",
            number=1,
            text="federated rounds",
            cause="the job has guests",
            chosen=chosen,
            reasons=reasons,
        )

    def after_round(self, state: FederationState, result: RoundResult, **fields: Any) -> None:
        """Log a round, and score its model if that is due."""
        self._loss, self._num_samples = result.loss, self._num_samples + result.num_samples
        known = {key: value for key, value in result._asdict().items() if value}
        self.log("round", round=state.round, **known, **fields)
        if state.round % self._job.score_every == 0:
            self.score(state)
        if time.monotonic() - self._progress_s >= PROGRESS_S:
            self._log_progress(state)
            self._write_best()

    def score(self, state: FederationState) -> None:
        """Score the model on the owner's test data, once a round at most."""
        if state.round == self._scored_round:
            return
        began_s, number = time.monotonic(), state.round
        self.metrics, self._scored_round = self._owner.score(state), number
        fields = {"metrics": self.metrics, "seconds": time.monotonic() - began_s, "epochs": number}
        self.log("scores", member=OWNER, round=number, steps=number, **fields)
        score = best_weights.BestScore.of(self.metrics, self._best, number, number)
        if score.beats(self._best_value):
            self._best_value, self._unwritten_best = (
                score.value,
                (score, self._owner.weights(state)),
            )

    def reached_limit(self, state: FederationState) -> str:
        """The limit of the job that ends the run; empty if none does yet."""
        current = {**self.metrics, **self._spent(state)}
        reached = (
            k for k, limit in self._job.until.items() if k in current and current[k] >= limit
        )
        return next((f"{k} {current[k]:.4g} reached {self._job.until[k]:g}" for k in reached), "")

    @property
    def left_s(self) -> float:
        """The time that is left of `until.minutes`; infinite without that limit."""
        return 60 * self._job.until.get("minutes", math.inf) - (time.monotonic() - self._began_s)

    @property
    def is_checkpoint_due(self) -> bool:
        """Whether the job's time between checkpoints has passed."""
        now_s, every_s = time.monotonic(), self._job.checkpoint_every_s
        if every_s == "auto":
            rate_per_s = failures_per_s(0, now_s - self._began_s)
            every_s = checkpoint_interval_s(self._save_cost_s, 1, rate_per_s)
        return now_s - self._saved_s >= every_s

    def save(self, rounds: Rounds, link_state: Mapping[str, Any], is_logged: bool) -> None:
        """Commit model, state and privacy ledger in one rename; raises CheckpointError."""
        began_s, state, owner = time.monotonic(), rounds.state, self._owner
        self._write_best()
        files = {
            MODEL_FILE: b"".join(tensor_parts(owner.weights(state), {})),
            STATE_FILE: state.to_bytes(),
            PARTIES_FILE: pack_state({**link_state, "personal": owner.personal}),
        }
        job, ledger = self._job.model_dump(by_alias=True, mode="json"), rounds.ledger()
        meta: dict[str, Any] = {
            "round": state.round,
            "algorithm": owner.settings.algorithm,
            "layout": checkpoint.describe_layout(owner.layout.whole),
            "frozen": owner.trainer.frozen,
            "job": job,
            "privacy": job["privacy"],
            "ledger": ledger and ledger.as_json(),
        }
        path = checkpoint.save(self._folder, state.round, files, meta, self._job.keep_checkpoints)
        if is_logged:
            self._saved_s = time.monotonic()
            self._save_cost_s = seconds = self._saved_s - began_s
            size = {"num_bytes": sum(map(len, files.values())), "seconds": seconds}
            self.log("checkpoint", path=path, step=state.round, round=state.round, **size)

    def summarise(self, rounds: Rounds, **fields: Any) -> dict[str, Any]:
        """Log the summary of the run."""
        progress, saved = (
            self._log_progress(rounds.state),
            checkpoint.newest_checkpoint(self._folder),
        )
        self.log("outcome", decision=1, achieved_per_s=progress["per_s"])
        if (privacy := self._job.privacy) and privacy.epsilon:
            ledger = rounds.ledger()  # of records each guest has its own, within the budget
            epsilon = ledger.epsilon if ledger else privacy.epsilon
            fields["privacy"] = {"unit": privacy.unit, "epsilon": epsilon, "delta": privacy.delta}
        return self.log(
            "summary",
            metrics=self.metrics,
            guest_scores=dict(sorted(rounds.guest_scores.items())),
            strategy=describe_strategy(rounds.settings),
            rounds=rounds.state.round,
            refusals=rounds.roster.num_refusals,
            seconds=progress["elapsed_s"],
            checkpoint=saved,
            folder=self._folder,
            **weights_summary(self._job, self._folder, saved),
            **fields,
        )

    def end(self, reason: str, is_ok: bool) -> None:
        """Log the last event."""
        resumable = bool(checkpoint.run_checkpoints(self._folder))
        self.log("stopped", reason=reason, ok=is_ok, resumable=resumable)

    def close(self) -> None:
        """Close the log."""
        self._log.close()

    def _spent(self, state: FederationState) -> dict[str, float]:
        return {"rounds": state.round, "minutes": (time.monotonic() - self._began_s) / 60}

    def _log_progress(self, state: FederationState) -> dict[str, Any]:
        self._progress_s = time.monotonic()
        elapsed_s, spent, until = (
            self._progress_s - self._began_s,
            self._spent(state),
            self._job.until,
        )
        left_s = [60 * until["minutes"] - elapsed_s] if "minutes" in until else []
        if "rounds" in until and (num_done := state.round - self._first_round):
            left_s.append(elapsed_s * (until["rounds"] - state.round) / num_done)
        return self.log(
            "progress",
            round=state.round,
            steps=state.round,
            loss=self._loss,
            samples=self._num_samples or None,
            per_s=self._num_samples / elapsed_s if self._num_samples and elapsed_s else None,
            elapsed_s=elapsed_s,
            eta_s=max(0.0, min(left_s)) if left_s else None,
            fraction=min(1.0, max((spent[k] / until[k] for k in spent if k in until), default=0.0)),
            metrics=self.metrics,
        )

    def _write_best(self) -> None:
        if self._unwritten_best is None:
            return
        (score, weights), self._unwritten_best = self._unwritten_best, None
        name, data = best_weights.BEST_FILE, b"".join(tensor_parts(weights, score.to_metadata()))
        try:
            if best_weights.keep_if_better(self._folder, name, data):
                self.log("best", **best_weights.event_fields(self._folder / name, score))
        except CheckpointError as error:
            self.log("warning", text=str(error))


def describe_strategy(settings: Federation) -> str:
    """The rounds in a line.

    >>> describe_strategy(Federation(guests=100, cohort=10, buffer=3))
    'fedavg, mean of 3 buffered updates, from 10 of 100 guests at once'
    """
    updates = f"{settings.buffer:,} buffered updates" if settings.buffer else "updates"
    guests = f"{settings.num_guests:,} guests"
    guests = f"{settings.cohort:,} of {guests} at once" if settings.cohort else guests
    return f"{settings.algorithm}, {settings.rule} of {updates}, from {guests}"
