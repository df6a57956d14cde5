"""The server's record of its guests: presence, open requests and strikes. It does no I/O."""

from __future__ import annotations

import secrets
from collections import Counter, deque
from collections.abc import Callable, Collection, Generator, Mapping
from dataclasses import dataclass, replace
from typing import Any, NamedTuple, TypeVar

from coterie.federation.messages import (
    FROM_GUEST,
    BudgetUsed,
    FederationMessage,
    Notice,
    Refusal,
    decode,
)
from coterie.runs.log import events

MAX_EVENTS = 20  # per guest and round, so that no guest can fill the disk

T = TypeVar("T")
MAX_STRIKES = 3
FORGIVEN_STRIKES = 0.25  # for each update that counts
QUARANTINE_ROUNDS = 5  # doubles with each further quarantine


@dataclass(frozen=True)
class Reputation:
    """A guest's strikes. Three lead to quarantine, and on probation after that, one does.

    >>> reputation = Reputation().refused().refused().refused()
    >>> reputation.rounds_left
    5
    >>> for _ in range(5):
    ...     reputation = reputation.after_round()
    >>> reputation.refused().rounds_left, reputation.counted().refused().rounds_left
    (10, 0)
    """

    strikes: float = 0.0
    rounds_left: int = 0  # in quarantine
    num_quarantines: int = 0

    def refused(self) -> Reputation:
        """Return the reputation after a message that no honest guest would send."""
        if self.strikes + 1 < MAX_STRIKES:
            return replace(self, strikes=self.strikes + 1)
        num_rounds = QUARANTINE_ROUNDS << self.num_quarantines
        return Reputation(MAX_STRIKES - 1, num_rounds, self.num_quarantines + 1)

    def counted(self) -> Reputation:
        """Return the reputation after an update that passed all checks."""
        return replace(self, strikes=max(0.0, self.strikes - FORGIVEN_STRIKES))

    def after_round(self) -> Reputation:
        """Return the reputation after a round in quarantine."""
        return replace(self, rounds_left=self.rounds_left - 1)


class Wait(NamedTuple):
    """An instruction to the link to deliver messages until a condition holds or the time is up."""

    is_over: Callable[[], bool]
    timeout_s: float
    missing: Callable[[], Collection[str]]  # the guests that are still awaited


Waits = Generator[Wait, None, T]


class Expected(NamedTuple):
    """The expected type of a response, and the callback that accepts it or raises Refusal."""

    kind: type[FederationMessage]
    accept: Callable[[str, Any], None]


class Roster:
    """The guests of a run. Each request accepts one response, and only from its addressee."""

    def __init__(self, log: events.Log, reputations: dict[str, Reputation] | None) -> None:
        """Create an empty roster. Without `reputations`, no guest is ever quarantined."""
        self.present: set[str] = set()
        self.awaited: set[str] = set()  # guests that owe a response to the latest requests
        self.out_of_budget: set[str] = set()
        self.outbox: deque[tuple[str, FederationMessage]] = deque()
        self.pending: dict[str, tuple[FederationMessage, Expected]] = {}
        self.num_refusals = 0
        self.last_refusal = ""
        self._log = log
        self._has_quarantine = reputations is not None
        self._reputations = {} if reputations is None else reputations
        self._num_events: Counter[str] = Counter()
        self._bytes_up = self._bytes_down = 0
        self._withdrawn: dict[str, int] = {}  # tickets of requests that another has replaced

    def free(self) -> set[str]:
        """Return the guests that could start training now."""
        quarantined = {name for name, each in self._reputations.items() if each.rounds_left}
        return self.present - self.pending.keys() - quarantined - self.out_of_budget

    def join(self, name: str) -> None:
        """Mark a guest as present, and repeat any request that it may have missed."""
        if name not in self.present:
            self.present.add(name)
            self._log_about(events.Agent(member=name, state="ready"))
        if name in self.pending:
            self._post(name, self.pending[name][0])

    def leave(self, name: str, state: str, reason: str = "") -> None:
        """Stop waiting for a guest. `state` is "left" or "lost"."""
        if name in self.present:
            self.present.remove(name)
            self._settle(name)
            self._log_about(events.Agent(member=name, state=state, reason=reason))

    def send(self, requests: Mapping[str, FederationMessage], expected: Expected) -> None:
        """Send the requests to the guests that are present, and await those guests."""
        self.awaited = self.present & requests.keys()
        for name in sorted(self.awaited):
            if name in self.pending:
                self._withdrawn[name] = self.pending[name][0].ticket
            # Tickets are random: a counter would reveal the cohort's size, and repeat on restart.
            request = requests[name].model_copy(update={"ticket": 1 + secrets.randbits(52)})
            self.pending[name] = request, expected
            self._post(name, request)

    def ask(
        self, requests: Mapping[str, FederationMessage], expected: Expected, timeout_s: float
    ) -> Waits[None]:
        """Send the requests and wait for all responses. Those after the timeout are refused."""
        self.send(requests, expected)
        yield Wait(lambda: not self.awaited, timeout_s, lambda: self.awaited)

        def refuse_late(name: str, answer: object) -> None:
            raise Refusal("time", f"a response within {timeout_s:g} s", "a later one", False)

        for name in self.awaited:
            self.pending[name] = self.pending[name][0], Expected(expected.kind, refuse_late)

    def read(self, name: str, data: bytes) -> FederationMessage | None:
        """Parse a guest's message. If it is malformed, refuse it and return None."""
        try:
            return decode(FROM_GUEST, data)
        except Refusal as refusal:
            self.refuse_answer(name, refusal)
            return None

    def take(self, name: str, answer: FederationMessage) -> None:
        """Pass a response to the callback of its request."""
        self._bytes_up += len(answer.payload)
        if name not in self.pending or self.pending[name][0].ticket != answer.ticket:
            if answer.ticket != self._withdrawn.get(name):
                found = "a repeated or outdated one"
                self.refuse(name, Refusal("ticket", "that of an open request", found, False))
            return
        expected = self.pending[name][1]
        self._settle(name)
        try:
            if isinstance(answer, BudgetUsed):
                self.out_of_budget.add(name)
                self._log_about(
                    events.Agent(member=name, state="resting", reason="its budget is spent")
                )
            elif isinstance(answer, expected.kind):
                expected.accept(name, answer)
            else:
                raise Refusal("kind", expected.kind.__name__, type(answer).__name__)
        except Refusal as refusal:
            self.refuse(name, refusal)

    def refuse_answer(self, name: str, refusal: Refusal) -> None:
        """Refuse an unreadable message, and close the guest's open request."""
        self._settle(name)
        self.refuse(name, refusal)

    def refuse(self, name: str, refusal: Refusal) -> None:
        """Log a refusal, notify the guest, and count a strike if the refusal is one."""
        self.num_refusals, self.last_refusal = self.num_refusals + 1, f"{name}: {refusal}"
        offence = events.Offence(
            member=name,
            reason=str(refusal),
            field=refusal.field,
            expected=refusal.expected,
            found=refusal.found,
        )
        if self._log_about(offence):
            self.outbox.append((name, Notice(text=f"refused: {refusal}")))
        reputation = self._reputations.get(name, Reputation())
        if refusal.is_strike and self._has_quarantine and not reputation.rounds_left:
            self._reputations[name] = reputation = reputation.refused()
            if num := reputation.rounds_left:
                self._announce(name, "quarantined", f"sits out {num} rounds, after {refusal}")

    def begin_round(self) -> set[str]:
        """Start a round, and return the quarantined guests for `end_round`."""
        self._num_events.clear()
        return {name for name, each in self._reputations.items() if each.rounds_left}

    def end_round(self, quarantined: Collection[str], counted: Collection[str]) -> None:
        """Shorten the quarantines, and reduce the strikes of guests whose updates counted."""
        for name, reputation in self._reputations.items():
            if name in quarantined:
                self._reputations[name] = reputation.after_round()
                if reputation.rounds_left == 1:
                    self._announce(name, "ready", "is back from quarantine, on probation")
            elif name in counted:
                self._reputations[name] = reputation.counted()

    def take_traffic(self) -> tuple[int, int]:
        """Return the payload bytes that were received and sent since the last call."""
        traffic = (self._bytes_up, self._bytes_down)
        self._bytes_up = 0
        self._bytes_down = 0
        return traffic

    def _post(self, name: str, request: FederationMessage) -> None:
        self._bytes_down += len(request.payload)
        self.outbox.append((name, request))

    def _announce(self, name: str, state: str, reason: str) -> None:
        self._log(events.Quarantine(member=name, over=state == "ready", text=f"{name} {reason}"))
        if name in self.present:
            self._log(events.Agent(member=name, state=state))
            self.outbox.append((name, Notice(text=f"{name} {reason}")))

    def _settle(self, name: str) -> None:
        self.pending.pop(name, None)
        self.awaited.discard(name)

    def _log_about(self, event: events.Agent | events.Offence) -> bool:
        name = event.member
        self._num_events[name] += 1
        if is_logged := self._num_events[name] <= MAX_EVENTS:
            self._log(event)
        return is_logged
