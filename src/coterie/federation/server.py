"""The server's loop, which drives the rounds of a federation with simulated or real guests."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Protocol, TypeVar

from coterie.cluster.offers.offer import RunOffer
from coterie.config.federation import Federation
from coterie.errors import CheckpointError, TrainingError, quoted
from coterie.federation.aggregation import FederationState
from coterie.federation.evaluation import OWNER, Evaluation
from coterie.federation.frozen_weights import differing
from coterie.federation.owner import OwnerAgent
from coterie.federation.private_rounds import make_rounds
from coterie.federation.roster import Roster, Wait, Waits
from coterie.federation.rounds import RoundResult
from coterie.migrations.checkpoints import migrate_federation_meta
from coterie.rounds.coordinator.progress_watch import train_watched
from coterie.runs.checkpoints import checkpoint
from coterie.runs.checkpoints.checkpoint import LoadedCheckpoint
from coterie.runs.checkpoints.checkpoint_writer import CheckpointData
from coterie.runs.limits import INTERRUPTED, Limits
from coterie.runs.log import events
from coterie.runs.log.event_text import join_some
from coterie.runs.log.plan_text import variant_names
from coterie.runs.recorder import RunEnd, RunRecorder
from coterie.serving.loading.delivery import check_delivery
from coterie.sync.codecs import Pack
from coterie.sync.privacy.ledger import LEDGER_FILE
from coterie.tracebacks import traceback_of
from coterie.training.optimizer_state import learning_rate_of
from coterie.training.random_state import initial_seed, repeatable
from coterie.training.serialization import pack_state, tensor_parts, unpack_state
from coterie.training.snapshot import MODEL_FILE, state_file

T = TypeVar("T")

LONG_WAIT_S = 10.0  # after this time, the run reports which guests it is waiting for
STATE_FILE = state_file("federation")
PARTIES_FILE = state_file("parties")
MAX_PAUSE_S = 60  # between tries of a round
MAX_SIMULATED_FAILURES = 20  # real guests can be fixed, so a real run never gives up


class GuestLink(Protocol):
    """The connection between a run and its guests."""

    is_real: bool

    def open(self, folder: Path, saved: Mapping[str, Any]) -> dict[str, Any]:
        """Open the link with its saved state, and return fields for the `run` event."""

    def admit(self, roster: Roster) -> None:
        """Add the guests that count as present from the start to the roster."""

    def wait(self, roster: Roster, wait: Wait, should_stop: Callable[[], bool]) -> None:
        """Send and receive messages until the wait is over."""

    def warnings(self) -> list[str]:
        """Return a warning if the guests are known to have too few records for their privacy."""

    def round_fields(self) -> dict[str, Any]:
        """Return the link's fields for a `round` event."""

    def state(self, roster: Roster) -> dict[str, Any]:
        """Return the link's state for a checkpoint."""

    def close(self, is_over: bool) -> None:
        """Close the link. If the run `is_over`, also dismiss the guests."""


class _Stopped(Exception):
    """The user or the job's time limit has ended a wait."""


class FederatedRun:
    """A federated run, from its first event to its last."""

    def __init__(
        self, owner: OwnerAgent, link: GuestLink, run: RunRecorder, saved: LoadedCheckpoint | None
    ) -> None:
        self._owner = owner
        self._job = owner.job
        self._link = link
        self._run = run
        self._state, parties = _starting_point(owner, saved)
        owner.personal = parties.get("personal", owner.personal)
        ledger_file = run.folder / LEDGER_FILE
        committed = saved.meta.get("ledger") if saved else None
        self._rounds = make_rounds(
            owner.job, owner.aggregation, self._state, run.log, ledger_file, committed
        )
        self._start = events.Run(
            guests=owner.settings.num_guests,
            strategy=describe_strategy(owner.settings, owner.trainer.uploads.pack),
            until=owner.job.until,
            batch=owner.job.batch,
            offers=RunOffer.of(owner.job).describe(),
            **link.open(run.folder, parties),
        )
        if saved is not None:
            self._start.resumed_from = f"round {saved.step}"
            self._start.resumed_round = saved.step
        self._resumed = saved and replace(saved, files={})  # The files would only take memory.
        self._is_over = False
        self._limits = Limits(owner.job.until)
        self._evaluation = Evaluation(owner, self._rounds, run)
        self._loss: float | None = None
        self._own_rate = learning_rate_of(owner.trainer.new_optimizer())
        self._num_samples = 0

    def train(self, warning: str = "") -> RunEnd:
        """Train until a limit is reached, and send the final model to the guests."""

        def train() -> RunEnd:
            with initial_seed(self._job.seed), repeatable(self._job.deterministic):
                self._begin(warning)
                with suppress(_Stopped):
                    self._run_rounds()
                return self._finish()

        try:
            return train_watched(self._run, OWNER, train, self._save)
        except Exception as error:
            return self._fail(error)
        finally:
            self._link.close(self._is_over)

    def _begin(self, warning: str) -> None:
        run = self._run
        if self._link.is_real and self._resumed is None:
            self._save(is_logged=False)  # store the port before any guest learns it
        run.start(self._start)
        if self._resumed is not None:
            run.log_changes(self._resumed)
        signature = self._owner.signature().model_copy(update=self._owner.pins)
        run.log(events.ModelSignature(**signature.model_dump()))
        decision = events.Decision(
            number=1,
            text="federated rounds",
            cause="the job has guests",
            chosen={"strategy": self._start.strategy},
            reasons=["Guests keep their data, and send updates."],
        )
        run.log(decision)
        for text in self._owner.check_lines:
            run.log(events.Note(text=text))
        for text in filter(None, [warning, *self._owner.warnings(), *self._link.warnings()]):
            run.warn(text)
        self._link.admit(self._rounds.roster)

    def _finish(self) -> RunEnd:
        run = self._run
        rounds = self._rounds
        link = self._link
        reason = INTERRUPTED if run.is_interrupted else self._stop_reason()
        if not self._state.round and rounds.roster.out_of_budget and rounds.stop_reason():
            raise TrainingError(
                "Nothing was trained, because these guests have no privacy budget left: "
                f"{join_some(sorted(rounds.roster.out_of_budget), ', ')}. To allow another run on "
                "the same data, they can set a higher `max_epsilon` in their data files."
            )
        if reason != INTERRUPTED and not self._state.round and self._left_s <= 0:
            waited_for = join_some(sorted(rounds.roster.awaited), ", ") or "enough updates"
            raise TrainingError(
                "The time limit passed before the first round had ended, so nothing was trained. "
                f"The run was waiting for {waited_for}. Raise `until.minutes`, or lower "
                "`federation.deadline_s` to continue without slow guests."
            )
        with suppress(_Stopped):
            self._evaluate()
        self._save()
        run.await_space()
        if reason != INTERRUPTED:  # Saving has given the owner's model the last weights.
            check_delivery(run.folder, self._owner.task, self._owner.trainer.model)
        link_fields = link.round_fields()
        if reason != INTERRUPTED and not run.write_error:
            with suppress(_Stopped):
                self._drive(self._evaluation.deliver(self._left_for_guests_s))
                self._is_over = True
        progress = self._log_progress()
        run.log(events.Outcome(decision=1, achieved_per_s=progress.per_s))
        summary = events.Summary(
            metrics=self._metrics,
            guest_scores=dict(sorted(rounds.guest_scores.items())),
            strategy=self._start.strategy,
            rounds=self._state.round,
            notes=self._evaluation.notes(),
            refusals=rounds.roster.num_refusals,
            seconds=progress.elapsed_s,
            **link_fields,
        )
        if (privacy := self._job.privacy) and privacy.epsilon:
            ledger = rounds.ledger()  # with record-level privacy, each guest has its own
            epsilon = ledger.epsilon if ledger else privacy.epsilon
            summary.privacy = {"unit": privacy.unit, "epsilon": epsilon, "delta": privacy.delta}
        return run.finish(reason, summary)

    def _fail(self, error: Exception) -> RunEnd:
        if self._state.round:
            self._save()
        end = self._run.fail(" ".join([quoted(error), *getattr(error, "__notes__", ())]))
        return end._replace(
            summary={"error": f"{end.summary['error']}\n{traceback_of(error)}".strip()}
        )

    def _run_rounds(self) -> None:
        run = self._run
        rounds = self._rounds
        state = self._state
        if state.round:
            self._evaluate()
        if not (state.round and self._stop_reason()):
            self._drive(rounds.gather())
        run.start_clock()  # the wait for the first guests does not count
        self._limits.time_left_s(0.0, self._done())
        while not (self._should_stop() or self._stop_reason()):
            result = self._drive(rounds.try_round(), is_timed=True)
            if result is None:
                self._drive(self._after_failure(), is_timed=True)
                continue
            self._owner.follow(state)
            # Real guests must not see a model that a restarted server would not know, and no
            # privacy budget may be spent on a model that could be lost.
            if (is_due := run.is_checkpoint_due()) or self._link.is_real or self._job.privacy:
                self._save(is_logged=is_due)
            self._after_round(result)

    def _after_round(self, result: RoundResult) -> None:
        self._loss, self._num_samples = result.loss, self._num_samples + result.num_samples
        known = {key: value for key, value in result._asdict().items() if value}
        number = self._state.round
        self._run.log(events.FederatedRound(round=number, **known, **self._link.round_fields()))
        if number % self._job.score_every == 0:
            self._evaluate()
        if self._run.is_progress_due():
            self._log_progress()
            self._evaluation.save_best()

    def _after_failure(self) -> Waits[None]:
        rounds = self._rounds
        roster = self._rounds.roster
        if rounds.stop_reason():
            return
        text = f"Round {self._state.round + 1} got too few updates"
        text += f" (last refused: {roster.last_refusal})." if roster.last_refusal else "."
        if not self._link.is_real and rounds.num_failures == MAX_SIMULATED_FAILURES:
            raise TrainingError(
                f"{text} The run gave up after {rounds.num_failures} tries. If values are not "
                "finite, lower the learning rate. Otherwise lower `federation.quorum`."
            )
        pause_s = min(2 ** (rounds.num_failures - 1) - 1, MAX_PAUSE_S)
        when = f" in {pause_s} s" if pause_s else ""
        self._run.log(events.Quorum(text=f"{text} Trying again{when}."))
        num_free = len(roster.free())
        yield Wait(lambda: len(roster.free()) > num_free, pause_s, tuple)

    def _drive(self, waits: Waits[T], is_timed: bool = False) -> T:
        """Run a generator of waits and return its result, or raise `_Stopped`."""
        is_timed = is_timed and "minutes" in self._owner.job.until

        def should_stop() -> bool:
            return self._should_stop() or (
                is_timed and bool(self._limits.reached(self._done(), self._metrics))
            )

        while True:
            try:
                wait = next(waits)
            except StopIteration as end:
                result: T = end.value
                return result
            self._wait(wait, should_stop)
            if should_stop():
                raise _Stopped

    def _wait(self, wait: Wait, should_stop: Callable[[], bool]) -> None:
        roster = self._rounds.roster
        link = self._link
        first_s = min(wait.timeout_s, LONG_WAIT_S) if link.is_real else wait.timeout_s
        link.wait(roster, wait._replace(timeout_s=first_s), should_stop)
        if first_s == wait.timeout_s or wait.is_over() or should_stop():
            return
        if missing := sorted(wait.missing()):
            text = f"waiting for {join_some(missing, ', ')}"
            self._run.log(events.Waiting(text=text, members=missing, seconds=first_s, over=False))
        link.wait(roster, wait._replace(timeout_s=wait.timeout_s - first_s), should_stop)
        if missing:
            self._run.log(events.Waiting(text="the wait is over", members=missing, over=True))

    def _should_stop(self) -> bool:
        """Handle save and stop requests, and return whether the run is interrupted."""
        self._run.poll_requests()
        if self._run.is_save_requested:
            self._save()
        return self._run.is_interrupted

    def _done(self) -> dict[str, float]:
        return {"rounds": self._state.round, "minutes": self._run.elapsed_s / 60}

    @property
    def _left_s(self) -> float:
        return 60 * self._job.until.get("minutes", math.inf) - self._run.elapsed_s

    @property
    def _left_for_guests_s(self) -> float:
        return self._left_s if self._link.is_real else math.inf

    @property
    def _metrics(self) -> dict[str, float]:
        return self._evaluation.metrics

    def _stop_reason(self) -> str:
        reason = self._limits.reached(self._done(), self._metrics)
        return reason or self._evaluation.patience.reached() or self._rounds.stop_reason()

    def _evaluate(self) -> None:
        self._drive(self._evaluation.evaluate(self._left_for_guests_s))

    def _log_progress(self) -> events.Progress:
        elapsed_s = self._run.elapsed_s
        done = self._done()
        num_samples = self._num_samples
        progress = events.Progress(
            round=self._state.round,
            steps=self._state.round,
            loss=self._loss,
            learning_rate=self._learning_rate(),
            samples=num_samples or None,
            per_s=num_samples / elapsed_s if num_samples and elapsed_s else None,
            elapsed_s=elapsed_s,
            eta_s=self._limits.time_left_s(elapsed_s, done),
            fraction=self._limits.fraction(done),
            metrics=self._metrics,
        )
        self._run.log(progress)
        return progress

    def _learning_rate(self) -> float | None:
        if (schedule := self._owner.aggregation.schedule) is not None:
            return schedule.rates(self._state.round)[0].lr
        return self._own_rate

    def _save(self, is_logged: bool = True) -> None:
        """Commit the model, the state and the privacy ledger to disk as one checkpoint."""
        began_s = time.monotonic()
        state = self._state
        owner = self._owner
        self._evaluation.save_best()
        parties = {**self._link.state(self._rounds.roster), "personal": owner.personal}
        files = {
            MODEL_FILE: b"".join(tensor_parts(owner.weights(state), {})),
            STATE_FILE: state.to_bytes(),
            PARTIES_FILE: pack_state(parties),
        }
        job = self._job.model_dump(by_alias=True, mode="json")
        ledger = self._rounds.ledger()
        meta = {
            "round": state.round,
            "algorithm": owner.settings.algorithm,
            "layout": checkpoint.describe_layout(owner.layout.whole),
            "frozen": owner.trainer.frozen,
            "pins": owner.pins,
            "job": job,
            "privacy": job["privacy"],
            "ledger": ledger and ledger.as_json(),
        }
        data = CheckpointData(state.round, files, meta, time.monotonic() - began_s)
        self._run.save(data, wait=True, is_logged=is_logged)


def _starting_point(
    owner: OwnerAgent, saved: LoadedCheckpoint | None
) -> tuple[FederationState, dict[str, Any]]:
    """Return the initial or resumed state of the rounds, and that of the owner and link."""
    if saved is None:
        return owner.aggregation.first_state(owner.first_values_N), {}
    if (found := saved.meta.get("algorithm", "another kind of run")) != owner.settings.algorithm:
        raise CheckpointError(
            f"The checkpoint {saved.folder} was trained with {found}, but the job uses "
            f"{owner.settings.algorithm}. Resume it with its own job, or start a new run."
        )
    privacy = owner.job.model_dump(mode="json")["privacy"]
    if (stored := saved.meta.get("privacy")) != privacy:
        raise CheckpointError(
            f"The run's `privacy` was {stored}, but the job now has {privacy}. A guarantee must "
            "hold for all rounds, so keep the settings or start a new run."
        )
    checkpoint.check_layout(owner.layout.whole, saved.meta)
    frozen = migrate_federation_meta(saved.meta, owner.trainer.frozen)["frozen"]
    if names := differing(frozen, owner.trainer.frozen):
        raise CheckpointError(
            f"The model's frozen weights or buffers have changed since {saved.folder} was saved: "
            f"{names}. Restore them and the job's `seed`, or start a new run."
        )
    owner.check_base_model(saved.meta.get("pins"))
    state = FederationState.from_bytes(saved.files[STATE_FILE])
    return state, unpack_state(saved.files[PARTIES_FILE])


def describe_strategy(settings: Federation, pack: Pack | None = None) -> str:
    """Describe the algorithm, rule, cohort and compression in one line.

    >>> describe_strategy(Federation(guests=100, cohort=10, buffer=3))
    'fedavg, mean of 3 buffered updates, from 10 of 100 guests at once'
    """
    updates = f"{settings.buffer:,} buffered updates" if settings.buffer else "updates"
    guests = f"{settings.num_guests:,} guests"
    guests = f"{settings.cohort:,} of {guests} at once" if settings.cohort else guests
    codec = f", compressed with {' and '.join(variant_names(str(pack))) or pack}" if pack else ""
    return f"{settings.algorithm}, {settings.rule} of {updates}, from {guests}{codec}"
