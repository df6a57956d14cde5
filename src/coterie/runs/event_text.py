"""Describes events as text, and reads their fields; missing or damaged fields stay blank."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from coterie.config.hidden_secrets import hide_secrets

Event = Mapping[str, Any]
EventCallback = Callable[[dict[str, Any]], None]  # called with each event of a run

BLANK = "–"
MAX_LISTED = 12


def printable(value: object) -> str:
    """A value as text without control characters, which could change the terminal.

    >>> printable("a\\tb")
    'a b'
    """
    return "".join(letter if letter.isprintable() else " " for letter in str(value))


def number_of(event: Event, name: str) -> float | None:
    """A field of an event if it is a finite number, else None."""
    value = event.get(name)
    if isinstance(value, bool) or not isinstance(value, int | float):
        return None
    return value if math.isfinite(value) else None


def numbers_of(event: Event, name: str) -> dict[str, float]:
    """The finite numbers of a field that holds several by name, such as shares or metrics."""
    part = mapping_of(event, name)
    found = {printable(key): number_of(part, key) for key in part}
    return {key: value for key, value in found.items() if value is not None}


def run_metrics(event: Event) -> dict[str, float]:
    """The metrics of the whole run in an event, unless they are those of one separate task.

    >>> run_metrics({"kind": "learned", "pupil": "greek", "metrics": {"accuracy": 0.9}})
    {}
    """
    return {} if "pupil" in event else numbers_of(event, "metrics")


def text_of(event: Event, name: str) -> str:
    """A field as one printable line.

    >>> text_of({"text": "out of\\n\\x1b[31mmemory"}, "text")
    'out of  [31mmemory'
    """
    value = event.get(name)
    return "" if value is None else printable(value)


def mapping_of(event: Event, name: str) -> Event:
    """A field that holds others; empty if it does not."""
    value = event.get(name)
    return value if isinstance(value, Mapping) else {}


def texts_of(event: Event, name: str) -> list[str]:
    """The values of a field that is a list, each as one printable line."""
    value = event.get(name)
    return [printable(each) for each in value] if isinstance(value, list | tuple) else []


def join_some(items: Sequence[str], separator: str) -> str:
    """The items of a list as text; of many, the first three.

    >>> join_some(["a", "b"], " "), join_some([f"pi-{number}" for number in range(40)], ", ")
    ('a b', 'pi-0, pi-1, pi-2 and 37 others')
    """
    if len(items) <= MAX_LISTED:
        return separator.join(items)
    return f"{separator.join(items[:3])} and {len(items) - 3:,} others"


def format_duration(seconds: float | None) -> str:
    """A duration in a readable unit.

    >>> [format_duration(seconds) for seconds in (0.0214, 0.118, 12.34, 187, 7500)]
    ['21.4 ms', '118 ms', '12.3 s', '3 min 07 s', '2 h 05 min']
    """
    if seconds is None:
        return BLANK
    if 0 < seconds < 0.00095:
        return f"{seconds * 1e3:.2g} ms"
    if seconds < 0.9995:
        return f"{seconds * 1e3:.{0 if seconds >= 0.09995 else 1}f} ms"
    if seconds < 99.95:
        return f"{seconds:.1f} s"
    if seconds >= 4 * 86_400:
        return f"{seconds / 86_400:,.0f} days"
    minutes, rest = divmod(round(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours} h {minutes:02} min" if hours else f"{minutes} min {rest:02} s"


def format_number(value: float | None) -> str:
    """A number with four digits, or without decimals from 100 on.

    >>> format_number(4210.3), format_number(0.97131), format_number(None)
    ('4,210', '0.9713', '–')
    """
    if value is None:
        return BLANK
    return f"{value:,.0f}" if abs(value) >= 100 else f"{value:.4g}"


@dataclass(frozen=True)
class EventLine:
    """An event as a line: its time, a label and a text."""

    time_s: float
    label: str
    text: str


def describe_event(event: Event) -> EventLine | None:
    """The line of an event; None for kinds that are unknown or not shown.

    >>> describe_event({"kind": "fault", "time_s": 9.0, "member": "pi", "action": "kill"})
    EventLine(time_s=9.0, label='fault', text='kill pi')
    """
    kind = text_of(event, "kind")
    text = _FORMATTERS[kind](event) if kind in _FORMATTERS else ""
    if kind in _PROBLEM_KINDS:
        text = hide_secrets(text)
    label = text_of(event, "state") if kind == "agent" else _LABELS.get(kind, kind)
    return EventLine(number_of(event, "time_s") or 0.0, label or kind, text) if text else None


def _format_run(event: Event) -> str:
    agents, batch = event.get("agents"), number_of(event, "batch")
    num = len(agents) if isinstance(agents, list | tuple) else agents
    until = " or ".join(f"{name} {goal:g}" for name, goal in numbers_of(event, "until").items())
    resumed, cores = text_of(event, "resumed_from"), number_of(event, "cores")
    memory = (number_of(event, "memory_bytes") or 0) / 1e9
    parts = (
        text_of(event, "name"),
        f"{num} agents" if num else "",
        f"batch {format_number(batch)}" if batch else "",
        f"until {until}" if until else "",
        f"resumed from {resumed}" if resumed else "",
        f"on {format_number(cores)} cores and {memory:.3g} GB" if cores else "",
        text_of(event, "logs"),
    )
    return ", ".join(part for part in parts if part)


def _format_agent(event: Event) -> str:
    reason, cores = text_of(event, "reason"), number_of(event, "cores")
    cores_text = f" ({format_number(cores)} {'core' if cores == 1 else 'cores'})" if cores else ""
    return text_of(event, "member") + cores_text + (f": {reason}" if reason else "")


def _format_link(event: Event) -> str:
    latency_s, rate = number_of(event, "latency_s"), (number_of(event, "bytes_per_s") or 0) / 1e6
    pair = f"{text_of(event, 'a')} to {text_of(event, 'b')}"
    return f"{pair}: {format_duration(latency_s)}, {format_number(rate)} MB/s"


def _format_decision(event: Event) -> str:
    shares, cause = numbers_of(mapping_of(event, "chosen"), "shares"), text_of(event, "cause")
    listed = join_some([f"{member} {share:g}" for member, share in shares.items() if share], ", ")
    return (listed or text_of(event, "text") or "no shares") + (f" ({cause})" if cause else "")


def _format_membership(event: Event) -> str:
    members = join_some(texts_of(event, "members"), " ")
    transport = ", by a parameter server" if event.get("by_star") else ""
    return f"version {text_of(event, 'number')}: {members}{transport}"


def _format_outcome(event: Event) -> str:
    predicted_s, achieved_s = (
        number_of(event, f"{prefix}_round_s") for prefix in ("predicted", "achieved")
    )
    if predicted_s is None:
        return f"{format_number(number_of(event, 'achieved_per_s'))} samples/s"
    text = f"{format_duration(predicted_s)} per round predicted"
    text += f", {format_duration(achieved_s)} measured"
    if predicted_s and achieved_s:
        text += f" ({(achieved_s / predicted_s - 1) * 100:+.0f} %)"
    return text


def _format_checkpoint(event: Event) -> str:
    size_mb, step = (number_of(event, "num_bytes") or 0) / 1e6, number_of(event, "step")
    seconds = format_duration(number_of(event, "seconds"))
    return f"step {format_number(step)}, {size_mb:,.3g} MB in {seconds}"


# These may quote an exception, and so a URL of the job.
_PROBLEM_KINDS = frozenset({"agent", "board_failed", "error", "offence", "stopped", "warning"})
# Labels in place of the kinds of the first release, which logs keep.
_LABELS: Mapping[str, str] = {
    "board_failed": "store",
    "doubt": "links",
    "grant": "cores",
    "homes": "placement",
    "kept": "efficiency",
    "noise": "batch size",
    "offence": "rejected",
    "placed": "cluster",
    "reach": "network",
    "rehomed": "moved",
    "said": "output",
    "term": "group",
    "window": "baseline",
}
_FORMATTERS: Mapping[str, Callable[[Event], str]] = {
    "run": _format_run,
    "agent": _format_agent,
    "measured": lambda e: (
        f"{text_of(e, 'member')} {format_number(number_of(e, 'solo_per_s'))} samples/s"
    ),
    "link": _format_link,
    "decision": _format_decision,
    "outcome": _format_outcome,
    "term": _format_membership,
    "window": lambda e: f"{text_of(e, 'arm')} {format_number(number_of(e, 'per_s'))} samples/s",
    "fault": lambda e: f"{text_of(e, 'action')} {text_of(e, 'member')}".strip(),
    "pause": lambda e: f"{text_of(e, 'member')} {format_duration(number_of(e, 'seconds'))}".strip(),
    "checkpoint": _format_checkpoint,
    "best": lambda e: (
        f"{text_of(e, 'metric')} {format_number(number_of(e, 'value'))} after "
        f"pass {format_number(number_of(e, 'epochs'))}"
    ),
    "offence": lambda e: f"{text_of(e, 'member')}: {text_of(e, 'reason')}",
    "warning": lambda e: text_of(e, "text"),
    "trust": lambda e: f"{text_of(e, 'member')}: {text_of(e, 'reason')}",
    "trial": lambda e: text_of(e, "text"),
    "placed": lambda e: text_of(e, "text"),
    "said": lambda e: text_of(e, "text"),
    "agreed": lambda e: text_of(e, "value"),
    "noise": lambda e: text_of(e, "text"),
    "kept": lambda e: text_of(e, "text"),
    "handover": lambda e: f"{text_of(e, 'text')} ({text_of(e, 'reason')})",
    "quarantine": lambda e: text_of(e, "text"),
    "quorum": lambda e: text_of(e, "text"),
    "homes": lambda e: f"{text_of(e, 'text')} ({text_of(e, 'cause')})",
    "rehomed": lambda e: (
        f"{text_of(e, 'pupil')} to {text_of(e, 'to')}, from step "
        f"{format_number(number_of(e, 'from_steps'))}"
    ),
    "groups": lambda e: join_some([" ".join(map(str, g)) for g in e.get("groups") or ()], "; "),
    "board_failed": lambda e: (
        f"{text_of(e, 'pupil')} continues without updates: {text_of(e, 'reason')}"
    ),
    "doubt": lambda e: text_of(e, "text"),
    "takeover": lambda e: text_of(e, "text"),
    "reach": lambda e: text_of(e, "text"),
    "waiting": lambda e: text_of(e, "text"),
    "grant": lambda e: text_of(e, "text"),
    "error": lambda e: text_of(e, "text"),
    "stopped": lambda e: text_of(e, "reason") + (", resumable" if e.get("resumable") else ""),
}
