"""Records each decision for the dashboard, with its alternatives and its speeds."""

from __future__ import annotations

from dataclasses import dataclass

from coterie.monitor.curves import Position
from coterie.planner.cost.throughput import NUM_RECENT_REPORTS
from coterie.runs.event_text import (
    Event,
    join_some,
    mapping_of,
    number_of,
    numbers_of,
    text_of,
    texts_of,
)
from coterie.runs.plan_text import describe_plan, strategy_name, with_strategy_names

MAX_ALTERNATIVES = 8
SETTLED_S = 10.0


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
    round: float
    cause: str
    plan: str
    reasons: list[str]
    options: list[OptionRecord]  # The chosen option, then the best alternatives.
    before_per_s: float | None
    predicted_per_s: float | None
    achieved_per_s: float | None = None

    @classmethod
    def of(cls, event: Event, at: Position, before_per_s: float | None) -> DecisionRecord:
        """Build the record of a plan for one model, or of a placement of separate tasks."""
        chosen = mapping_of(event, "chosen")
        others = sorted(
            event.get("rejected") or (),
            key=lambda each: (bool(each.get("refused")), -(number_of(each, "goodput_per_s") or 0)),
        )
        return cls(
            number_of(event, "number"),
            at.elapsed_s,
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

        >>> DecisionRecord.of({}, Position(), before_per_s=80.0).gain(100.0)
        0.25
        """
        return per_s / self.before_per_s - 1 if per_s and self.before_per_s else None
