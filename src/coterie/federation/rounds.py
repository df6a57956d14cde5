"""The rounds of a federation.

Rounds are generators of waits, so that the same code drives simulated and real guests.
"""

from __future__ import annotations

import abc
import functools
import math
import random
from collections.abc import Collection, Mapping
from dataclasses import replace
from statistics import median
from typing import Any, NamedTuple

from torch import Tensor

from coterie.config.job import Job
from coterie.config.table_spec import TableSpec
from coterie.federation.aggregation import Aggregation, FederationState
from coterie.federation.compression import Compression
from coterie.federation.messages import Evaluate, FinalModel, Receipt, Refusal, Train, Update
from coterie.federation.roster import Expected, Roster, Wait, Waits
from coterie.federation.shared_values import to_bytes
from coterie.federation.table_scores import check_table_means
from coterie.federation.terms import sent_scores
from coterie.federation.validation import Caps, CheckedUpdate, check_scores, check_update
from coterie.runs.log import events
from coterie.runs.log.event_text import join_some
from coterie.sync.privacy.ledger import Ledger

MIN_VOTES = 3  # for a median that no single guest determines
HAND_OUT_S = 20.0  # for guests to confirm the final model after the time limit, plus its transfer
SLOW_BYTES_PER_S = 1.25e6  # 10 Mbit/s


class RoundResult(NamedTuple):
    """The facts about a completed round that may be logged."""

    guests: Collection[str] = ()  # whose updates have counted
    num_samples: int = 0
    loss: float | None = None
    clipped: Collection[str] = ()
    capped: Collection[str] = ()  # guests whose weight was capped
    lr: float | None = None  # None without a scheduler
    bytes_up: int = 0  # payloads from guests since the previous round, including failed tries
    bytes_down: int = 0


class Rounds(abc.ABC):
    """The base class of all kinds of round, which selects guests and sends them the model."""

    has_quarantine = reports_traffic = True

    def __init__(
        self, job: Job, aggregation: Aggregation, state: FederationState, log: events.Log
    ) -> None:
        assert job.task is not None
        self.job = job
        self.settings = aggregation.settings
        self.state = state
        self.log = log
        self.aggregation = aggregation
        self.roster = Roster(log, state.reputations if self.has_quarantine else None)
        self._uploads = Compression.of_uploads(job, aggregation.layout)
        self._downloads = Compression.of_downloads(job, aggregation.layout)
        self.guest_scores: dict[str, Mapping[str, float]] = {}
        self.num_failures = 0  # failed tries of the current round
        self.best_round = 0

    def gather(self) -> Waits[None]:
        """Wait until enough guests are present to begin. A resumed run waits for one deadline."""
        everyone = self._presence(self.settings.start_with or self.settings.num_guests)
        if not self.state.round:
            yield everyone
        elif not self.roster.present:  # Its guests were dismissed, and return one by one.
            yield self._presence(self._num_needed())
            yield everyone._replace(timeout_s=self.settings.deadline_s)

    def try_round(self) -> Waits[RoundResult | None]:
        """Run one round. Return None if it got too few updates and must be tried again."""
        lr = self._lr(self.state.round + 1)
        if lr == 0:  # no guest could change the model
            self.state.round += 1
            return RoundResult(lr=lr)
        yield self._presence(self._num_needed())
        quarantined = self.roster.begin_round()
        result = yield from self._learn()
        self.roster.end_round(quarantined, result.guests if result else ())
        self.num_failures = 0 if result else self.num_failures + 1
        if result is None:
            return None
        up, down = self.roster.take_traffic() if self.reports_traffic else (0, 0)
        return result._replace(lr=lr, bytes_up=up, bytes_down=down)

    def hand_out_model(
        self, left_s: float = math.inf, best_N: Tensor | None = None
    ) -> Waits[dict[str, Receipt]]:
        """Send the best values, or else the newest, to all guests, and return their scores."""
        self.guest_scores.clear()  # They belong to other weights.
        if best_N is None:
            best_N, self.best_round = self.state.values_N, self.state.round
        names = self.roster.present
        receipts = yield from self.ask_scores(best_N, self.best_round, names, left_s, FinalModel)
        if late := sorted(self.roster.awaited):
            text = (
                f"The final model was sent to {join_some(late, ', ')}, but was not confirmed "
                "in time. The run ends without waiting for their scores."
            )
            self.log(events.RunWarning(text=text))
        return receipts

    def ask_scores(
        self,
        values_N: Tensor,
        round_number: int,
        names: Collection[str],
        left_s: float,
        kind: type[Evaluate | FinalModel] = Evaluate,
    ) -> Waits[dict[str, Receipt]]:
        """Let guests evaluate the values of a round. `left_s` is the run's remaining time."""
        payload = to_bytes(values_N)
        grace_s = HAND_OUT_S + len(payload) * len(names) / SLOW_BYTES_PER_S
        timeout_s = min(self.settings.deadline_s, max(left_s, grace_s))
        receipts = {}

        def take(name: str, receipt: Receipt) -> None:
            if receipt.weight and isinstance(self.job.task, TableSpec) and not self.job.privacy:
                check_table_means(self.job.task, receipt.payload)
            for each in receipt.baseline:
                check_scores(each, sent_scores(self.job))
            self._take_scores(round_number, name, receipt)
            if receipt.weight:
                receipts[name] = receipt

        at_work = self.roster.awaited - set(names)
        requests = {name: kind(payload=payload, **self._history(name)) for name in names}
        yield from self.roster.ask(requests, Expected(Receipt, take), timeout_s)
        if kind is Evaluate:
            self.roster.awaited = at_work & self.roster.pending.keys()
        return dict(sorted(receipts.items()))

    def stop_reason(self) -> str:
        """Return the reason why there can be no further round, or "" if there can."""
        if self.job.privacy is None or not self.job.privacy.protects_records:
            return ""
        num_left = self.settings.num_guests - len(self.roster.out_of_budget)
        return "the guests' privacy budgets are spent" if num_left < self._num_needed() else ""

    def ledger(self) -> Ledger | None:
        """Return the server's privacy ledger, or None if the server adds no noise."""
        return None

    @abc.abstractmethod
    def _learn(self) -> Waits[RoundResult | None]:
        """Let a cohort train, and update the model."""

    def _lr(self, round_number: int) -> float | None:
        schedule = self.aggregation.schedule
        return schedule.lr(round_number) if schedule else None

    def _history(self, name: str) -> dict[str, Any]:
        best_round = self.best_round if self.settings.personal else 0
        return {"counted": self._counted(name), "best_round": best_round}

    def _counted(self, name: str) -> tuple[int, float]:
        return self.state.counted.get(name, (0, 1.0))

    def _num_needed(self) -> int:
        return self.settings.min_updates

    def _presence(self, num: int) -> Wait:
        present = self.roster.present
        return Wait(lambda: len(present) >= num, math.inf, lambda: {*self.settings.names} - present)

    def _draw(self, candidates: Collection[str], num: int) -> list[str]:
        """Draw a cohort that depends only on the seed, the round and the candidates."""
        if num >= len(candidates):
            return sorted(candidates)
        generator = random.Random(f"{self.job.seed} {self.state.round} {self.num_failures}")
        return generator.sample(sorted(candidates), max(0, num))

    def _orders(self, cohort: Collection[str]) -> dict[str, Train]:
        state = self.state
        schedule = self.aggregation.schedule
        number = state.round + 1
        payload, _ = self._downloads.encode(state.values_N, number)
        if state.control_P is not None:
            payload += to_bytes(state.control_P)
        rates = schedule.rates(number) if schedule else ()
        order = functools.partial(Train, round=number, rates=rates, payload=payload)
        return {name: order(**self._history(name)) for name in cohort}

    def _take_scores(self, round_number: int, name: str, answer: Update | Receipt) -> None:
        if answer.scores:
            check_scores(answer.scores, sent_scores(self.job))
            self.guest_scores[name] = answer.scores
            self.log(events.GuestScores(member=name, round=round_number, scores=answer.scores))


class PlainRounds(Rounds):
    """Synchronous or buffered rounds in which the server sees and checks each update."""

    @functools.cached_property
    def _updates(self) -> dict[str, CheckedUpdate]:
        """The updates of the current round, at most one from each guest."""
        return {}

    def _learn(self) -> Waits[RoundResult | None]:
        roster = self.roster
        settings = self.settings
        updates = self._updates
        # Guests that missed a deadline hold no place in the cohort, and are not awaited again.
        at_work = set(roster.awaited)
        num_places = settings.cohort_size - len(updates) - len(at_work)
        cohort = self._draw(roster.free() - updates.keys(), num_places)
        accept = functools.partial(self._accept, self.state.round + 1)
        roster.send(self._orders(cohort), Expected(Update, accept))
        roster.awaited |= at_work
        goal = settings.buffer or math.inf
        if not self.state.round:  # otherwise the fastest guest alone would set the caps
            goal = max(goal, MIN_VOTES, settings.cohort_size // 2 + 1)

        def is_full() -> bool:
            return not roster.awaited or len(updates) >= goal

        yield Wait(is_full, settings.deadline_s, lambda: roster.awaited)
        if not is_full():
            roster.awaited.clear()
        if len(updates) < settings.min_updates:
            return None
        caps = self._screen()
        return self._close(caps) if len(updates) >= settings.min_updates else None

    def _accept(self, round_number: int, name: str, update: Update) -> None:
        oldest = self.state.round + 1 - self.settings.staleness_limit
        if round_number < oldest:
            raise Refusal("round", f"{oldest} or later", round_number, is_strike=False)
        checked = check_update(update, round_number, self._uploads)
        if not checked.norm:  # it would pull the medians towards zero
            raise Refusal("values", "a change", "an unchanged model", is_strike=False)
        self._take_scores(round_number - 1, name, update)
        self._updates[name] = checked

    def _screen(self) -> Caps:
        """Refuse updates whose norm is far above the usual, and return the caps for the rest."""
        caps = Caps.among(self._usual_sizes(), self.settings)
        if self.settings.rule == "fltrust":  # a majority of tiny updates must not set the cap
            num = self.aggregation.layout.num_parameters
            trusted_P = self.aggregation.trusted_update(self.state)[:num]
            least = self.settings.max_norm_ratio * math.sqrt(float(trusted_P @ trusted_P))
            caps = replace(caps, norm=max(caps.norm, least))
        for name in sorted(self._updates):
            if refusal := caps.refusal(self._updates[name]):
                del self._updates[name]
                self.roster.refuse(name, refusal)
        return caps

    def _usual_sizes(self) -> list[tuple[float, int, float]]:
        """Record the sizes of this round's updates, and return the newest size of each guest.

        An update that was trained with a lower learning rate is scaled up. Otherwise honest guests
        would look like attackers after a warm-up or a restart of the schedule.
        """
        state = self.state
        state.sizes |= {name: update.sizes for name, update in self._updates.items()}
        lrs = {name: lr for name, u in self._updates.items() if (lr := self._lr(u.round))}
        state.size_lrs |= lrs
        top_lr = max(lrs.values(), default=0.0)
        return [
            (norm * max(1.0, top_lr / state.size_lrs.get(name, math.inf)), num_samples, rest)
            for name, (norm, num_samples, rest) in state.sizes.items()
        ]

    def _close(self, caps: Caps) -> RoundResult:
        updates = dict(sorted(self._updates.items()))
        self._updates.clear()
        self.aggregation.apply(self.state, updates, caps)
        losses = [update.loss for update in updates.values() if update.loss is not None]
        counts = [int(min(update.num_samples, caps.num_samples)) for update in updates.values()]
        steps = self.settings.local_steps
        epochs = self.settings.local_epochs
        return RoundResult(
            guests=updates.keys(),
            num_samples=sum(
                steps * min(n, self.job.batch) if steps else epochs * n for n in counts
            ),
            loss=median(losses) if losses else None,
            clipped=[name for name, update in updates.items() if update.norm > caps.norm],
            capped=[name for name, u in updates.items() if u.num_samples > caps.num_samples],
        )
