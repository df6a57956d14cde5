"""A decision as the page shows it: reasons, alternatives, and predicted and achieved speed."""

from __future__ import annotations

from dataclasses import dataclass

from coterie.runs.event_text import (
    Event,
    join_some,
    mapping_of,
    number_of,
    numbers_of,
    text_of,
    texts_of,
)

MAX_ALTERNATIVES = 8


@dataclass(frozen=True)
class OptionRecord:
    """A plan that was considered."""

    strategy: str
    shares: str
    goodput_per_s: float | None
    refused: str  # why it is impossible

    @classmethod
    def of(cls, option: Event) -> OptionRecord:
        """The record of an option in a decision's event."""
        shares = [f"{name} {n:g}" for name, n in numbers_of(option, "shares").items() if n]
        return cls(
            text_of(option, "strategy"),
            join_some(shares, ", "),
            number_of(option, "goodput_per_s"),
            text_of(option, "refused"),
        )


@dataclass
class DecisionRecord:
    """A decision, and the samples a second before it, as predicted, and as achieved."""

    number: float | None  # by which outcomes name it; a resumed run repeats numbers
    elapsed_s: float
    cause: str
    reasons: list[str]
    options: list[OptionRecord]  # the chosen one, then the best of the others
    before_per_s: float | None
    predicted_per_s: float | None
    achieved_per_s: float | None = None

    @classmethod
    def of(cls, event: Event, elapsed_s: float, before_per_s: float | None) -> DecisionRecord:
        """The record of a plan for one model, or of a placement of separate tasks."""
        chosen = mapping_of(event, "chosen")
        others = sorted(
            event.get("rejected") or (),
            key=lambda each: (bool(each.get("refused")), -(number_of(each, "goodput_per_s") or 0)),
        )
        return cls(
            number_of(event, "number"),
            elapsed_s,
            text_of(event, "cause"),
            texts_of(event, "reasons") or [text_of(event, "text")],
            [OptionRecord.of(each) for each in (chosen, *others[:MAX_ALTERNATIVES]) if each],
            before_per_s,
            number_of(chosen, "throughput_per_s"),
        )

    def gain(self, per_s: float | None) -> float | None:
        """How much faster a speed is than what the plan before achieved.

        >>> DecisionRecord.of({}, 0.0, before_per_s=80.0).gain(100.0)
        0.25
        """
        return per_s / self.before_per_s - 1 if per_s and self.before_per_s else None
