"""Audits a run by its event log: whether each sample of an epoch was learned exactly once."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import pairwise

from coterie.errors import CoterieError
from coterie.leases import Span, count_positions, merge_spans
from coterie.runs.event_text import Event, mapping_of, number_of

MAX_LISTED_SPANS = 5  # in a summary
ONE_DEVICE = "plain torch loop"  # the strategy of runs that once did not log what they learned


@dataclass(frozen=True)
class EpochAudit:
    """Which samples of a finished epoch were not learned exactly once.

    >>> EpochAudit(0, 10, lost=((9, 10),), repeated=((2, 5),)).summary
    'Epoch 1: of its 10 samples 1 was never learned (position 9) and 3 more than once (2 to 4).'
    """

    data_epoch: int
    num_train: int
    lost: tuple[Span, ...] = ()  # learned by nobody
    repeated: tuple[Span, ...] = ()  # learned more than once
    unrecorded: tuple[Span, ...] = ()  # left to a run that did not log what it learned

    @property
    def summary(self) -> str:
        """As text; epochs are counted from 1, positions in the shuffled order from 0."""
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
    """Whether the learner of a separate task learned as many samples as its epochs have.

    >>> LearnerAudit("greek", num_epochs=3, num_train=40, num_lost=2).summary
    'greek: of the 40 samples in each of 3 epochs 2 were never learned.'
    """

    learner: str
    num_epochs: int  # finished ones
    num_train: int
    num_lost: int = 0
    num_repeated: int = 0

    @property
    def summary(self) -> str:
        """As text."""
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
    """Whether each sample of the finished epochs was learned exactly once.

    >>> Audit((EpochAudit(0, 10, lost=((8, 10),)),)).num_lost
    2
    """

    epoch_audits: tuple[EpochAudit, ...]
    learner_audits: tuple[LearnerAudit, ...] = ()  # of separate tasks

    @property
    def epochs(self) -> tuple[int, ...]:
        """The finished epochs."""
        return tuple(epoch_audit.data_epoch for epoch_audit in self.epoch_audits)

    @property
    def num_lost(self) -> int:
        """Samples that were never learned, over all epochs."""
        lost = sum(count_positions(epoch_audit.lost) for epoch_audit in self.epoch_audits)
        return lost + sum(learner_audit.num_lost for learner_audit in self.learner_audits)

    @property
    def num_repeated(self) -> int:
        """Samples that were learned more than once, over all epochs."""
        repeated = sum(count_positions(epoch_audit.repeated) for epoch_audit in self.epoch_audits)
        return repeated + sum(learner_audit.num_repeated for learner_audit in self.learner_audits)

    @property
    def num_unrecorded(self) -> int:
        """Samples of which older logs do not say whether they were learned."""
        return sum(count_positions(epoch_audit.unrecorded) for epoch_audit in self.epoch_audits)

    @property
    def is_exact(self) -> bool:
        """Whether every sample of every finished epoch was learned exactly once."""
        return not (self.num_lost or self.num_repeated or self.num_unrecorded)


def audit(events: Iterable[Event]) -> Audit:
    """Compare the committed leases of each finished epoch with its samples.

    Raises CoterieError when no event gives `num_train` before a finished epoch, or when leases are
    not spans of positions.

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
            f"expected committed rounds with a data_epoch and leases as spans, found others "
            f"({error!r}); audit the log as Coterie wrote it"
        ) from error


@dataclass(frozen=True)
class _FinishedEpoch:
    round: int  # the last one before its end
    num_train: int
    has_gap: bool  # some of its samples may have been learned by a run that did not log them

    def audit(self, data_epoch: int, spans: Sequence[Span]) -> EpochAudit:
        missing, repeated = _missing_and_repeated(spans, self.num_train)
        if self.has_gap:
            return EpochAudit(data_epoch, self.num_train, (), repeated, unrecorded=missing)
        return EpochAudit(data_epoch, self.num_train, missing, repeated)


@dataclass
class _TrainingRecord:
    """What a log says of the samples that were learned, without what resumed runs undid."""

    num_train: int = 0
    committed: list[tuple[int, int, list[Span]]] = field(default_factory=list)  # round, data epoch
    last_round: int = 0  # the highest of these
    finished: dict[int, _FinishedEpoch] = field(default_factory=dict)
    learners: Event = field(default_factory=dict)  # of separate tasks, by their last report
    is_logged: bool = True  # whether the present run logs samples
    has_gap: bool = False  # whether some were not logged since the last finished epoch

    def add(self, event: Event) -> None:
        """Take the next event into account."""
        kind = event["kind"]
        if kind in ("run", "task"):
            self.num_train = event.get("num_train") or self.num_train
        if kind == "run":
            self.is_logged = event.get("strategy") != ONE_DEVICE or "resumed_round" in event
        if (resumed_round := number_of(event, "resumed_round")) is not None:
            self._undo_after(resumed_round)
        elif kind == "committed":
            spans = [(start, stop) for lease in event["leases"].values() for start, stop in lease]
            self.committed.append((event.get("last_round", 0), event["data_epoch"], spans))
            self.last_round = max(self.last_round, event.get("last_round", 0))
            self.is_logged = True
        elif kind == "epoch":
            has_gap = self.has_gap or not self.is_logged
            epoch = _FinishedEpoch(self.last_round, self.num_train, has_gap)
            self.finished[event["data_epoch"]] = epoch
            self.has_gap = not self.is_logged
        elif kind == "checkpoint":
            self.has_gap |= not self.is_logged
        elif kind in ("progress", "summary"):
            self.learners = mapping_of(event, "pupils") or self.learners

    def _undo_after(self, round: float) -> None:
        self.committed = [entry for entry in self.committed if entry[0] <= round]
        self.last_round = max((entry[0] for entry in self.committed), default=0)
        self.finished = {n: epoch for n, epoch in self.finished.items() if epoch.round <= round}


def _audit(events: Iterable[Event]) -> Audit:
    record = _TrainingRecord()
    for event in events:
        record.add(event)
    if not all(epoch.num_train for epoch in record.finished.values()):
        raise CoterieError(
            "expected an event with num_train before the first finished epoch, found none; "
            "audit the whole log of a run over a data set"
        )
    spans_by_epoch: dict[int, list[Span]] = {}
    for _, data_epoch, spans in record.committed:
        spans_by_epoch.setdefault(data_epoch, []).extend(spans)
    epoch_audits = [
        epoch.audit(data_epoch, spans_by_epoch.get(data_epoch, []))
        for data_epoch, epoch in record.finished.items()
    ]
    learner_audits = [_audit_learner(name, row) for name, row in record.learners.items()]
    return Audit(tuple(epoch_audits), tuple(filter(None, learner_audits)))


def _audit_learner(name: str, row: Event) -> LearnerAudit | None:
    """Compare a learner's samples with its epochs; None before the first, and for older logs."""
    num_train, num_epochs = row.get("num_train"), row.get("epochs")
    if not num_train or not num_epochs or num_epochs < 1:
        return None
    surplus = row["samples"] - round(num_epochs * num_train)
    return LearnerAudit(name, int(num_epochs), num_train, max(0, -surplus), max(0, surplus))


def _missing_and_repeated(
    spans: Sequence[Span], num_train: int
) -> tuple[tuple[Span, ...], tuple[Span, ...]]:
    """The positions of 0..num_train that are in no span, and those in more than one."""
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
