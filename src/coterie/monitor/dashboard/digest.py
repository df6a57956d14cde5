"""Folds a run's events into a digest for the dashboard, whose size does not grow with the log."""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace
from pathlib import PurePath
from typing import Any, NamedTuple

from coterie.cluster.transport.control.messages import LeaveRequest
from coterie.config.hidden_secrets import hide_secrets
from coterie.monitor.curves import Position, scalars
from coterie.monitor.dashboard.agents import ABSENT_STATES, AgentRecord, Timeline
from coterie.monitor.knowledge_report import TransferTally
from coterie.planner.cost.throughput import NUM_RECENT_REPORTS
from coterie.runs.log.event_text import (
    Event,
    describe_event,
    join_some,
    mapping_of,
    number_of,
    numbers_of,
    text_of,
    texts_of,
)
from coterie.runs.log.plan_text import describe_plan, strategy_name, with_strategy_names

MAX_ALTERNATIVES = 8
SETTLED_S = 10.0
MAX_BINS = 400  # This must be even.
MAX_CURVES = 200
MAX_DECISIONS = 100  # The newest decisions and notes are kept.
MAX_NOTES = 200
MAX_NOTE_LETTERS = 1000
SERVING_REPORT_S = 2.0
IGNORED_KINDS = frozenset({"block", "books", "committed", "link", "pace"})  # too many or too long
LATEST_KINDS = ("run", "layout", "progress", "checkpoint", "serving", "waiting", "error", "stopped")
MAX_OUTPUT_LINES = 60
TOTALS = {  # The fields that are summed and the names of their sums, by event kind.
    "scores": {"seconds": "evaluation_s"},
    "checkpoint": {"pause_s": "checkpoint_s"},
    "compared": {"seconds": "comparison_s"},
    "serving": {"answered": "answered", "refused": "refused"},
}


@dataclass(frozen=True)
class OptionRecord:
    """A plan that was considered."""

    strategy: str
    name: str  # The strategy's common name.
    shares: str
    goodput_per_s: float | None
    refused: str  # Why the option is impossible, if it is.

    @classmethod
    def of(cls, option: Event) -> OptionRecord:
        """Build the record from an option of a `decision` event."""
        shares = [f"{name} {n:g}" for name, n in numbers_of(option, "shares").items() if n]
        return cls(
            text_of(option, "strategy"),
            "one agent alone" if len(shares) == 1 else strategy_name(text_of(option, "strategy")),
            join_some(shares, ", "),
            number_of(option, "goodput_per_s"),
            text_of(option, "refused"),
        )


@dataclass
class DecisionRecord:
    """A decision with the previous, the predicted and the achieved speed."""

    number: float | None  # Outcomes refer to this number. A resumed run repeats numbers.
    elapsed_s: float
    duration_s: float
    round: float
    cause: str
    plan: str
    reasons: list[str]
    options: list[OptionRecord]  # The chosen option, then the best alternatives.
    before_per_s: float | None
    predicted_per_s: float | None
    achieved_per_s: float | None = None

    @classmethod
    def of(
        cls, event: Event, at: Position, duration_s: float, before_per_s: float | None
    ) -> DecisionRecord:
        """Build the record of a plan for one model, or of a placement of separate tasks."""
        chosen = mapping_of(event, "chosen")
        others = sorted(
            event.get("rejected") or (),
            key=lambda each: (bool(each.get("refused")), -(number_of(each, "goodput_per_s") or 0)),
        )
        return cls(
            number_of(event, "number"),
            at.elapsed_s,
            duration_s,
            at.round,
            with_strategy_names(text_of(event, "cause")),
            describe_plan(text_of(chosen, "strategy"), numbers_of(chosen, "shares")),
            [*map(with_strategy_names, texts_of(event, "reasons"))] or [text_of(event, "text")],
            [OptionRecord.of(each) for each in (chosen, *others[:MAX_ALTERNATIVES]) if each],
            before_per_s,
            number_of(chosen, "throughput_per_s"),
        )

    def has_settled(self, at: Position) -> bool:
        """Return whether the run's recent speed reflects this plan instead of the previous one."""
        has_rounds = at.round >= self.round + NUM_RECENT_REPORTS
        return has_rounds and at.elapsed_s >= self.elapsed_s + SETTLED_S

    def gain(self, per_s: float | None) -> float | None:
        """Return the relative gain of a speed over the previous plan's speed.

        >>> DecisionRecord.of({}, Position(), 0.0, before_per_s=80.0).gain(100.0)
        0.25
        """
        return per_s / self.before_per_s - 1 if per_s and self.before_per_s else None


class Bin(NamedTuple):
    """Consecutive values of a curve, located at the last of them."""

    step: int
    elapsed_s: float
    mean: float
    low: float
    high: float
    num_values: int

    def merged(self, later: Bin) -> Bin:
        """Return a bin with the values of both bins."""
        num = self.num_values + later.num_values
        mean = self.mean * (self.num_values / num) + later.mean * (later.num_values / num)
        low, high = min(self.low, later.low), max(self.high, later.high)
        return Bin(later.step, later.elapsed_s, mean, low, high, num)


@dataclass
class Series:
    """A curve in at most `MAX_BINS` bins, in which a single spike stays visible.

    >>> series = Series()
    >>> for step in range(1000):
    ...     series.add(step, step / 10, 9.0 if step == 77 else 1.0)
    >>> len(series.bins), max(each.high for each in series.bins)
    (250, 9.0)
    """

    bins: list[Bin] = field(default_factory=list)
    values_per_bin: int = 1
    last: float | None = 0.0  # None if the latest value was NaN.

    def add(self, step: int, elapsed_s: float, value: float) -> None:
        """Append a value. If the run went back to a checkpoint, drop the later steps first."""
        bins = self.bins
        new = Bin(step, elapsed_s, value, value, value, 1)
        self.last = value if math.isfinite(value) else None
        while bins and bins[-1].step > step:
            bins.pop()
        if self.last is None:
            return
        if bins and bins[-1].num_values < self.values_per_bin:
            bins[-1] = bins[-1].merged(new)
            return
        if len(bins) == MAX_BINS:
            bins[:] = map(Bin.merged, bins[::2], bins[1::2])
            self.values_per_bin *= 2
        bins.append(new)


@dataclass(frozen=True)
class Note:
    """An event as text, with the run's position at that time."""

    step: int
    elapsed_s: float
    duration_s: float
    label: str
    text: str


@dataclass
class Digest:
    """The state of a run after some events. A resumed run continues in the same digest.

    >>> digest = Digest()
    >>> digest.add({"kind": "agent", "time_s": 0.0, "member": "pi", "state": "lost"})
    >>> digest.agents["pi"].num_lost, digest.failures[0].label
    (1, 'lost')
    """

    position: Position = field(default_factory=Position)
    duration_s: float = 0.0  # of its commands, with their starts, as `coterie runs` counts it
    counted_until_s: float | None = None  # the time of the last event, while a command runs
    output: list[str] = field(default_factory=list)  # the last lines that its script has printed
    latest: dict[str, dict[str, Any]] = field(default_factory=dict)  # events, by kind
    best: dict[str, dict[str, Any]] = field(default_factory=dict)  # `best` events, by task
    totals: dict[str, float] = field(default_factory=dict)
    curves: dict[str, Series] = field(default_factory=dict)
    agents: dict[str, AgentRecord] = field(default_factory=dict)
    pauses_s: dict[str, float] = field(default_factory=dict)  # for recovery, by agent
    timeline: Timeline = field(default_factory=Timeline)
    decisions: list[DecisionRecord] = field(default_factory=list)
    transfers: TransferTally = field(default_factory=TransferTally)
    notes: list[Note] = field(default_factory=list)
    failures: list[Note] = field(default_factory=list)
    plans: list[Note] = field(default_factory=list)

    def add(self, event: Event) -> None:
        """Add the next event."""
        kind = event["kind"]
        if kind == "work":  # These are most of the events of a large run.
            self._add_work(event)
        elif kind not in IGNORED_KINDS:
            if kind == "agent" and event.get("reason") == LeaveRequest.REASON:
                event = {**event, "state": "left"}  # It has left in order, as for a pause.
            self._begin_again(kind, event)
            self._advance(kind, event)
            self._add_figures(kind, event)
            self._add_change(kind, event)
            self._add_note(kind, event)
            self.transfers.add(event)

    @property
    def plan_per_s(self) -> float | None:
        """The recent speed, or None while a baseline or a trial is being measured."""
        progress = self.latest.get("progress", {})
        return None if progress.get("arm") in ("equal", "trial") else number_of(progress, "per_s")

    def count(self, name: str, amount: float | None = 1) -> None:
        """Add to one of the totals."""
        self.totals[name] = self.totals.get(name, 0) + (amount or 0)

    def _agent(self, name: str) -> AgentRecord:
        return self.agents.get(name) or self.agents.setdefault(name, AgentRecord())

    def _add_work(self, event: Event) -> None:
        at = self.position
        name = str(event["member"])
        compute_s = abs(event["compute_s"])
        exchange_s = abs(event["exchange_s"])
        since_s = 0.0 if at.time_s is None else max(0.0, event["time_s"] - at.time_s)
        self._agent(name).add_work(event["num_samples"], compute_s, exchange_s)
        self.timeline.add(name, at.elapsed_s + since_s, compute_s, exchange_s)

    def _begin_again(self, kind: str, event: Event) -> None:
        """Retire a resumed run's earlier agents. A server's replicas precede its `run` event."""
        is_resumed = kind in ("run", "agent", "coordinator") and "stopped" in self.latest
        if is_resumed or (kind == "run" and "url" not in event):
            for earlier in ("stopped", "waiting", "error"):
                self.latest.pop(earlier, None)
            self.output.clear()
            for agent in self.agents.values():
                agent.change_state("ended", "", self.position.elapsed_s)

    def _advance(self, kind: str, event: Event) -> None:
        self.position = self.position.after(event)
        self.timeline.extend_to(self.position.elapsed_s)
        time_s = number_of(event, "time_s") or 0.0
        if kind == "run":
            self.duration_s += number_of(event, "prepared_s") or 0.0
            self.counted_until_s = time_s
        elif self.counted_until_s is not None:
            self.duration_s += max(0.0, time_s - self.counted_until_s)
            self.counted_until_s = max(time_s, self.counted_until_s)
        elif kind == "compared":  # This follows the end of the run.
            self.duration_s += number_of(event, "seconds") or 0.0
        if kind == "stopped":  # A pool may log a failure much later.
            self.position = replace(self.position, time_s=None)
            self.counted_until_s = None

    def _add_figures(self, kind: str, event: Event) -> None:
        if kind == "serving":
            self._add_idle_time()
        if kind in LATEST_KINDS:
            self.latest[kind] = dict(event)
        for key, name in TOTALS.get(kind, {}).items():
            self.count(name, (number_of(event, key) or 0) * event.get("merged", 1))
        for name, value in scalars(event).items():
            if name.startswith("agents/"):  # They are not drawn, and would crowd out other curves.
                continue
            if name in self.curves or len(self.curves) < MAX_CURVES:
                series = self.curves.setdefault(name, Series())
                series.add(self.position.step, self.position.elapsed_s, value)

    def _add_idle_time(self) -> None:
        """Add zeros for idle time, because a server reports only while it gets requests."""
        series = self.curves.get("serving/requests_per_s")
        at = self.position
        if series and at.elapsed_s - (last_s := series.bins[-1].elapsed_s) > 2 * SERVING_REPORT_S:
            for elapsed_s in (last_s + SERVING_REPORT_S, at.elapsed_s - SERVING_REPORT_S):
                series.add(at.step, elapsed_s, 0.0)

    def _add_change(self, kind: str, event: Event) -> None:
        name = text_of(event, "member")
        elapsed_s = self.position.elapsed_s
        match kind:
            case "agent":
                state = text_of(event, "state")
                reason = hide_secrets(text_of(event, "reason"))
                self._agent(name).change_state(state, reason, elapsed_s)
            case "measured":
                self._agent(name).available_bytes = number_of(event, "memory_bytes")
            case "memory" if name in self.agents:
                self.agents[name].memory_bytes = number_of(event, "used_bytes")
            case "pause":
                pause_s = number_of(event, "seconds") or 0.0
                self.pauses_s[name] = self.pauses_s.get(name, 0.0) + pause_s
            case "decision" | "homes":
                self._add_decision(event)
            case "outcome":
                named = [d for d in self.decisions if d.number == event.get("decision")]
                for decision in named[-1:]:
                    decision.achieved_per_s = number_of(event, "achieved_per_s")
            case "best":  # Each separate task has its own file, best-TASK.safetensors.
                self.best[PurePath(text_of(event, "path")).stem.partition("-")[2]] = dict(event)
            case "checkpoint":
                self.count("checkpoints", event.get("merged", 1))

    def _add_decision(self, event: Event) -> None:
        achieved_per_s = self.decisions[-1].achieved_per_s if self.decisions else None
        before_per_s = achieved_per_s or self.plan_per_s
        record = DecisionRecord.of(event, self.position, self.duration_s, before_per_s)
        _append(self.decisions, record, MAX_DECISIONS)
        self.count("decisions")
        if shares := numbers_of(mapping_of(event, "chosen"), "shares"):
            for name in (*self.agents, *shares):
                self._agent(name).share = shares.get(name, 0)

    def _add_note(self, kind: str, event: Event) -> None:
        if kind in ("server", "coordinator"):
            event = {**event, "kind": "agent", "member": kind}
        if (line := describe_event(event)) is None:
            return
        at = self.position
        note = Note(
            at.step, at.elapsed_s, self.duration_s, line.label, line.text[:MAX_NOTE_LETTERS]
        )
        if kind == "said":
            _append(self.output, note.text, MAX_OUTPUT_LINES)
        _append(self.notes, note, MAX_NOTES)
        if line.label in ABSENT_STATES - {"left"} or kind in ("error", "coordinator"):
            _append(self.failures, note, MAX_NOTES)
        elif kind in ("decision", "homes"):
            _append(self.plans, note, MAX_DECISIONS)


def _append[Item](items: list[Item], item: Item, limit: int) -> None:
    items.append(item)
    del items[:-limit]
