"""Turns a run's events into curves by step and by time, for plots, trackers and the dashboard."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import NamedTuple

from coterie.runs.log.event_text import (
    Event,
    mapping_of,
    metrics_of,
    number_of,
    numbers_of,
    printable,
    text_of,
)
from coterie.runs.log.shown_metrics import BASELINES

FIELDS: Mapping[str, Mapping[str, str]] = {  # The curve of each field, by event kind.
    "progress": {
        "loss": "train/loss",
        "learning_rate": "train/learning_rate",
        "per_s": "system/samples_per_s",
        "ideal_per_s": "system/ideal_samples_per_s",
    },
    "epoch": {"loss": "train/epoch_loss"},
    "round": {"loss": "train/round_loss"},
    "responses": {
        "reward": "train/reward",
        "skipped": "train/skipped_responses",
        "useful": "train/useful_responses",
        "cut_off": "train/cut_off",
        "tokens": "train/response_tokens",
        "kl": "train/kl",
        "lag": "system/lag",
    },
    "checkpoint": {"seconds": "system/checkpoint_s"},
    "pause": {"seconds": "system/recovery_pause_s"},
    "serving": {
        "per_s": "serving/requests_per_s",
        "median_s": "serving/median_s",
        "p99_s": "serving/p99_s",
        "batch": "serving/batch",
    },
}
AGENT_FIELDS: Mapping[str, Mapping[str, str]] = {
    "pace": {"batch": "batch", "step_s": "step_s", "meeting_s": "sync_s"},
    "memory": {"used_bytes": "memory_bytes"},
}
TASK_FIELDS = ("loss", "learning_rate")
STEP_KINDS = frozenset({"progress", "epoch", "round", "scores", "learned", "responses"})
START_KINDS = STEP_KINDS | {"decision", "homes", "ranks", "serving"}  # The first starts the clock.


def scalars(event: Event) -> dict[str, float]:
    """Return an event's values by curve name, such as `train/loss` or `eval/accuracy`.

    All values are finite, except that a metric may be NaN.

    >>> scalars({"kind": "progress", "loss": 0.5, "per_s": None})
    {'train/loss': 0.5}
    >>> scalars({"kind": "learned", "pupil": "ann", "metrics": {"accuracy": 0.9}})
    {'eval/ann/accuracy': 0.9}
    """
    kind = text_of(event, "kind")
    found = _renamed(event, FIELDS.get(kind, {}))
    match kind:
        case "progress":
            for task in (tasks := mapping_of(event, "pupils")):
                values = _renamed(mapping_of(tasks, task), {name: name for name in TASK_FIELDS})
                found |= _under(f"train/{printable(task)}", values)
        case "responses":
            found = _under("train", numbers_of(event, "rewards")) | found
        case "scores":
            found |= _under(
                "eval", {k: v for k, v in metrics_of(event).items() if k not in BASELINES}
            )
        case "learned":
            found |= _under(f"eval/{text_of(event, 'pupil')}", metrics_of(event))
        case "pace" | "memory":
            values = _renamed(event, AGENT_FIELDS[kind])
            found |= _under(f"agents/{text_of(event, 'member')}", values)
        case "term" if isinstance(members := event.get("members"), list):
            found["system/agents"] = len(members)
    return found


def _renamed(event: Event, names: Mapping[str, str]) -> dict[str, float]:
    values = {name: number_of(event, field) for field, name in names.items()}
    return {name: value for name, value in values.items() if value is not None}


def _under(group: str, values: Mapping[str, float]) -> dict[str, float]:
    return {f"{group}/{name}": value for name, value in values.items()}


@dataclass(frozen=True)
class Position:
    """A run's step, and its training time without start-up and breaks.

    >>> at = Position().after({"kind": "decision", "time_s": 10.0})
    >>> at = at.after({"kind": "progress", "time_s": 12.0, "steps": 40})
    >>> at.step, at.elapsed_s
    (40, 2.0)
    """

    step: int = 0
    elapsed_s: float = 0.0
    time_s: float | None = None  # The time of the last event, while the clock runs.
    round: float = 0.0

    def after(self, event: Event) -> Position:
        """Return the position at the next event."""
        kind = text_of(event, "kind")
        time_s = number_of(event, "time_s")
        if kind == "run":
            return replace(self, time_s=None)
        if time_s is None or (self.time_s is None and kind not in START_KINDS):
            return self
        if self.time_s is None:
            passed_s = number_of(event, "elapsed_s") or 0.0
        else:
            passed_s = max(0.0, time_s - self.time_s)
        step, number = self._counts(event) if kind in STEP_KINDS else (self.step, self.round)
        return Position(step, self.elapsed_s + passed_s, time_s, number)

    def _counts(self, event: Event) -> tuple[int, float]:
        steps = number_of(event, "steps")
        number = number_of(event, "round")
        if steps is None and number is not None:  # The first release logged no steps here.
            steps = number * (self.step / self.round if self.round else 1)
        return self.step if steps is None else round(steps), number or self.round


class Point(NamedTuple):
    """One value of a curve."""

    step: int
    elapsed_s: float
    value: float


class Curves:
    """The points of each curve of a run, by name.

    When a run goes back to a checkpoint, the points after that checkpoint are dropped.

    >>> steps = [{"kind": "progress", "time_s": 0, "steps": n, "loss": 1 / n} for n in (1, 4, 2)]
    >>> [(point.step, point.value) for point in Curves(steps).points["train/loss"]]
    [(1, 1.0), (2, 0.5)]
    """

    def __init__(self, events: Iterable[Event] = ()) -> None:
        self.position = Position()
        self.points: dict[str, list[Point]] = {}
        for event in events:
            self.add(event)

    def add(self, event: Event) -> None:
        """Add the points of the next event."""
        at = self.position = self.position.after(event)
        for name, value in scalars(event).items():
            points = self.points.setdefault(name, [])
            while points and points[-1].step > at.step:
                points.pop()
            points.append(Point(at.step, at.elapsed_s, value))
