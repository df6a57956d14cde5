"""Says in a few sentences where a run's time went, and what would make it faster."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from statistics import fmean

from coterie.runs.log.event_text import (
    Event,
    format_duration,
    join_some,
    number_of,
    printable,
    text_of,
)
from coterie.runs.time_account import TimeAccount

UNREAD_KINDS = frozenset({"block", "books", "committed", "memory", "pace", "said", "work"})
MAX_PARTS = 4
MAX_ADVICE = 3
MIN_SHOWN_FRACTION = 0.03
MIN_ADVISED_FRACTION = 0.15
# What each part of a run's time is spent on, and what shortens it.
PARTS = {
    "start": (
        "starting up, which includes loading libraries, the data and the model",
        "The time to start up is fixed, so its share falls as a run trains for longer.",
    ),
    "joining": (
        "waiting for other agents to start or join",
        "To begin sooner, let the other machines join earlier, or wait for fewer of them.",
    ),
    "measuring": (
        "measuring the speed of the agents",
        "Agents are measured when they join, so this share falls as a run trains for longer.",
    ),
    "computing": (
        "computing training steps",
        "To compute faster, use a faster device, or add machines with --invite.",
    ),
    "training": (
        "training, including any communication and generation",
        "To train faster, use faster devices, or a faster link if the run has several machines.",
    ),
    "padding": (
        "computing on the padding of texts",
        "To compute less padding, shorten the longest texts.",
    ),
    "input": (
        "waiting for batches of samples",
        "To get batches sooner, make samples cheaper to prepare, or keep them on a local disk.",
    ),
    "exchange": (
        "exchanging updates",
        "To exchange faster, use a faster link or a larger `batch`, and leave `strategy` to the "
        "planner without --exact.",
    ),
    "waiting": (
        "waiting for other agents or for the coordinator",
        "To wait less, raise `batch`, so that it divides more evenly among the agents.",
    ),
    "evaluation": (
        "evaluating",
        "To evaluate less, raise `score_every`, or hold out fewer samples.",
    ),
    "saving": (
        "saving checkpoints",
        "To save less, raise `checkpoint_every_s`, or put the runs on a faster disk.",
    ),
    "comparison": (
        "comparing the result with its starting point",
        "To skip the comparison, pass --no-compare.",
    ),
    "absent": (
        "outside the run, before joining it or after leaving it",
        "To see when agents joined and why they left, use `coterie logs`.",
    ),
    "recovery": (
        "pausing after failures",
        "To see why agents were lost, use `coterie logs`.",
    ),
}


def summarize_time(account: TimeAccount, events: Iterable[Event]) -> list[str]:
    """Return at most ten lines about the time since the run was last started or resumed."""
    if account.total_s <= 0:
        return []
    session = _Session(events)
    since = " since the run was resumed" if session.is_resumed else ""
    took = f"The command took {format_duration(account.total_s)}{since}."
    if not session.parts_s:
        return [f"{took} Its log does not show how that time was spent."]
    # The account would count an agent that generates responses as idle.
    agents = {} if session.has_roles else account.by_agent()
    working = [parts_s for parts_s in agents.values() if parts_s["computing"] > 0]
    parts_s = _mean_parts_s(working, session.parts_s["start"]) if working else session.parts_s
    subject = f"On average, the {len(working)} agents that trained" if len(working) > 1 else "It"
    lines = [f"{took} {subject} spent:"]
    total_s = max(account.total_s, sum(parts_s.values()))
    advised = []
    for part in sorted(parts_s, key=parts_s.__getitem__, reverse=True)[:MAX_PARTS]:
        fraction = parts_s[part] / total_s
        if fraction >= MIN_SHOWN_FRACTION:
            duration = format_duration(parts_s[part])
            lines.append(f"  {fraction:4.0%}  {duration:>11}  {PARTS[part][0]}")
        if fraction >= MIN_ADVISED_FRACTION and (part != "waiting" or len(working) > 1):
            advised.append(part)
    advice = []
    idle = [printable(name) for name, each in agents.items() if not each["computing"]]
    if idle:
        lines.append(f"{join_some(idle, ', ')} did not train. The plans below say why.")
    has_enough_machines = bool(idle)
    if speed_up := number_of(session.summary, "speed_up"):
        fastest = text_of(session.summary, "fastest")
        lines.append(f"The run was about {speed_up:.2f} times as fast as {fastest} alone.")
        if speed_up < 1:
            advice.append(f"To finish sooner, train on {fastest} alone.")
            has_enough_machines = True
    for part in advised:
        if part == "computing" and has_enough_machines:
            advice.append("To compute faster, use a faster device.")
        else:
            advice.append(PARTS[part][1])
    return lines + advice[:MAX_ADVICE]


def _mean_parts_s(agents: Sequence[Mapping[str, float]], start_s: float) -> dict[str, float]:
    """Average the agents' times. `start_s` is the time until the run began to train."""
    adjusted = []
    for each in agents:
        late_s = max(0.0, each["start"] - start_s)  # The others were already training.
        early_s = min(each["waiting"], max(0.0, start_s - each["start"] - each["measuring"]))
        parts_s = dict(each)
        parts_s["start"] -= late_s
        parts_s["absent"] += late_s
        parts_s["waiting"] -= early_s
        parts_s["joining"] = early_s
        adjusted.append(parts_s)
    return {part: fmean(each[part] for each in adjusted) for part in adjusted[0]}


class _Session:
    """The phases since the last start, which every kind of run logs."""

    def __init__(self, events: Iterable[Event]) -> None:
        self.is_resumed = False
        self.has_roles = False
        self.summary: Event = {}
        self.parts_s: dict[str, float] = {}
        began_s = now_s = 0.0
        trained_from_s: float | None = None
        breaks_s: dict[str, float] = {}
        pauses_s: dict[str, float] = {}
        for event in events:
            kind = event["kind"]
            now_s = event["time_s"]
            if kind == "run":
                began_s = now_s - (number_of(event, "prepared_s") or 0.0)
                self.is_resumed = event.get("resumed_from", "step 0") != "step 0"
                self.summary = {}
                trained_from_s = None
                breaks_s = {}
                pauses_s = {}
            elif kind == "roles":
                self.has_roles = True
            elif kind == "summary":
                self.summary = event
            elif kind == "progress" and trained_from_s is None:
                trained_from_s = max(began_s, now_s - (number_of(event, "elapsed_s") or 0.0))
            elif kind == "pause":
                name = text_of(event, "member")
                pauses_s[name] = pauses_s.get(name, 0.0) + (number_of(event, "seconds") or 0.0)
            elif kind in _BREAKS and (trained_from_s is not None or kind == "compared"):
                part, field = _BREAKS[kind]
                breaks_s[part] = breaks_s.get(part, 0.0) + (number_of(event, field) or 0.0)
        if trained_from_s is not None:
            breaks_s["recovery"] = max(pauses_s.values(), default=0.0)  # Agents pause together.
            training_s = max(0.0, now_s - trained_from_s - sum(breaks_s.values()))
            self.parts_s = {"start": trained_from_s - began_s, "training": training_s, **breaks_s}


# The part and the field with the seconds, for each kind of event that interrupts training.
_BREAKS = {
    "scores": ("evaluation", "seconds"),
    "checkpoint": ("saving", "pause_s"),
    "compared": ("comparison", "seconds"),
}
