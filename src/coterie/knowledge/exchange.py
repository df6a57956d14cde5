"""Exchanges knowledge updates between a student and its teachers.

An incoming update must pass validation, the trust threshold of its teacher and the acceptance test.
Each outcome is reported as an event.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Any, ClassVar, Protocol

from torch import Tensor

from coterie.errors import CoterieError, KnowledgeUpdateError, quoted
from coterie.knowledge.acceptance import AcceptanceResult, AcceptanceTest
from coterie.knowledge.knowledge_update import KnowledgeUpdate, Packing, UpdateValidation
from coterie.knowledge.student import Student
from coterie.knowledge.transfer_method import Change, TransferMethod
from coterie.knowledge.update_store import UpdateStore

STORE_ERRORS = (CoterieError, OSError, TimeoutError)  # the errors that an update store may raise

UpdatesByTeacher = Mapping[str, KnowledgeUpdate]
TestUpdates = Callable[[UpdatesByTeacher], AcceptanceResult]  # applies them if they are accepted


@dataclass(frozen=True)
class _Event:
    def fields(self) -> dict[str, Any]:
        """Return the event's fields for the log, without its kind."""
        return asdict(self)


@dataclass(frozen=True)
class UpdateAccepted(_Event):
    """A student applied an update. The gain belongs to all updates that were applied together.

    >>> print(UpdateAccepted("bob", 40, "ann", "labels", 370, 0.02, 0.01, 0.5).line())
    bob accepted an update in labels from ann at step 40: held-out utility +0.02 ± 0.01, 370 bytes
    """

    kind: ClassVar[str] = "lesson_taken"
    pupil: str
    num_steps: int  # of the student
    teacher: str
    currency: str
    num_bytes: int
    gain: float  # in held-out utility, by all updates of this transfer method together
    gain_error: float  # its standard error
    weight: float  # of this update among them, 0 to 1

    def line(self) -> str:
        """Describe the event in one line."""
        return (
            f"{self.pupil} accepted an update in {self.currency} from {self.teacher} at step "
            f"{self.num_steps}: held-out utility {self.gain:+.3g} ± {self.gain_error:.2g}, "
            f"{self.num_bytes:,} bytes"
        )


@dataclass(frozen=True)
class UpdateRejected(_Event):
    """A student rejected an update.

    >>> print(UpdateRejected("bob", 40, "eve", "labels", 9, "it would do harm").line())
    bob rejected an update in labels from eve at step 40: it would do harm
    """

    kind: ClassVar[str] = "lesson_refused"
    pupil: str
    num_steps: int
    teacher: str
    currency: str
    num_bytes: int
    reason: str

    def line(self) -> str:
        """Describe the event in one line."""
        return (
            f"{self.pupil} rejected an update in {self.currency} from {self.teacher} at step "
            f"{self.num_steps}: {self.reason}"
        )


@dataclass(frozen=True)
class UpdateStoreFailed(_Event):
    """The update store could not be written or read, so the student continues alone.

    >>> print(UpdateStoreFailed("bob", 40, "connection refused").line())
    bob could not reach the update store at step 40 and trains on alone: connection refused
    """

    kind: ClassVar[str] = "board_failed"
    pupil: str
    num_steps: int
    reason: str

    def line(self) -> str:
        """Describe the event in one line."""
        return (
            f"{self.pupil} could not reach the update store at step {self.num_steps} and trains "
            f"on alone: {self.reason}"
        )


KnowledgeEvent = UpdateAccepted | UpdateRejected | UpdateStoreFailed


@dataclass(frozen=True)
class TeacherRecord:
    """Exponentially decaying counts of a teacher's accepted and rejected updates.

    >>> TeacherRecord(accepted=2.0, rejected=1.0)
    TeacherRecord(accepted=2.0, rejected=1.0)
    """

    accepted: float = 0.0
    rejected: float = 0.0


ACCEPTED = TeacherRecord(accepted=1.0)
REJECTED = TeacherRecord(rejected=1.0)
IGNORED = TeacherRecord()


@dataclass(frozen=True)
class TeacherTrust:
    """A student's trust in each teacher, from 0 to 1.

    Trust is (1 + accepted) / (1 + accepted + rejected), so it starts at 1 and is 1/2 after one
    rejection.

    Args:
        records: The counts of accepted and rejected updates by teacher.
        least: The trust below which a teacher's updates are ignored.
        fading: The factor by which each further update, even an ignored one, decays the counts. An
            ignored teacher is therefore tried again after a while.

    >>> trust = TeacherTrust()
    >>> for _ in range(4):
    ...     trust = trust.after("eve", TeacherRecord(rejected=1.0))
    >>> trust.hears("ann"), trust.hears("eve"), round(trust.of("eve"), 2)
    (True, False, 0.23)
    """

    records: Mapping[str, TeacherRecord] = field(default_factory=dict)
    least: float = 0.3
    fading: float = 0.9

    def of(self, teacher: str) -> float:
        """Return the trust in a teacher."""
        record = self.records.get(teacher, TeacherRecord())
        return (1 + record.accepted) / (1 + record.accepted + record.rejected)

    def hears(self, teacher: str) -> bool:
        """Return whether a teacher is trusted enough for its updates to be tested."""
        return self.of(teacher) >= self.least

    def after(self, teacher: str, record: TeacherRecord) -> TeacherTrust:
        """Return the trust after one more update. An ignored update has an empty record."""
        previous = self.records.get(teacher, TeacherRecord())
        updated = TeacherRecord(
            self.fading * previous.accepted + record.accepted,
            self.fading * previous.rejected + record.rejected,
        )
        return replace(self, records={**self.records, teacher: updated})


class AcceptancePolicy(Protocol):
    """Decides whether a change is kept: an `AcceptanceTest` or `AcceptAll`."""

    def keep(self, student: Student, change: Change) -> AcceptanceResult:
        """Apply a change to `student`, and undo it if it is rejected."""


@dataclass(frozen=True)
class ExchangeSettings:
    """A student's rules for sending and accepting knowledge updates.

    Args:
        gate: The acceptance test.
        door: The limits on incoming updates.
        packings: The codecs that incoming updates may use.
        packing: The codec for outgoing updates.
        max_lag_steps: How many steps an update may lag behind its teacher's newest one.
        max_evidence: The cap on the samples that one update counts for, as a multiple of the
            student's own.
        sifts: The maximum number of updates that are tested individually when together they do
            harm.
        max_teachers: The maximum number of teachers that are tracked.

    >>> ExchangeSettings(max_lag_steps=100).sifts
    8
    """

    gate: AcceptancePolicy = field(default_factory=AcceptanceTest)
    door: UpdateValidation = field(default_factory=UpdateValidation)
    packings: tuple[Packing, ...] = ()
    packing: Packing | None = None
    max_lag_steps: int = 0
    max_evidence: float = 10.0
    sifts: int = 8
    max_teachers: int = 10_000


@dataclass(frozen=True)
class _ActiveUpdate:
    """An accepted update that still adds to the student's loss."""

    knowledge_update: KnowledgeUpdate
    expiry_steps: int  # the student's step at which it ends


class KnowledgeExchange:
    """Publishes one student's knowledge, and applies the updates of others that improve it.

    A bad update never stops training, and results only in an event.

    Args:
        student: The student.
        currencies: Its transfer methods.
        rules: The rules for sending and accepting updates.
        trust: The initial trust in teachers.
        kin: The teachers whose updates are considered. By default, all are.

    >>> import torch
    >>> from coterie.knowledge import LinearMethod, ParameterFusion, ToyStudent, ToyTask
    >>> data = (torch.eye(4), torch.arange(4) % 2)
    >>> task = ToyTask("parity", lambda: torch.nn.Linear(4, 3), data, data, ("even", "odd"),
    ...                LinearMethod(3, 2, batch=4))
    >>> ann, bob = (KnowledgeExchange(ToyStudent(name, task), [ParameterFusion()])
    ...             for name in ("ann", "bob"))
    >>> losses = [ann.student.step() for _ in range(30)]
    >>> updates, _ = ann.teach()
    >>> bob.learn(updates)[0].kind
    'lesson_taken'
    """

    def __init__(
        self,
        student: Student,
        currencies: Sequence[TransferMethod],
        rules: ExchangeSettings | None = None,
        trust: TeacherTrust | None = None,
        kin: frozenset[str] | None = None,
    ) -> None:
        self.student = student
        self.kin = kin
        self.currencies = {method.name: method for method in currencies}
        self.rules = rules or ExchangeSettings()
        self.trust = trust or TeacherTrust()
        self.taught_bytes = 0
        self.received_bytes = 0
        self.cursor = 0
        self._newest_steps: dict[str, dict[str, int]] = {}  # by teacher and transfer method
        self._active: dict[str, dict[str, _ActiveUpdate]] = {}  # by transfer method and teacher
        self._residuals: dict[str, Tensor] = {}  # compression residuals by transfer method

    def teach(self) -> tuple[list[bytes], list[KnowledgeEvent]]:
        """Create the student's own updates.

        Returns:
            One serialised update per transfer method, and an event for each method that failed.
        """
        updates: list[bytes] = []
        events: list[KnowledgeEvent] = []
        for name, method in self.currencies.items():
            try:
                updates.append(self._serialize(method.teach(self.student)))
            except Exception as error:  # the model or its samples do not suit the method
                reason = f"no update could be created: {quoted(error)}"
                events.append(self._rejection(self.student.name, name, 0, reason))
        self.taught_bytes += sum(map(len, updates))
        return updates, events

    def learn(self, updates: Iterable[bytes]) -> list[KnowledgeEvent]:
        """Test incoming updates, and apply those that help.

        Args:
            updates: Serialised updates. The student's own and those of unrelated teachers are
                skipped.

        Returns:
            One event for each update that was not skipped.
        """
        events: list[KnowledgeEvent] = []
        received: dict[str, dict[str, KnowledgeUpdate]] = {name: {} for name in self.currencies}
        for data in updates:
            self.received_bytes += len(data)
            try:
                update = KnowledgeUpdate.from_bytes(data, self.rules.door, self.rules.packings)
            except KnowledgeUpdateError as error:
                events.append(self._rejection("unknown", "unknown", len(data), str(error)))
                continue
            if update.teacher != self.student.name and self._is_related(update.teacher):
                events += self._collect(update, received)
        for name, new in received.items():
            events += self._integrate(self.currencies[name], new)
        return events

    def meet(self, board: UpdateStore) -> list[KnowledgeEvent]:
        """Publish the student's updates to a store, and apply the new ones from it.

        Args:
            board: The update store. If it fails, the student continues alone.

        Returns:
            The events of teaching and of applying updates, and any failure of the store.
        """
        updates, events = self.teach()
        try:
            for data in updates:
                board.publish(data)
            received = board.since(self.cursor)
        except STORE_ERRORS as error:
            failure = UpdateStoreFailed(self.student.name, self.student.num_steps, str(error))
            return [*events, failure, *self.learn(())]  # active updates must still expire
        self.cursor = received.cursor
        return [*events, *self.learn(received.lessons)]

    def _serialize(self, update: KnowledgeUpdate) -> bytes:
        if self.rules.packing is None:
            return update.to_bytes()
        residual_N = self._residuals.get(update.currency)
        data, self._residuals[update.currency] = update.packed(self.rules.packing, residual_N)
        return data

    def _is_related(self, teacher: str) -> bool:
        return self.kin is None or teacher in self.kin

    def _collect(
        self, update: KnowledgeUpdate, received: Mapping[str, dict[str, KnowledgeUpdate]]
    ) -> list[KnowledgeEvent]:
        """Queue an update for testing, keeping only the newest one from each teacher."""
        teacher = update.teacher
        method = update.currency
        if refusal := self._refusal(update):
            if teacher in self.trust.records:
                self.trust = self.trust.after(teacher, IGNORED)
            return [self._rejection(teacher, method, update.num_bytes, refusal)]
        newest_steps = self._newest_steps.setdefault(teacher, {})
        newest_steps[method] = max(newest_steps.get(method, 0), update.num_steps)
        other = received[method].get(teacher)
        if other is None:
            received[method][teacher] = update
            return []
        older, received[method][teacher] = sorted((other, update), key=lambda each: each.num_steps)
        return [self._rejection(teacher, method, older.num_bytes, "its teacher sent a newer one")]

    def _refusal(self, update: KnowledgeUpdate) -> str:
        """Return why an update is rejected without a test, or "" if it should be tested.

        `monitor.knowledge_report` groups these reasons by their first words.
        """
        teacher = update.teacher
        method = update.currency
        newest_steps = self._newest_steps.get(teacher, {}).get(method, 0)
        if method not in self.currencies:
            return f"it uses none of this student's transfer methods, {', '.join(self.currencies)}"
        if teacher not in self._newest_steps and len(self._newest_steps) >= self.rules.max_teachers:
            return f"the limit of {self.rules.max_teachers:,} teachers is reached"
        if not self.trust.hears(teacher):
            return f"its teacher is trusted {self.trust.of(teacher):.2f} of 1 at present"
        if update.num_steps < newest_steps - self.rules.max_lag_steps:
            return (
                f"it is from step {update.num_steps}, but one from step {newest_steps} has already "
                "arrived"
            )
        try:
            self.currencies[method].check(update, self.student)
        except Exception as error:  # it may suit others, so its teacher keeps its trust
            return quoted(error)
        return ""

    def _integrate(self, method: TransferMethod, new: UpdatesByTeacher) -> list[KnowledgeEvent]:
        active = self._expire(method, new)
        if not new:
            return []
        suspects = sorted(new, key=self.trust.of)[: self.rules.sifts]
        test = functools.partial(self._test, method)
        selection = select_updates(self.student, new, active, test, suspects)
        events = self._record_accepted(method, selection)
        for teacher, update in new.items():
            if teacher in selection.accepted:
                self.trust = self.trust.after(teacher, ACCEPTED)
                continue
            record = REJECTED if selection.is_harmful(teacher) else IGNORED
            self.trust = self.trust.after(teacher, record)
            refusal = selection.refusal(teacher)
            events.append(self._rejection(teacher, method.name, update.num_bytes, refusal))
        return events

    def _expire(self, method: TransferMethod, new: UpdatesByTeacher) -> UpdatesByTeacher:
        """Drop the active updates that have expired or that `new` replaces, and return the rest."""
        previous = self._active.get(method.name, {})
        num_steps = self.student.num_steps
        remaining = {
            teacher: active
            for teacher, active in previous.items()
            if active.expiry_steps > num_steps and self._is_related(teacher) and teacher not in new
        }
        self._active[method.name] = remaining
        updates = {teacher: active.knowledge_update for teacher, active in remaining.items()}
        return updates if len(remaining) == len(previous) else self._reapply(method, updates)

    def _reapply(self, method: TransferMethod, updates: UpdatesByTeacher) -> UpdatesByTeacher:
        """Apply previously accepted updates again, or drop them all if they no longer fit."""
        try:
            if updates:
                self._build_change(method, updates).apply(self.student)
                return updates
        except Exception:  # the student has changed since
            self._active[method.name] = {}
        self.student.attend(method.name, None)
        return {}

    def _test(self, method: TransferMethod, updates: UpdatesByTeacher) -> AcceptanceResult:
        try:
            return self.rules.gate.keep(self.student, self._build_change(method, updates))
        except Exception as error:
            return AcceptanceResult(0.0, 0.0, quoted(error))

    def _build_change(self, method: TransferMethod, updates: UpdatesByTeacher) -> Change:
        ordered = [updates[name] for name in sorted(updates)]  # order changes sums in the last bit
        return method.integrate(ordered, [self._weight(each) for each in ordered], self.student)

    def _weight(self, update: KnowledgeUpdate) -> float:
        """Return trust times evidence. Evidence is capped, because a teacher can claim anything."""
        max_samples = self.rules.max_evidence * self.student.num_samples
        num_samples = min(update.evidence.num_samples, max_samples) if max_samples else 1.0
        return self.trust.of(update.teacher) * num_samples

    def _record_accepted(
        self, method: TransferMethod, selection: Selection
    ) -> list[KnowledgeEvent]:
        num_steps = self.student.num_steps
        result = selection.result
        weights = {name: self._weight(update) for name, update in selection.accepted.items()}
        total = sum(weights.values()) or 1.0
        events: list[KnowledgeEvent] = []
        for teacher, update in selection.accepted.items():
            if method.lasts_steps:
                active = _ActiveUpdate(update, num_steps + method.lasts_steps)
                self._active[method.name][teacher] = active
            source = (self.student.name, num_steps, teacher, method.name, update.num_bytes)
            share = weights[teacher] / total
            events.append(UpdateAccepted(*source, result.gain, result.error, share))
        return events

    def _rejection(self, teacher: str, method: str, num_bytes: int, reason: str) -> UpdateRejected:
        student = self.student
        return UpdateRejected(student.name, student.num_steps, teacher, method, num_bytes, reason)


@dataclass(frozen=True)
class Selection:
    """The updates that were applied, and the test results that selected them."""

    accepted: UpdatesByTeacher
    result: AcceptanceResult  # of the last test
    alone: Mapping[str, AcceptanceResult] = field(default_factory=dict)  # tested one at a time

    def is_harmful(self, teacher: str) -> bool:
        """Return whether a teacher's update did harm when it was tested alone."""
        return teacher in self.alone and self.alone[teacher].is_harmful

    def refusal(self, teacher: str) -> str:
        """Return why a teacher's update was rejected."""
        return (
            self.alone.get(teacher, self.result).refusal
            or "it would do harm together with the other updates"
        )


def select_updates(
    student: Student,
    new: UpdatesByTeacher,
    active: UpdatesByTeacher,
    test: TestUpdates,
    suspects: Sequence[str],
) -> Selection:
    """Apply the new updates together with the active ones, or a subset that does no harm.

    All updates are tested together first, because a single honest update may be rejected by chance,
    and students that accept different updates drift apart. If that test fails, the `suspects` are
    tested alone and the worst are dropped one by one. The best of several trials can look good by
    chance, so these subsets must gain more than their standard error.
    """
    result = test({**active, **new})
    if result.is_accepted:
        return Selection(new, result)
    if len(new) < 2:
        return Selection({}, result, dict.fromkeys(new, result))
    start_state = student.snapshot()
    alone: dict[str, AcceptanceResult] = {}
    for teacher in suspects:
        alone[teacher] = test({teacher: new[teacher]})
        student.restore(start_state)
    for candidates, others in _smaller_selections(new, active, alone):
        result = test({**others, **candidates})
        if result.is_significant:
            return Selection(candidates, result, alone)
        student.restore(start_state)
    return Selection({}, result, alone)


def _smaller_selections(
    new: UpdatesByTeacher, active: UpdatesByTeacher, alone: Mapping[str, AcceptanceResult]
) -> list[tuple[UpdatesByTeacher, UpdatesByTeacher]]:
    """List subsets that drop the worst updates one by one, ending with the best update alone."""
    worst_first = sorted(alone, key=lambda teacher: alone[teacher].gain)
    selections = []
    for num_excluded in range(1, len(worst_first) + 1):
        excluded = worst_first[:num_excluded]
        remaining = {teacher: new[teacher] for teacher in new if teacher not in excluded}
        if remaining:
            selections.append((remaining, active))
    best = worst_first[-1:]
    return [*selections, *(({teacher: new[teacher]}, {}) for teacher in best)]
