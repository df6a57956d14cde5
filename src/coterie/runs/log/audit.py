"""Checks in a run's event log that each sample was trained on exactly once per epoch."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import pairwise

from coterie.errors import CoterieError
from coterie.leases import Span, count_positions, merge_spans
from coterie.migrations.events import mark_unrecorded_epochs
from coterie.runs.log.committed import CommittedRounds
from coterie.runs.log.event_text import Event, mapping_of, number_of

MAX_LISTED_SPANS = 5  # in a summary
UNAUDITED_KINDS = frozenset({"block", "pace", "said", "work"})  # the frequent ones


@dataclass(frozen=True)
class EpochAudit:
    """The samples of a complete epoch that were not trained on exactly once.

    >>> EpochAudit(0, 10, lost=((9, 10),), repeated=((2, 5),)).summary
    'Epoch 1: of its 10 samples 1 was never learned (position 9) and 3 more than once (2 to 4).'
    """

    data_epoch: int
    num_train: int
    lost: tuple[Span, ...] = ()  # never trained on
    repeated: tuple[Span, ...] = ()  # trained on more than once
    unrecorded: tuple[Span, ...] = ()  # may have been trained on by a run that logged no samples

    @property
    def summary(self) -> str:
        """The result as a sentence. Epochs count from 1, and shuffled positions from 0."""
        prefix = f"Epoch {self.data_epoch + 1}: "
        if not (self.lost or self.repeated or self.unrecorded):
            return prefix + f"each of its {self.num_train:,} samples was learned exactly once."
        parts: list[str] = []
        for spans, what in ((self.lost, "never learned"), (self.repeated, "more than once")):
            if spans:
                num = count_positions(spans)
                verb = "" if parts else "was " if num == 1 else "were "
                outcome = what if parts or spans is self.lost else f"learned {what}"
                parts.append(f"{num:,} {verb}{outcome} ({_format_spans(spans, not parts)})")
        if num := count_positions(self.unrecorded):
            listed = _format_spans(self.unrecorded, not parts)
            parts.append(f"{num:,} {'has' if num == 1 else 'have'} no record ({listed})")
        return prefix + f"of its {self.num_train:,} samples {' and '.join(parts)}."


def _format_spans(spans: Sequence[Span], with_noun: bool) -> str:
    ranges = [f"{a}" if b == a + 1 else f"{a} to {b - 1}" for a, b in spans[:MAX_LISTED_SPANS]]
    more = [] if len(spans) <= MAX_LISTED_SPANS else [f"{len(spans) - MAX_LISTED_SPANS} more spans"]
    noun = "" if not with_noun else "position " if count_positions(spans) == 1 else "positions "
    return noun + ", ".join(ranges + more)


@dataclass(frozen=True)
class LearnerAudit:
    """A comparison of a separate task's sample count with its number of epochs.

    >>> LearnerAudit("greek", num_epochs=3, num_train=40, num_lost=2).summary
    'greek: of the 40 samples in each of 3 epochs 2 were never learned.'
    """

    learner: str
    num_epochs: int  # complete epochs
    num_train: int
    num_lost: int = 0
    num_repeated: int = 0

    @property
    def summary(self) -> str:
        """The result as a sentence."""
        epochs = "1 epoch" if self.num_epochs == 1 else f"each of {self.num_epochs:,} epochs"
        num_different = self.num_lost or self.num_repeated
        if not num_different:
            outcome = f"each of its {self.num_train:,} samples was learned once in {epochs}."
            return f"{self.learner}: {outcome}"
        verb = "was" if num_different == 1 else "were"
        outcome = "never learned" if self.num_lost else "learned more than once"
        return (
            f"{self.learner}: of the {self.num_train:,} samples in {epochs} {num_different:,} "
            f"{verb} {outcome}."
        )


@dataclass(frozen=True)
class Audit:
    """The result of auditing all complete epochs of a run.

    >>> Audit((EpochAudit(0, 10, lost=((8, 10),)),)).num_lost
    2
    """

    epoch_audits: tuple[EpochAudit, ...]
    learner_audits: tuple[LearnerAudit, ...] = ()  # one for each separate task

    @property
    def epochs(self) -> tuple[int, ...]:
        """The indices of the complete epochs."""
        return tuple(epoch_audit.data_epoch for epoch_audit in self.epoch_audits)

    @property
    def num_lost(self) -> int:
        """The number of samples that were never trained on, summed over all epochs."""
        lost = sum(count_positions(epoch_audit.lost) for epoch_audit in self.epoch_audits)
        return lost + sum(learner_audit.num_lost for learner_audit in self.learner_audits)

    @property
    def num_repeated(self) -> int:
        """The number of samples that were trained on more than once, over all epochs."""
        repeated = sum(count_positions(epoch_audit.repeated) for epoch_audit in self.epoch_audits)
        return repeated + sum(learner_audit.num_repeated for learner_audit in self.learner_audits)

    @property
    def num_unrecorded(self) -> int:
        """The number of samples of which the log has no record."""
        return sum(count_positions(epoch_audit.unrecorded) for epoch_audit in self.epoch_audits)

    @property
    def is_exact(self) -> bool:
        """Whether every sample of every complete epoch was trained on exactly once."""
        return not (self.num_lost or self.num_repeated or self.num_unrecorded)


def audit(events: Iterable[Event]) -> Audit:
    """Compare the committed leases of each complete epoch with the epoch's samples.

    Raises:
        CoterieError: If no event gives `num_train` before the first complete epoch, or if the
            leases are malformed.

    >>> run = {"kind": "run", "num_train": 10}
    >>> learned = {"kind": "committed", "data_epoch": 0, "leases": {"a": [[0, 6]], "b": [[5, 9]]}}
    >>> found = audit([run, learned, {"kind": "epoch", "data_epoch": 0}])
    >>> found.num_lost, found.num_repeated
    (1, 1)
    """
    try:
        return _audit(events)
    except (KeyError, TypeError, ValueError, AttributeError) as error:
        raise CoterieError(
            f"The log has a malformed `committed` event ({error!r}). Audit the log as Coterie "
            "wrote it, without edits."
        ) from error


@dataclass(frozen=True)
class _FinishedEpoch:
    round: int  # the last round of the epoch
    num_train: int
    has_gap: bool  # a run that logged no samples may have trained on some

    def audit(self, data_epoch: int, spans: Sequence[Span]) -> EpochAudit:
        missing, repeated = _missing_and_repeated(spans, self.num_train)
        if self.has_gap:
            return EpochAudit(data_epoch, self.num_train, (), repeated, unrecorded=missing)
        return EpochAudit(data_epoch, self.num_train, missing, repeated)


@dataclass
class _TrainingRecord:
    """The samples that a log records as trained on, without rounds that a resume undid."""

    num_train: int = 0
    committed: list[tuple[int, CommittedRounds]] = field(default_factory=list)  # with their epochs
    last_round: int = 0  # the highest committed round
    finished: dict[int, _FinishedEpoch] = field(default_factory=dict)
    learners: Event = field(default_factory=dict)  # the last reported row of each separate task
    first_run: Event | None = None

    def add(self, event: Event) -> None:
        kind = event["kind"]
        if kind == "run" and self.first_run is None:
            self.first_run = event
        if kind in ("run", "task"):
            self.num_train = event.get("num_train") or self.num_train
        if (resumed_round := number_of(event, "resumed_round")) is not None:
            self._undo_after(resumed_round)
        elif kind == "committed":
            self.committed.append((event["data_epoch"], CommittedRounds.of(event)))
            self.last_round = max(self.last_round, event.get("last_round", 0))
        elif kind == "epoch":
            has_gap = event.get("is_unrecorded", False)
            epoch = _FinishedEpoch(self.last_round, self.num_train, has_gap)
            self.finished[event["data_epoch"]] = epoch
        elif kind in ("progress", "summary"):
            self.learners = mapping_of(event, "pupils") or self.learners

    def inherited(self, data_epoch: int, num_train: int) -> tuple[Span, ...]:
        """Return the samples of an epoch that precede the checkpoint this run started from."""
        remaining = mapping_of(self.first_run or {}, "remaining").get(str(data_epoch))
        return () if remaining is None else _missing_and_repeated(remaining, num_train)[0]

    def _undo_after(self, round: float) -> None:
        self.committed = [(n, kept) for n, each in self.committed if (kept := each.up_to(round))]
        self.last_round = max((each.last_round for _, each in self.committed), default=0)
        self.finished = {n: epoch for n, epoch in self.finished.items() if epoch.round <= round}


def _audit(events: Iterable[Event]) -> Audit:
    record = _TrainingRecord()
    for event in mark_unrecorded_epochs(events):
        record.add(event)
    if not all(epoch.num_train for epoch in record.finished.values()):
        raise CoterieError(
            "The log does not give the number of training samples (num_train) before its first "
            "complete epoch. Audit the whole log of a run that trains on a data set."
        )
    spans_by_epoch: dict[int, list[Span]] = {}
    for data_epoch, rounds in record.committed:
        spans_by_epoch.setdefault(data_epoch, []).extend(rounds.spans)
    for data_epoch, epoch in record.finished.items():
        inherited = record.inherited(data_epoch, epoch.num_train)
        spans_by_epoch.setdefault(data_epoch, []).extend(inherited)
    epoch_audits = [
        epoch.audit(data_epoch, spans_by_epoch[data_epoch])
        for data_epoch, epoch in record.finished.items()
    ]
    learner_audits = [_audit_learner(name, row) for name, row in record.learners.items()]
    return Audit(tuple(epoch_audits), tuple(filter(None, learner_audits)))


def _audit_learner(name: str, row: Event) -> LearnerAudit | None:
    """Audit a separate task. Return None before its first epoch, or if the row lacks a count."""
    num_train = row.get("num_train")
    num_epochs = row.get("epochs")
    if not num_train or not num_epochs or num_epochs < 1:
        return None
    surplus = row["samples"] - round(num_epochs * num_train)
    return LearnerAudit(name, int(num_epochs), num_train, max(0, -surplus), max(0, surplus))


def _missing_and_repeated(
    spans: Sequence[Span], num_train: int
) -> tuple[tuple[Span, ...], tuple[Span, ...]]:
    """Return the positions that are in no span, and those that are in several."""
    changes = Counter({0: 0, num_train: 0})
    for start, stop in spans:
        changes[start] += 1
        changes[stop] -= 1
    depth = 0
    missing: list[Span] = []
    repeated: list[Span] = []
    for start, stop in pairwise(sorted(changes)):
        depth += changes[start]
        span = (start, min(stop, num_train))
        if depth != 1 and span[0] < span[1]:
            (missing if depth == 0 else repeated).append(span)
    return merge_spans(missing), merge_spans(repeated)
