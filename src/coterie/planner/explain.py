"""Explains the decisions in an event log: the estimates, the alternatives and the outcome."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import Any

from coterie.planner.listing import format_names
from coterie.runs.log.event_text import MAX_LISTED, format_duration, format_number, printable
from coterie.runs.log.plan_text import (
    capitalize,
    communication_time,
    describe_plan,
    relative_speed,
    strategy_name,
    with_strategy_names,
)
from coterie.world import UNLIMITED_BATCH

Event = Mapping[str, Any]

MAX_LISTED_LINKS = 6  # More links are summarised.
COMMON_FIELDS = frozenset({"seq", "time_s", "kind", "decision"})
# Events between decisions.
OBSERVATION_KINDS = frozenset(
    {"trust", "grant", "doubt", "reach", "waiting", "quarantine"}
    | {"main_process", "main_process_stays"}
)
# Events that belong to a decision, and the key under which it lists their texts.
LISTED_KINDS = {
    "trial": "trials",
    "handover": "handovers",
    **dict.fromkeys(("kept", "peak_memory", "compression"), "kept"),
}


def explain(events: Iterable[Event]) -> list[dict[str, Any]]:
    """Collect each decision of a log with its cause, inputs, options, reasons and outcome.

    Each rejected option has a field `slower`, which is the fraction of the chosen goodput that it
    was predicted to lose. It is negative for a faster option, and None if unknown.

    `outcome` is the last comparison of prediction and measurement, or None if nothing was measured.
    A resumed run may repeat decision numbers, so an outcome belongs to the latest decision with its
    number.

    `before` lists what was observed about agents and links since the previous decision, and `since`
    lists what was observed after the last one.

    >>> option = {"strategy": "chain(Reduce())", "shares": {"pi": 8}, "round_s": 0.1}
    >>> decision = {"kind": "decision", "number": 1, "cause": "first plan", "chosen": option}
    >>> outcome = {"kind": "outcome", "decision": 1, "error": 0.05}
    >>> explain([decision, outcome])[0]["outcome"]
    {'error': 0.05}
    """
    explained: list[dict[str, Any]] = []
    latest_by_number: dict[Any, dict[str, Any]] = {}
    observations: list[str] = []
    is_assumed: dict[str, bool] = {}  # by link
    for event in events:
        kind = event.get("kind")
        if kind == "link":
            is_assumed[f"{event.get('a')} to {event.get('b')}"] = bool(event.get("assumed"))
        elif kind == "decision":
            if assumed := [link for link, is_so in is_assumed.items() if is_so]:
                links = format_names(assumed)
                observations.append(f"The bandwidth from {links} is assumed, and not measured yet.")
            entry = {**_decision_entry(event), "before": observations, "since": []}
            latest_by_number[event.get("number")] = entry
            explained.append(entry)
            observations = []
        elif kind in OBSERVATION_KINDS:
            observations.append(_describe_observation(event))
        elif event.get("decision") in latest_by_number:
            entry = latest_by_number[event["decision"]]
            if kind in ("outcome", "noise"):
                entry[kind] = {k: value for k, value in event.items() if k not in COMMON_FIELDS}
            elif kind in LISTED_KINDS:
                entry[LISTED_KINDS[kind]].append(event.get("text", ""))
    if explained:
        explained[-1]["since"] = observations
    return explained


def describe_decisions(explained: Iterable[Mapping[str, Any]]) -> list[str]:
    """Format the result of `explain` as lines of text, with a blank line between decisions.

    >>> outcome = {"predicted_round_s": 0.118, "achieved_round_s": 0.124}
    >>> decision = {"number": 1, "cause": "first plan", "chosen": {}, "outcome": outcome}
    >>> describe_decisions([decision])[-1]
    'Outcome: a round took 124 ms, 5% longer than the predicted 118 ms.'
    """
    return [printable(line) for each in explained for line in ("", *_decision_lines(each))][1:]


def explain_ranks(events: Iterable[Event], kind: str = "ranks") -> list[dict[str, Any]]:
    """Collect each placement of real ranks with its reasons, or each one of "roles"."""
    placements = (event for event in events if event.get("kind") == kind)
    return [{k: v for k, v in each.items() if k not in COMMON_FIELDS} for each in placements]


def describe_ranks(placements: Iterable[Mapping[str, Any]]) -> list[str]:
    """Format the result of `explain_ranks` as lines of text.

    >>> describe_ranks([{"text": "pi runs rank 0", "reasons": ["It is alone."]}])
    ['Placement 1: pi runs rank 0.', '- It is alone.']
    """
    lines = []
    for number, each in enumerate(placements, 1):
        lines += [f"Placement {number}: {each['text']}.", *(f"- {r}" for r in each["reasons"])]
    return [*map(printable, lines)]


def _decision_entry(event: Event) -> dict[str, Any]:
    chosen = dict(event.get("chosen") or {})
    return {
        "number": event.get("number"),
        "cause": event.get("cause", ""),
        "inputs": dict(event.get("world") or {}),
        "chosen": chosen,
        "rejected": [
            {**option, "slower": _slowdown(option, chosen)}
            for option in event.get("rejected") or ()
        ],
        "reasons": list(event.get("reasons") or ()),
        "outcome": None,
        "noise": None,
        "handovers": [],
        "trials": [],
        "kept": [],
    }


def _slowdown(option: Event, chosen: Event) -> float | None:
    goodput = option.get("goodput_per_s")
    chosen_goodput = chosen.get("goodput_per_s")
    return None if goodput is None or not chosen_goodput else 1 - goodput / chosen_goodput


def _decision_lines(decision: Event) -> Iterator[str]:
    inputs = decision.get("inputs") or {}
    noise = decision.get("noise") or {}
    chosen = decision["chosen"]
    rejected = decision.get("rejected") or ()
    if len(shares := chosen.get("shares") or ()) == 1:  # Other strategies would read the same.
        rejected = [each for each in rejected if each.get("shares") != shares]
    yield f"Decision {decision['number']}: {decision['cause'] or 'no cause was recorded'}."
    yield from _section("Observed before", decision.get("before"))
    strategy = str(chosen.get("strategy"))
    expression = f" The full strategy is {strategy}." if strategy.startswith("chain(") else ""
    yield f"Chosen: {_describe_plan(chosen)}.{expression}"
    yield from _section("Reasons", map(with_strategy_names, decision.get("reasons") or ()))
    yield from _section("Handed over", decision.get("handovers"))
    measurements = [
        *_describe_devices(inputs.get("devices") or (), inputs.get("batch")),
        *_describe_links(inputs.get("links") or ()),
    ]
    if sync_s := inputs.get("meeting_s"):
        measurements.append(f"Each synchronisation takes an extra {format_duration(sync_s)}")
    yield from _section("Estimates", measurements)
    yield from _section(
        "Alternatives, by training progress per second", map(_describe_rejected, rejected)
    )
    yield f"Outcome: {_describe_outcome(decision.get('outcome'))}."
    yield from _section("Trials", decision.get("trials"))
    yield from _section("Measured", [*decision.get("kept", ()), *filter(None, [noise.get("text")])])
    yield from _section("Observed since", decision.get("since"))


def _section(heading: str, texts: Iterable[object] | None) -> list[str]:
    items = [f"  - {str(text).rstrip('.')}." for text in texts or ()]
    return [f"{heading}:", *items] if items else []


def _describe_observation(event: Event) -> str:
    if event.get("kind") != "trust":
        return str(event.get("text", ""))
    name, trust, reason = (event.get(key) for key in ("member", "trust", "reason"))
    return f"the weight of {name} is now {trust:.2g}: {reason}" if trust else f"{name}: {reason}"


def _describe_devices(devices: Sequence[Event], batch: int | None) -> Iterator[str]:
    """Yield one line per agent, or one line per group of equal agents if there are many."""
    if len(devices) <= MAX_LISTED:
        yield from (_describe_device(device, batch) for device in devices)
        return
    alike: dict[str, list[Event]] = {}
    for device in devices:
        alike.setdefault(_describe_device({**device, "name": ""}, batch), []).append(device)
    for group in islice(alike.values(), MAX_LISTED):
        name = format_names([str(device.get("name", "an agent")) for device in group])
        yield _describe_device({**group[0], "name": name}, batch)
    if len(alike) > MAX_LISTED:
        yield (
            f"{len(alike) - MAX_LISTED:,} more kinds of agents are not listed, out of "
            f"{len(devices):,} agents"
        )


def _describe_device(device: Event, batch: int | None) -> str:
    name = device.get("name", "an agent")
    a_s, c_s, max_batch = (device.get(k) for k in ("overhead_s", "per_sample_s", "max_batch"))
    if a_s is None or c_s is None:
        return f"{name}: not measured"
    text = f"{name}: {format_duration(a_s)} per step plus {format_duration(c_s)} per sample"
    solo_batch = min(filter(None, (batch, max_batch)), default=0)
    if solo_batch and a_s + c_s * solo_batch > 0:
        solo_per_s = solo_batch / (a_s + c_s * solo_batch)
        text += f", or {format_number(solo_per_s)} samples/s alone at batch size {solo_batch:,}"
    if device.get("is_assumed"):
        text += ". These times are another agent's, and not measured yet"
    if max_batch and max_batch < UNLIMITED_BATCH:
        text += f". At most {max_batch:,} samples fit into memory"
    return text


def _describe_links(links: Sequence[Event]) -> Iterator[str]:
    measured = [link for link in links if None not in _link_speed(link)]
    if len(measured) <= MAX_LISTED_LINKS:
        for link in measured:
            latency_s, bytes_per_s = _link_speed(link)
            yield (
                f"Link from {link.get('a')} to {link.get('b')}: "
                f"{format_number(bytes_per_s / 1e6)} MB/s, latency {format_duration(latency_s)}"
            )
        return
    latencies_s, speeds = zip(*map(_link_speed, measured), strict=True)
    yield (
        f"{len(measured)} links: {format_number(min(speeds) / 1e6)} to "
        f"{format_number(max(speeds) / 1e6)} MB/s, latency {format_duration(min(latencies_s))} to "
        f"{format_duration(max(latencies_s))}."
    )


def _link_speed(link: Event) -> tuple[Any, Any]:
    return link.get("latency_s"), link.get("bytes_per_s")


def _describe_plan(option: Event) -> str:
    plan = describe_plan(str(option.get("strategy", "")), option.get("shares") or {})
    return plan or "no plan was recorded"


def _describe_rejected(option: Event) -> str:
    agents = [name for name, share in (option.get("shares") or {}).items() if share]
    subject = capitalize(strategy_name(str(option.get("strategy", "an unnamed strategy"))))
    if len(agents) == 1:
        subject = f"Training on {agents[0]} alone"
    elif agents:
        subject += f" on {format_names(agents)}"
    if option.get("refused"):
        return f"{subject} is impossible: {option['refused']}"
    if (slower := option.get("slower")) is None:
        return subject
    text = f"{subject} would be {relative_speed(1 - slower)}"
    if (per_s := option.get("throughput_per_s")) is not None:
        text += f". It would process {format_number(per_s)} samples/s"
        if option.get("exchange_s") and option.get("round_s"):
            text += f" and spend {communication_time(option['exchange_s'], option['round_s'])}"
    return text


def _describe_outcome(outcome: Event | None) -> str:
    names = ("predicted_round_s", "achieved_round_s", "achieved_per_s")
    predicted_s, achieved_s, per_s = map((outcome or {}).get, names)
    if not predicted_s or achieved_s is None:
        return f"it reached {format_number(per_s)} samples/s" if per_s else "not measured"
    error = achieved_s / predicted_s - 1
    took = f"a round took {format_duration(achieved_s)}"
    if round(100 * error) == 0:
        return f"{took}, as predicted"
    difference = f"{abs(error):.0%} {'longer' if error > 0 else 'shorter'}"
    return f"{took}, {difference} than the predicted {format_duration(predicted_s)}"
