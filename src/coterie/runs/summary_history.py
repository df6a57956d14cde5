"""Completes a run's summary with what only its event log knows."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Any

from coterie.runs.log import events
from coterie.runs.log.event_log import FREQUENT_KINDS
from coterie.runs.log.event_text import Event

UNREAD_KINDS = FREQUENT_KINDS - {"scores"}
COUNTS = {"lost": "kills_survived", "suspected": "suspected", "rejoined": "rejoined"}  # by state
DISMISSED = "it received SIGTERM"


def with_history(summary: events.Summary, log: Iterable[Event]) -> events.Summary:
    """Add the failures before the last resume, and the step of an evaluation that is outdated."""
    total: dict[str, Any] = {}
    earlier: dict[str, Any] = {}
    scores: Event = {}
    for event in log:
        match event["kind"]:
            case "run":
                earlier = dict(total)
            case "summary":  # It already includes the failures of all earlier starts.
                total = {key: event[key] for key in (*COUNTS.values(), "pause_s") if event.get(key)}
            # A run that was killed, or that lost all its agents, has left no summary.
            case "agent" if event["state"] in COUNTS and event.get("reason") != DISMISSED:
                key = COUNTS[event["state"]]
                total[key] = total.get(key, 0) + 1
            case "scores":
                scores = event
    own = summary.fields()
    changes: dict[str, Any] = {}
    for key, before in earlier.items():
        since = own.get(key) or 0
        changes[key] = max(before, since) if key == "pause_s" else before + since
    step = scores.get("steps")
    if step is not None and step < own.get("steps", 0) and summary.metrics:
        changes["metrics_step"] = step
    return replace(summary, **changes)
