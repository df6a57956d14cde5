"""Explains the decisions in an event log: the estimates, the alternatives and the outcome."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import Any

from coterie.planner.listing import format_names, format_shares
from coterie.runs.event_text import MAX_LISTED, format_duration, format_number, printable
from coterie.world import UNLIMITED_BATCH

Event = Mapping[str, Any]

MAX_LISTED_LINKS = 6  # more are summarised
COMMON_FIELDS = frozenset({"seq", "time_s", "kind", "decision"})
# Events between decisions.
OBSERVATION_KINDS = frozenset({"trust", "grant", "doubt", "reach", "waiting", "quarantine"})
# Events that belong to a decision, and the key under which it lists their texts.
LISTED_KINDS = {"trial": "trials", "handover": "handovers", "kept": "kept"}


def explain(events: Iterable[Event]) -> list[dict[str, Any]]:
    """Every decision of a log: number, cause, inputs, chosen, rejected, reasons and outcome.

    Each rejected option has a field `slower`: the fraction of the chosen goodput that it was
    predicted to lose (negative if it was predicted to be faster, None if unknown). `outcome` is the
    last comparison of prediction and measurement, with an `error` relative to the prediction; None
    before anything was measured. A resumed run may repeat decision numbers: an outcome belongs to
    the latest decision with its number. `before` lists the observations of members and links since
    the previous decision, `since` those after the last decision.

    >>> option = {"strategy": "chain(Reduce())", "shares": {"pi": 8}, "round_s": 0.1}
    >>> decision = {"kind": "decision", "number": 1, "cause": "first plan", "chosen": option}
    >>> outcome = {"kind": "outcome", "decision": 1, "error": 0.05}
    >>> explain([decision, outcome])[0]["outcome"]
    {'error': 0.05}
    """
    explained: list[dict[str, Any]] = []
    latest_by_number: dict[Any, dict[str, Any]] = {}
    observations: list[str] = []
    for event in events:
        kind = event.get("kind")
        if kind == "decision":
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
    """The results of `explain` in sentences.

    >>> outcome = {"predicted_round_s": 0.118, "achieved_round_s": 0.124}
    >>> decision = {"number": 1, "cause": "first plan", "chosen": {}, "outcome": outcome}
    >>> describe_decisions([decision])[-1]
    'Outcome: predicted 118 ms a round, measured 124 ms: 5 % longer than predicted.'
    """
    return [printable(line) for decision in explained for line in _decision_lines(decision)]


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
    goodput, chosen_goodput = option.get("goodput_per_s"), chosen.get("goodput_per_s")
    return None if goodput is None or not chosen_goodput else 1 - goodput / chosen_goodput


def _decision_lines(decision: Event) -> Iterator[str]:
    inputs, noise = decision.get("inputs") or {}, decision.get("noise") or {}
    yield f"Decision {decision['number']}: {decision['cause'] or 'no cause was recorded'}."
    yield from _labelled("Observed before", decision.get("before"))
    yield from _describe_devices(inputs.get("devices") or (), inputs.get("batch"))
    yield from _describe_links(inputs.get("links") or ())
    if sync_s := inputs.get("meeting_s"):
        yield f"A synchronisation takes {format_duration(sync_s)} longer than predicted."
    chosen = decision["chosen"]
    yield f"Chosen: {_describe_option(chosen)}{_describe_rates(chosen)}."
    yield from _labelled("Because", decision.get("reasons"))
    yield from _labelled("Handed over", decision.get("handovers"))
    yield from map(_describe_rejected, decision.get("rejected") or ())
    yield _describe_outcome(decision.get("outcome"))
    yield from _labelled("Tried", decision.get("trials"))
    yield from _labelled("Measured", decision.get("kept"))
    yield from _labelled("Measured", [noise["text"]] if noise.get("text") else ())
    yield from _labelled("Observed since", decision.get("since"))


def _labelled(label: str, texts: Iterable[object] | None) -> Iterator[str]:
    return (f"{label}: {str(text).rstrip('.')}." for text in texts or ())


def _describe_observation(event: Event) -> str:
    """The event's own text; for a member's weight a sentence."""
    if event.get("kind") != "trust":
        return str(event.get("text", ""))
    name, trust, reason = (event.get(key) for key in ("member", "trust", "reason"))
    return f"samples of {name} count for {trust:.2g}: {reason}" if trust else f"{name}: {reason}"


def _describe_devices(devices: Sequence[Event], batch: int | None) -> Iterator[str]:
    """One line for each device; if they are many, one for all that are alike."""
    if len(devices) <= MAX_LISTED:
        yield from (_describe_device(device, batch) for device in devices)
        return
    alike: dict[str, list[Event]] = {}
    for device in devices:
        alike.setdefault(_describe_device({**device, "name": ""}, batch), []).append(device)
    for group in islice(alike.values(), MAX_LISTED):
        name = format_names([str(device.get("name", "a device")) for device in group])
        yield _describe_device({**group[0], "name": name}, batch)
    if len(alike) > MAX_LISTED:
        yield f"Estimated: {len(alike) - MAX_LISTED:,} more kinds of devices, of {len(devices):,}."


def _describe_device(device: Event, batch: int | None) -> str:
    name = device.get("name", "a device")
    a_s, c_s, max_batch = (device.get(k) for k in ("overhead_s", "per_sample_s", "max_batch"))
    if a_s is None or c_s is None:
        return f"Estimated: {name}: not measured."
    text = f"Estimated: {name}: {format_duration(a_s)} a step + {format_duration(c_s)} a sample"
    solo_batch = min(filter(None, (batch, max_batch)), default=0)
    if solo_batch and a_s + c_s * solo_batch > 0:
        solo_per_s = solo_batch / (a_s + c_s * solo_batch)
        text += f", {format_number(solo_per_s)} samples/s alone at a batch of {solo_batch:,}"
    if max_batch and max_batch < UNLIMITED_BATCH:
        text += f", at most {max_batch:,} samples at once"
    return f"{text}."


def _describe_links(links: Sequence[Event]) -> Iterator[str]:
    measured = [link for link in links if None not in _link_speed(link)]
    if len(measured) <= MAX_LISTED_LINKS:
        for link in measured:
            latency_s, bytes_per_s = _link_speed(link)
            yield (
                f"Estimated: {link.get('a')} to {link.get('b')}: "
                f"{format_number(bytes_per_s / 1e6)} MB/s, latency {format_duration(latency_s)}."
            )
        return
    latencies_s, speeds = zip(*map(_link_speed, measured), strict=True)
    yield (
        f"Estimated: {len(measured)} links: {format_number(min(speeds) / 1e6)} to "
        f"{format_number(max(speeds) / 1e6)} MB/s, latency {format_duration(min(latencies_s))} to "
        f"{format_duration(max(latencies_s))}."
    )


def _link_speed(link: Event) -> tuple[Any, Any]:
    return link.get("latency_s"), link.get("bytes_per_s")


def _describe_option(option: Event) -> str:
    shares = {member: share for member, share in (option.get("shares") or {}).items() if share}
    members = f" on {format_shares(shares)}" if shares else ""
    return f"{option.get('strategy', 'an unnamed strategy')}{members}"


def _describe_rates(option: Event) -> str:
    """The predictions for an option, after a colon; empty if there are none."""
    round_s, exchange_s = option.get("round_s"), option.get("exchange_s")
    throughput, goodput = option.get("throughput_per_s"), option.get("goodput_per_s")
    parts = (
        f"{format_duration(round_s)} a round" if round_s is not None else "",
        f"{format_duration(exchange_s)} of it synchronisation" if exchange_s is not None else "",
        f"{format_number(throughput)} samples/s" if throughput is not None else "",
        f"goodput {format_number(goodput)} samples/s" if goodput is not None else "",
    )
    listed = ", ".join(filter(None, parts))
    return f": predicted {listed}" if listed else ""


def _describe_rejected(option: Event) -> str:
    if option.get("refused"):
        return f"Impossible: {_describe_option(option)}: {str(option['refused']).rstrip('.')}."
    slower = option.get("slower")
    if slower is None:
        comparison = ""
    elif round(abs(slower) * 100) == 0:
        comparison = ", as fast as the chosen"
    else:
        comparison = (
            f", {abs(slower) * 100:.0f} % {'slower' if slower > 0 else 'faster'} than the chosen"
        )
    return f"Rejected: {_describe_option(option)}{_describe_rates(option)}{comparison}."


def _describe_outcome(outcome: Event | None) -> str:
    names = ("predicted_round_s", "achieved_round_s", "achieved_per_s")
    predicted_s, achieved_s, per_s = map((outcome or {}).get, names)
    if not predicted_s or achieved_s is None:
        return f"Outcome: {f'{format_number(per_s)} samples/s' if per_s else 'not measured yet'}."
    percent = (achieved_s / predicted_s - 1) * 100
    comparison = f"{abs(percent):.0f} % {'longer' if percent > 0 else 'shorter'} than predicted"
    return (
        f"Outcome: predicted {format_duration(predicted_s)} a round, measured "
        f"{format_duration(achieved_s)}: {comparison if round(abs(percent)) else 'as predicted'}."
    )
