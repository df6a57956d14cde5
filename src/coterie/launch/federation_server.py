"""Drives the rounds of a federation, with simulated or real guests, in a run folder."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, Protocol, TypeVar

from coterie.config.installed import installed_trackers
from coterie.errors import (
    EXIT_FAILED,
    CheckpointError,
    CoterieError,
    JobError,
    TrainingError,
    quoted,
)
from coterie.federation.frozen_weights import differing
from coterie.federation.owner import OwnerAgent
from coterie.federation.private_rounds import make_rounds
from coterie.federation.roster import Roster, Wait, Waits
from coterie.federation.state import FederationState
from coterie.launch.federation_records import PARTIES_FILE, STATE_FILE, RunRecords
from coterie.launch.result import RunResult
from coterie.machine.child_process import EXIT_DONE, EXIT_INTERRUPTED
from coterie.machine.signals import call_on_interrupt
from coterie.runs import checkpoint
from coterie.runs.checkpoint import LoadedCheckpoint
from coterie.runs.event_text import EventCallback, join_some
from coterie.runs.requests import take_request
from coterie.runs.run_folder import RunRefused, open_run_folder
from coterie.runs.tracker_processes import TrackerProcesses
from coterie.sync.privacy.ledger import LEDGER_FILE
from coterie.tracebacks import traceback_of
from coterie.training.random_state import initial_seed, repeatable
from coterie.training.serialization import unpack_state

T = TypeVar("T")

LONG_WAIT_S = 10.0  # after which a run says whom it waits for
REQUESTS_S = 0.25
MAX_PAUSE_S = 60  # between tries of a round
MAX_SIMULATED_FAILURES = 20  # real guests may be mended meanwhile, so that run goes on trying


class GuestLink(Protocol):
    """How a run reaches its guests."""

    is_real: bool

    def open(self, folder: Path, saved: Mapping[str, Any]) -> dict[str, Any]:
        """Begin, with what `state` returned earlier; the fields of the run's first event."""

    def admit(self, roster: Roster) -> None:
        """Name the guests that are taken to be present."""

    def wait(self, roster: Roster, wait: Wait, should_stop: Callable[[], bool]) -> None:
        """Carry messages both ways until a wait is over."""

    def round_fields(self) -> dict[str, Any]:
        """What the event of a round says of the link."""

    def state(self, roster: Roster) -> dict[str, Any]:
        """What a checkpoint keeps of the link."""

    def close(self, is_over: bool) -> None:
        """End; for good if the run `is_over`."""


class _Stopped(Exception):
    """The user, or the job's time limit, has ended a wait."""


def run_federation(
    owner: OwnerAgent, link: GuestLink, runs: Path, resume: Path | None, show: EventCallback
) -> RunResult:
    """Run a job in a new folder under `runs`, or resume; bad input raises a CoterieError."""
    job, trackers = owner.job, installed_trackers(owner.job.track)
    if owner.personal and not owner.has_train_data:
        raise JobError(
            "expected task.train with federation.personal, on which the owner fits its own "
            "personal parameters, found test data only; add it"
        )
    saved, warning = checkpoint.load_resumable(resume) if resume else (None, "")
    with (
        open_run_folder(job, runs, resume) as folder,
        closing(TrackerProcesses(folder, trackers)),
        closing(RunRecords(owner, folder, show)) as records,
    ):
        try:
            run = FederatedRun(owner, link, records, folder, saved)
        except CoterieError as error:
            raise RunRefused(str(error)) from None
        try:
            with (
                call_on_interrupt(run.interrupt),
                initial_seed(job.seed),
                repeatable(job.deterministic),
            ):
                return run.run_to_end(warning)
        except Exception as error:
            return run.fail(error)
        finally:
            link.close(run.is_over)


class FederatedRun:
    """A federated run, from its first event to its last."""

    def __init__(
        self,
        owner: OwnerAgent,
        link: GuestLink,
        records: RunRecords,
        folder: Path,
        saved: LoadedCheckpoint | None,
    ) -> None:
        self._owner, self._link, self._records, self._folder = owner, link, records, folder
        self._state, parties = _starting_point(owner, saved)
        owner.personal = parties.get("personal", owner.personal)
        committed = saved.meta.get("ledger") if saved else None
        self._rounds = make_rounds(
            owner.job, owner.aggregation, self._state, records.log, folder / LEDGER_FILE, committed
        )
        self._run_fields = link.open(folder, parties)
        if saved is not None:
            self._run_fields |= {"resumed_from": f"round {saved.step}", "resumed_round": saved.step}
        self.is_over = self._is_interrupted = False
        self._next_poll_s = 0.0

    def interrupt(self) -> None:
        """Give up the present round, and save; the second call stops at once."""
        if self._is_interrupted:
            raise KeyboardInterrupt
        self._is_interrupted = True

    def run_to_end(self, warning: str) -> RunResult:
        """Learn until a limit of the job is reached, and hand out the model."""
        records, rounds, link = self._records, self._rounds, self._link
        if link.is_real and "resumed_round" not in self._run_fields:
            self._save(is_logged=False)  # before any guest knows the address that it keeps
        records.begin(**self._run_fields)
        for text in filter(None, [warning, *self._owner.warnings()]):
            records.log("warning", text=text)
        link.admit(rounds.roster)
        with suppress(_Stopped):
            self._learn()
        reason = "" if self._is_interrupted else self._stop_reason()
        if reason and not self._state.round and records.left_s <= 0:
            waited_for = join_some(sorted(rounds.roster.awaited), ", ") or "enough updates"
            raise TrainingError(
                "The time limit passed before the first round had ended, so nothing was trained. "
                f"The run was waiting for {waited_for}. Raise `until.minutes`, or lower "
                "`federation.deadline_s` to go on without slow guests."
            )
        records.score(self._state)
        records.save(rounds, link.state(rounds.roster), is_logged=True)
        fields = link.round_fields()
        if reason:
            with suppress(_Stopped):
                self._drive(rounds.hand_out_model(records.left_s if link.is_real else math.inf))
                self.is_over = True
        summary = records.summarise(rounds, **fields)
        records.end(reason or "interrupted", is_ok=bool(reason))
        return RunResult(self._folder, EXIT_DONE if reason else EXIT_INTERRUPTED, summary)

    def fail(self, error: Exception) -> RunResult:
        """Save what was learned, and log why the run cannot go on."""
        reason = " ".join([quoted(error), *getattr(error, "__notes__", ())])
        if self._state.round:
            self._save(is_logged=True)
        self._records.log("error", text=reason)
        self._records.end(reason, is_ok=False)
        text = f"{reason}\n{traceback_of(error)}".strip()
        return RunResult(self._folder, EXIT_FAILED, {"error": text})

    def _learn(self) -> None:
        records, rounds, state = self._records, self._rounds, self._state
        if state.round:
            records.score(state)
        else:
            self._drive(rounds.gather())
        records.start_clock(state.round)
        while not (self._should_stop() or self._stop_reason()):
            result = self._drive(rounds.try_round(), is_timed=True)
            if result is None:
                self._drive(self._after_failure(), is_timed=True)
                continue
            self._owner.follow(state)
            # Real guests never see a model that a successor of this process would not know,
            # and no privacy is spent on a model that is lost.
            if (
                (is_due := records.is_checkpoint_due)
                or self._link.is_real
                or self._owner.job.privacy
            ):
                self._save(is_logged=is_due)
            records.after_round(state, result, **self._link.round_fields())

    def _after_failure(self) -> Waits[None]:
        rounds, roster = self._rounds, self._rounds.roster
        if rounds.stop_reason():
            return
        text = f"expected enough updates for round {self._state.round + 1}, found too few"
        text += f" (last refused: {roster.last_refusal})" if roster.last_refusal else ""
        if not self._link.is_real and rounds.num_failures == MAX_SIMULATED_FAILURES:
            raise TrainingError(
                f"{text} in {rounds.num_failures} tries; lower the learning rate if values are not "
                "finite, or else federation.quorum"
            )
        pause_s = min(2 ** (rounds.num_failures - 1) - 1, MAX_PAUSE_S)
        self._records.log(
            "quorum", text=f"{text}; trying again" + f" in {pause_s} s" * bool(pause_s)
        )
        num_free = len(roster.free())
        yield Wait(lambda: len(roster.free()) > num_free, pause_s, tuple)

    def _drive(self, waits: Waits[T], is_timed: bool = False) -> T:
        """The result of a generator of waits; raises _Stopped."""
        is_timed = is_timed and "minutes" in self._owner.job.until

        def should_stop() -> bool:
            return self._should_stop() or (
                is_timed and bool(self._records.reached_limit(self._state))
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
        roster, link = self._rounds.roster, self._link
        first_s = min(wait.timeout_s, LONG_WAIT_S) if link.is_real else wait.timeout_s
        link.wait(roster, wait._replace(timeout_s=first_s), should_stop)
        if first_s == wait.timeout_s or wait.is_over() or should_stop():
            return
        if missing := sorted(wait.missing()):
            text = f"waiting for {join_some(missing, ', ')}"
            self._records.log("waiting", text=text, members=missing, seconds=first_s, over=False)
        link.wait(roster, wait._replace(timeout_s=wait.timeout_s - first_s), should_stop)
        if missing:
            self._records.log("waiting", text="the wait is over", members=missing, over=True)

    def _should_stop(self) -> bool:
        """Whether the user has interrupted the run; it also answers the dashboard's buttons."""
        if (now_s := time.monotonic()) >= self._next_poll_s:
            self._next_poll_s = now_s + REQUESTS_S
            if take_request(self._folder, "stop"):
                self._is_interrupted = True
            if take_request(self._folder, "save"):
                self._save(is_logged=True)
        return self._is_interrupted

    def _stop_reason(self) -> str:
        return self._records.reached_limit(self._state) or self._rounds.stop_reason()

    def _save(self, is_logged: bool) -> None:
        try:
            self._records.save(self._rounds, self._link.state(self._rounds.roster), is_logged)
        except CheckpointError as error:  # a full disk does not end a run
            self._records.log("warning", text=str(error))


def _starting_point(
    owner: OwnerAgent, saved: LoadedCheckpoint | None
) -> tuple[FederationState, dict[str, Any]]:
    """The state of the rounds, and that of the owner and the link."""
    if saved is None:
        return owner.aggregation.first_state(owner.first_values_N), {}
    if (found := saved.meta.get("algorithm", "another kind of run")) != owner.settings.algorithm:
        raise CheckpointError(
            f"expected a checkpoint of a federation with {owner.settings.algorithm} in "
            f"{saved.folder}, found one of {found}; resume with its own job, or start a new run"
        )
    privacy = owner.job.model_dump(mode="json")["privacy"]
    if (stored := saved.meta.get("privacy")) != privacy:
        raise CheckpointError(
            f"expected the privacy of the run's earlier rounds, {stored}, found {privacy}; a "
            "promise has to hold for all rounds: keep it, or start a new run"
        )
    checkpoint.check_layout(owner.layout.whole, saved.meta)
    frozen: Any = saved.meta.get("frozen", owner.trainer.frozen)  # older checkpoints have none
    if names := differing(frozen, owner.trainer.frozen):
        raise CheckpointError(
            f"The model's frozen weights or buffers have changed since {saved.folder} was saved: "
            f"{names}. Restore them and the job's `seed`, or start a new run."
        )
    state = FederationState.from_bytes(saved.files[STATE_FILE])
    return state, unpack_state(saved.files[PARTIES_FILE])
