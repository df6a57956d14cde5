"""Computes the state that the screen shows from a run's events."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from coterie.runs.log.event_text import (
    BLANK,
    Event,
    EventLine,
    describe_event,
    mapping_of,
    number_of,
    numbers_of,
    run_metrics,
    text_of,
    texts_of,
)

MAX_EVENT_ROWS = 6
MAX_EARLIER_WARNINGS = 20
PRESENT_STATES = frozenset({"ready", "healed", "rejoined"})
GONE_STATES = frozenset({"lost", "refused", "left"})
STYLES = {
    **dict.fromkeys(("lost", "refused", "error"), "red"),
    **dict.fromkeys(("warning", "fault", "rejected", "store", "quarantine", "waiting"), "yellow"),
    **dict.fromkeys(("training", "healed", "rejoined", "handover", "moved"), "green"),
}
SHOWN_LABELS = {
    *("new plan", "returned", "pause", "checkpoint", "output", "stopped", "placement", "groups"),
    *("backup", "mode", "ranks", "roles", "sample"),
    *STYLES,
}
# These stay below a summary.
FINAL_LABELS = frozenset({"error", "warning", "note", "output", "stopped"})


@dataclass(frozen=True)
class DeviceStatus:
    """An agent as the screen shows it.

    >>> DeviceStatus("pi", state="ready", share=32).activity
    'training'
    """

    name: str
    state: str = BLANK
    overhead_s: float | None = None
    per_sample_s: float | None = None
    max_batch: float = math.inf
    solo_per_s: float | None = None  # Samples per second when it trains alone.
    share: int | None = None  # Its batch size, or None before a decision.
    role: str = ""  # What it does besides training.

    @property
    def activity(self) -> str:
        """What the agent is doing now."""
        if self.share and self.state not in GONE_STATES:
            return "training"
        if self.role and self.state not in GONE_STATES:
            return self.role
        return "not used" if self.share == 0 and self.state in PRESENT_STATES else self.state

    def step_s(self, batch: float) -> float | None:
        """Estimate the time of a step on `batch` samples, or return None before any measurement."""
        if self.overhead_s is None or self.per_sample_s is None or not batch:
            return None
        return self.overhead_s + self.per_sample_s * batch


@dataclass(frozen=True)
class ScreenState:
    """The immutable state of the screen after some events.

    >>> ScreenState().after({"kind": "agent", "member": "pi", "state": "ready"}).members["pi"].state
    'ready'
    """

    started_s: float | None = None  # If the clock jumps back, this moves with it.
    latest_events: Mapping[str, Event] = field(default_factory=dict)  # The last event of each kind.
    members: Mapping[str, DeviceStatus] = field(default_factory=dict)
    metrics: Mapping[str, float] = field(default_factory=dict)
    recent_lines: tuple[EventLine, ...] = ()
    earlier_warnings: tuple[EventLine, ...] = ()  # which have left `recent_lines`
    latest_s: float = -math.inf  # The time of the last event.

    def after(self, event: Event) -> ScreenState:
        """Return the state after another event. A `run` event starts a new state."""
        kind = text_of(event, "kind")
        line = describe_event(event)
        before = ScreenState() if kind == "run" else self
        time_s = number_of(event, "time_s")
        if time_s is not None and time_s < before.latest_s:
            before = before._shifted(time_s - before.latest_s)
        new_lines = (line,) if line and line.label in SHOWN_LABELS else ()
        lines = (*before.recent_lines, *new_lines)
        warnings = (each for each in lines[:-MAX_EVENT_ROWS] if each.label == "warning")
        return ScreenState(
            started_s=time_s if before.started_s is None else before.started_s,
            latest_events={**before.latest_events, kind: event},
            members=_updated_members(before.members, event),
            metrics={**before.metrics, **run_metrics(event)},
            recent_lines=lines[-MAX_EVENT_ROWS:],
            earlier_warnings=(*before.earlier_warnings, *warnings)[-MAX_EARLIER_WARNINGS:],
            latest_s=before.latest_s if time_s is None else time_s,
        )

    def _shifted(self, jump_s: float) -> ScreenState:
        def shift(lines: tuple[EventLine, ...]) -> tuple[EventLine, ...]:
            return tuple(replace(line, time_s=line.time_s + jump_s) for line in lines)

        return replace(
            self,
            started_s=(self.started_s or 0.0) + jump_s,
            recent_lines=shift(self.recent_lines),
            earlier_warnings=shift(self.earlier_warnings),
        )

    def latest_event(self, kind: str) -> Event:
        """Return the last event of a kind, or an empty mapping if there was none."""
        return self.latest_events.get(kind, {})

    @property
    def is_resumed(self) -> bool:
        """Whether the run was resumed from a checkpoint."""
        start = self.latest_event("run")
        # Several agents get the weights of a parent as the checkpoint of step 0.
        is_new = "parent" in start and start.get("resumed_from") == "step 0"
        return "resumed_from" in start and not is_new

    def elapsed_text(self, time_s: float) -> str:
        """Format a timestamp as seconds since the first event."""
        return f"{max(0.0, time_s - (self.started_s or 0.0)):,.1f} s"


def _updated_members(
    members: Mapping[str, DeviceStatus], event: Event
) -> Mapping[str, DeviceStatus]:
    kind = event.get("kind")
    name = text_of(event, "member")
    if kind in ("agent", "measured") and name:
        return {**members, name: _with_event_fields(members.get(name, DeviceStatus(name)), event)}
    if kind == "roles":
        roles = mapping_of(event, "roles")
        return {n: replace(m, role=_other_role(texts_of(roles, n))) for n, m in members.items()}
    if kind != "decision":
        return members
    world = mapping_of(event, "world")
    shares = numbers_of(mapping_of(event, "chosen"), "shares")
    batch = number_of(world, "batch") or 0
    everyone = {**members, **{n: DeviceStatus(n, "ready") for n in shares if n not in members}}
    for device in world.get("devices") or ():
        name = text_of(device, "name")
        everyone[name] = _with_estimated_speed(
            _with_event_fields(everyone.get(name, DeviceStatus(name)), device), batch
        )
    return {name: replace(m, share=int(shares.get(name, 0))) for name, m in everyone.items()}


def _other_role(verbs: list[str]) -> str:
    return "teaching" if "teaches" in verbs else "generating" if "generates" in verbs else ""


def _with_event_fields(member: DeviceStatus, fields: Event) -> DeviceStatus:
    """Update an agent with the values that an event reports."""
    names = ("overhead_s", "per_sample_s", "max_batch", "solo_per_s")
    numbers = {name: n for name in names if (n := number_of(fields, name)) is not None}
    state = text_of(fields, "state") or member.state
    # After an agent returns, the next decision sets its share.
    share = None if state in GONE_STATES else member.share or None
    return replace(member, state=state, share=share, **numbers)  # type: ignore[arg-type]


def _with_estimated_speed(member: DeviceStatus, batch: float) -> DeviceStatus:
    """Estimate the agent's speed alone, on as much of the batch as fits into its memory."""
    solo_batch = min(batch, member.max_batch)
    step_s = member.step_s(solo_batch)
    return replace(member, solo_per_s=solo_batch / step_s) if step_s else member
