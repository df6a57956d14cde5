"""Rounds that use only the sum of the updates: guest-level privacy, secure aggregation, or both.

Shape suffixes: N shared values.
"""

from __future__ import annotations

import functools
import math
import random
from collections import deque
from collections.abc import Collection
from dataclasses import astuple
from pathlib import Path
from statistics import fmean
from typing import TYPE_CHECKING, Any

import numpy as np
import torch

from coterie.config.job import Job
from coterie.config.privacy import MIN_SECURE_GUESTS
from coterie.errors import TrainingError
from coterie.federation.aggregation import Aggregation, FederationState
from coterie.federation.messages import Receipt, Refusal, SecureStep, Update
from coterie.federation.noise_forecast import guest_releases
from coterie.federation.private_guest import PLACES, mean_of_digits
from coterie.federation.roster import Expected, Wait, Waits
from coterie.federation.rounds import PlainRounds, RoundResult, Rounds
from coterie.federation.terms import num_clipped, summed_norm
from coterie.federation.validation import check_update
from coterie.runs.log import events
from coterie.sync.privacy.accountant import Releases, budget_of, check_one_round
from coterie.sync.privacy.ledger import Ledger, LedgerFile
from coterie.sync.privacy.mechanism import GRID, Floats, GuestMechanism, Integers

if TYPE_CHECKING:
    from coterie.sync.privacy.secure_sum import SumServer

NOISE_MARGIN = 8  # standard deviations by which the norm of the noise may exceed its mean
MAX_MISSED_SHARE = 2 / 3  # of the expected updates
MIN_JUDGED_ROUNDS, MIN_JUDGED_DRAWS = 3, 20  # so that chance rarely stops a run


class GuestNoise:
    """The mechanism of guest-level privacy, and the ledger that is charged before each release."""

    def __init__(self, job: Job, ledger_path: Path | None, committed: Any) -> None:
        privacy = job.privacy
        settings = job.federation
        assert privacy is not None
        assert settings is not None
        noise, rate, num_rounds = astuple(guest_releases(job))
        self.mechanism = GuestMechanism(privacy.clip, noise, rate, settings.num_guests)
        check_one_round(budget_of(privacy), self.mechanism.releases)
        self.ledger_file = LedgerFile(ledger_path, budget_of(privacy), committed)
        # Check all remaining rounds at once, because the accountant is slow.
        num_left = max(1, num_rounds - self.ledger_file.ledger.num_releases)
        if privacy.noise is None:
            self.ledger_file.allows(Releases(noise, rate, num_left))

    def release(self, sum_N: Integers) -> Floats:
        """Charge the ledger, and return the noisy mean."""
        self.ledger_file.charge(self.mechanism.releases)
        return self.mechanism.release(sum_N)

    def max_noise_norm(self, num_values: int) -> float:
        """Return a bound on what the noise adds to the norm of a mean over all guests."""
        deviation = self.mechanism.noise * self.mechanism.clip / self.mechanism.num_guests
        return deviation * (math.sqrt(num_values) + NOISE_MARGIN)


class _SummedRounds(Rounds):
    def __init__(
        self,
        job: Job,
        aggregation: Aggregation,
        state: FederationState,
        log: events.Log,
        noise: GuestNoise | None,
    ) -> None:
        super().__init__(job, aggregation, state, log)
        self._noise = noise

    def stop_reason(self) -> str:
        noise = self._noise
        if noise is not None and not noise.ledger_file.allows(noise.mechanism.releases):
            return "the privacy budget is spent"
        return super().stop_reason()

    def ledger(self) -> Ledger | None:
        return None if self._noise is None else self._noise.ledger_file.ledger

    def _counted(self, name: str) -> tuple[int, float]:
        return self.state.round, 1.0  # checkpoints must not say who was drawn


class NoisyRounds(_SummedRounds):
    """Rounds that draw a secret cohort and release a noisy mean, even if no update has arrived.

    Every draw is released and charged. Skipping or extending a round that got few updates would
    raise the sampling rate, or let one guest decide whether others count. The budget is protected
    before the draw instead, by decisions that depend only on guests whose updates did not count.
    """

    has_quarantine = False
    reports_traffic = False  # it would show the size of the secret cohort

    @functools.cached_property
    def _missed_shares(self) -> deque[float]:
        """For each recent round, the updates that were missed, as a share of the expected ones."""
        is_sampled = self.settings.cohort_size < self.settings.num_guests
        num_rounds = math.ceil(MIN_JUDGED_DRAWS / self.settings.cohort_size) if is_sampled else 0
        return deque(maxlen=max(MIN_JUDGED_ROUNDS, num_rounds))

    def _learn(self) -> Waits[RoundResult | None]:
        assert self._noise is not None
        mechanism = self._noise.mechanism
        layout = self.aggregation.layout
        roster = self.roster
        self._check_attendance()
        names = self.settings.names
        num_needed = math.ceil((self.settings.start_with or len(names)) / 2)
        yield Wait(
            lambda: len(roster.free()) >= num_needed, math.inf, lambda: {*names} - roster.free()
        )
        sum_N = np.zeros(layout.size, np.int64)
        num_expected = mechanism.rate * len(roster.present)
        missing = roster.present & set(mechanism.sample(names))

        def accept(name: str, update: Update) -> None:
            checked = check_update(update, self.state.round + 1, self._uploads)
            sum_N[:] += mechanism.encode(checked.values_N.numpy())
            missing.discard(name)

        orders = self._orders(roster.free() & missing)
        for wait in roster.ask(orders, Expected(Update, accept), self.settings.deadline_s):
            yield wait._replace(missing=tuple)
        self.aggregation.step(self.state, torch.from_numpy(self._noise.release(sum_N)).float())
        self._missed_shares.append(len(missing) / num_expected)
        if self._missed_shares[-1] > MAX_MISSED_SHARE:
            text = (
                f"Round {self.state.round} was charged to the privacy budget, although "
                f"{len(missing)} of its guests sent no valid update within "
                f"{self.settings.deadline_s:g} s. If this recurs, raise `federation.deadline_s`."
            )
            self.log(events.RunWarning(text=text))
        return RoundResult()

    def _check_attendance(self) -> None:
        shares = self._missed_shares
        if len(shares) == shares.maxlen and fmean(shares) > MAX_MISSED_SHARE:
            raise TrainingError(
                f"Most guests sent no valid update within {self.settings.deadline_s:g} s in the "
                f"last {len(shares)} rounds, so the privacy budget was being spent on noise. Raise "
                "`federation.deadline_s`, and continue with `--resume`."
            )


class Suspects:
    """Finds a guest that corrupts secure sums, although its messages are masked.

    All guests in a corrupted sum become suspects, and all guests in a valid one are cleared.
    Cohorts take as few suspects as possible, and only one at a time once enough guests are cleared.
    """

    def __init__(self) -> None:
        self._names: set[str] = set()
        self._was_spoiled = False
        self._generator = random.Random(0)

    def admit(self, candidates: Collection[str], num_needed: int) -> set[str]:
        """Return the candidates from whom the next cohort may be drawn."""
        cleared = set(candidates) - self._names
        suspects = sorted(self._names & set(candidates))
        # Admit no suspect after a corrupted sum, so that at least every second try succeeds.
        num = max(num_needed - len(cleared), 0 if self._was_spoiled else 1)
        return cleared.union(self._generator.sample(suspects, min(num, len(suspects))))

    def clear(self, members: Collection[str]) -> None:
        """Record that the sum of these guests was valid."""
        self._names -= set(members)
        self._was_spoiled = False

    def accuse(self, members: Collection[str]) -> str | None:
        """Record a corrupted sum, and return the culprit if only one guest can have caused it."""
        suspects = self._names & set(members)
        is_again = self._was_spoiled
        self._was_spoiled = True
        if len(suspects) == 1 and not is_again:
            return suspects.pop()
        self._names |= set(members)
        return None


class SecureRounds(_SummedRounds):
    """Rounds in which the guests that finish in time sum their updates by secure aggregation."""

    @functools.cached_property
    def _suspects(self) -> Suspects:
        return Suspects()

    def _num_needed(self) -> int:
        return max(MIN_SECURE_GUESTS, self.settings.min_updates)

    def _learn(self) -> Waits[RoundResult | None]:
        from coterie.sync.privacy.secure_sum import RoundAbandoned

        done: list[str] = []
        candidates = self._suspects.admit(self.roster.free(), self._num_needed())
        orders = self._orders(self._draw(candidates, self.settings.cohort_size))
        expected = Expected(Receipt, lambda name, _: done.append(name))
        yield from self.roster.ask(orders, expected, self.settings.deadline_s)
        if len(done) < self._num_needed():
            return None
        server = None
        try:
            server = yield from self._run_phases(sorted(done))
            mean_N = self._checked_mean(server)
        except RoundAbandoned as error:
            self.log(events.RunWarning(text=f"secure aggregation: {error}"))
            if server is not None and (name := error.culprit or self._suspects.accuse(done)):
                self.roster.refuse(
                    name, Refusal("secure sum", "a valid contribution", "one that spoiled the sum")
                )
            return None
        self._suspects.clear(server.survivors)
        self.aggregation.step(self.state, torch.from_numpy(mean_N).float())
        return RoundResult(server.survivors)

    def _run_phases(self, names: list[str]) -> Waits[SumServer]:
        from coterie.sync.privacy.secure_sum import PHASES, ProtocolError, SumServer

        layout = self.aggregation.layout
        num = num_clipped(self.job, layout)
        server = SumServer(names, num + len(PLACES) * (layout.size - num), self._num_needed())

        def accept(name: str, step: SecureStep) -> None:
            try:
                server.accept(name, step.payload)
            except ProtocolError as error:  # a guest that cannot continue sends nothing
                raise Refusal(
                    error.field, error.expected, error.found, bool(step.payload)
                ) from None

        for _ in PHASES:
            requests = {name: SecureStep(payload=data) for name, data in server.requests().items()}
            yield from self.roster.ask(
                requests, Expected(SecureStep, accept), self.settings.deadline_s
            )
            server.close_phase()
        return server

    def _checked_mean(self, server: SumServer) -> Floats:
        from coterie.sync.privacy.secure_sum import RoundAbandoned

        sum_N, digits = np.split(server.unmask(), [num_clipped(self.job, self.aggregation.layout)])
        limit = summed_norm(self.job)
        mean_N: Floats
        if self._noise is None:
            mean_N = sum_N * (limit / GRID / len(server.survivors))
        else:  # check after adding noise, or the outcome would leak information
            mean_N = self._noise.release(sum_N)
            limit += self._noise.max_noise_norm(len(sum_N))
        if (norm := float(np.linalg.norm(mean_N))) > limit * (1 + 1 / GRID):
            raise RoundAbandoned(
                f"the mean has the norm {norm:.3g}, above the limit of {limit:.3g}"
            )
        if (statistics := mean_of_digits(digits, len(server.survivors))) is None:
            raise RoundAbandoned("the sum of the running statistics is out of range")
        return np.concatenate([mean_N, statistics])


def make_rounds(
    job: Job,
    aggregation: Aggregation,
    state: FederationState,
    log: events.Log,
    ledger_path: Path | None = None,
    committed: Any = None,
) -> Rounds:
    """Create the rounds that the job's privacy requires. `committed` is a checkpoint's ledger."""
    privacy = job.privacy
    if privacy is None or not privacy.hides_updates:
        return PlainRounds(job, aggregation, state, log)
    noise = GuestNoise(job, ledger_path, committed) if privacy.protects_guests else None
    kind = SecureRounds if privacy.secure_aggregation else NoisyRounds
    return kind(job, aggregation, state, log, noise)
