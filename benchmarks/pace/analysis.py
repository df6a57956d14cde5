"""Computes when each accelerator works and why it waits, from its log and the run's events."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from itertools import pairwise

from benchmarks.common.report import Row, select

Span = tuple[float, float]
CAUSES = ("input", "exchange", "evaluation", "start", "other")
PASSES = ("forward", "backward", "evaluation")


def merged(spans: Iterable[Span]) -> list[Span]:
    """Return sorted spans that cover the same times without overlapping."""
    found: list[Span] = []
    for start_s, stop_s in sorted(spans):
        if found and start_s <= found[-1][1]:
            found[-1] = found[-1][0], max(stop_s, found[-1][1])
        else:
            found.append((start_s, stop_s))
    return found


def covered_s(spans: Iterable[Span], window: Span) -> float:
    """Return how much of a window lies within any of the spans."""
    low_s, high_s = window
    inside = ((max(a, low_s), min(b, high_s)) for a, b in spans if a < high_s and b > low_s)
    return sum(stop_s - start_s for start_s, stop_s in merged(inside))


def span_of(interval: Row) -> Span:
    return interval["start_s"], interval["stop_s"]


def useful_work(intervals: Sequence[Row], planned_s: float) -> list[Row]:
    """Leave out the probes of a device, which precede the first plan or train a copy of the model.

    An input belongs to the pass after it, and an optimizer step to the pass before it.
    """
    later = [each for each in intervals if each["start_s"] >= planned_s]
    later.sort(key=span_of)
    samples = Counter[int]()
    for each in select(later, kind="backward"):
        samples[each["model"]] += each["samples"]
    trained = max(samples, key=samples.__getitem__, default=None)
    useful: list[Row] = []
    inputs: list[Row] = []
    is_useful = False
    for each in later:
        if each["kind"] == "input":
            inputs.append(each)
            continue
        if each["kind"] in PASSES:
            is_useful = each["kind"] == "evaluation" or each["model"] == trained
        if is_useful:
            useful += [*inputs, each]
        inputs = []
    return useful


def epoch_ends_s(steps: Iterable[Row], num_train: int, epochs: int) -> list[float]:
    """Return when the backward passes of all devices have covered each epoch's samples."""
    ends_s: list[float] = []
    total = 0
    for step in sorted(steps, key=lambda each: each["stop_s"]):
        total += step["samples"]
        if total >= (len(ends_s) + 1) * num_train and len(ends_s) < epochs:
            ends_s.append(step["stop_s"])
    return ends_s


def with_evaluations_s(ends_s: Sequence[float], work: Sequence[Row]) -> list[float]:
    """Move the end of each epoch behind the evaluation that precedes the next step."""
    steps_s = [each["start_s"] for each in select(work, kind="forward")]
    scored_s = [each["stop_s"] for each in select(work, kind="evaluation")]
    moved_s = []
    for end_s in ends_s:
        next_s = min((start_s for start_s in steps_s if start_s >= end_s), default=math.inf)
        moved_s.append(max([end_s, *(stop_s for stop_s in scored_s if stop_s <= next_s)]))
    return moved_s


def logged_pauses(events: Sequence[Row]) -> list[Span]:
    """Return when a run evaluated, saved its best weights, or paused for a checkpoint."""
    spans: list[Span] = []
    scored_s = None
    for event in events:
        start_s = event["time_s"] - (event.get("seconds") or 0.0)
        if event["kind"] == "scores":
            spans.append((start_s, scored_s := event["time_s"]))
        elif event["kind"] == "best" and scored_s is not None:
            spans.append((scored_s, event["time_s"]))
        elif event["kind"] == "checkpoint":
            spans.append((start_s, start_s + (event.get("pause_s") or 0.0)))
    return merged(spans)


def pauses(work: Sequence[Row], logged: Sequence[Span]) -> list[Span]:
    """Return when a device paused for evaluating and saving.

    If a device trains on beside a logged pause, its gaps within that pause have other causes.
    Without a log, the gaps beside its own evaluation passes count.
    """
    passes = [each for each in work if each["kind"] in PASSES]
    if not logged:
        pairs = (pair for pair in pairwise(passes) if select(pair, kind="evaluation"))
        return [(before["stop_s"], after["start_s"]) for before, after in pairs]
    steps = [span_of(each) for each in select(passes, kind="forward")]
    return [(a, b) for a, b in logged if sum(a < start_s < b for start_s, _ in steps) <= 1]


def gaps_before(work: Sequence[Row], *kinds: str) -> list[Span]:
    pairs = ((before, after) for before, after in pairwise(work) if after["kind"] in kinds)
    return [(before["stop_s"], after["start_s"]) for before, after in pairs]


def reported_waits_s(work: Sequence[Row], reports: Sequence[Row], window: Span) -> dict[str, float]:
    """Return the waits that an agent has reported, each spread over the time since the last one.

    If no report has `input_s`, the device's idle time within steps counts as input.
    """
    steps = [span_of(each) for each in work if each["kind"] != "evaluation"]
    waits_s = {"input": 0.0, "exchange": 0.0}
    spans = pairwise([steps[0][0], *(each["time_s"] for each in reports)])
    within_steps_s = 0.0
    for report, span in zip(reports, spans, strict=True):
        if not (overlap_s := covered_s([span], window)):
            continue
        fraction = overlap_s / (span[1] - span[0])
        sync_s = report.get("sync_s", 0.0)
        waits_s["exchange"] += fraction * (report.get("exchange_s", 0.0) + sync_s)
        waits_s["input"] += fraction * (report.get("input_s", 0.0) + report.get("transfer_s", 0.0))
        within_steps_s += fraction * (report.get("compute_s", 0.0) - sync_s)
    if not any("input_s" in report for report in reports):
        waits_s["input"] += max(0.0, within_steps_s - covered_s(steps, window))
    return waits_s


def shares(
    work: Sequence[Row], reports: Sequence[Row], known: Mapping[str, Sequence[Span]], window: Span
) -> dict[str, float]:
    """Divide a window into the device's work and the causes of its waits, as fractions.

    The causes in `known` take their idle times in order, and `reports` explain the rest.
    """
    length_s = window[1] - window[0]
    spans = [span_of(each) for each in work]
    seconds = {"works": covered_s(spans, window)}
    for cause, more in known.items():
        spans += more
        seconds[cause] = covered_s(spans, window) - sum(seconds.values())
    if reports:
        waits_s = reported_waits_s(work, reports, window)
        # An agent may also wait while its device still works, so its reports can exceed the gaps.
        scale = min(1.0, (length_s - sum(seconds.values())) / (sum(waits_s.values()) or 1.0))
        seconds |= {cause: scale * wait_s for cause, wait_s in waits_s.items()}
    seconds["other"] = length_s - sum(seconds.values())
    return {key: max(0.0, seconds.get(key, 0.0) / length_s) for key in ("works", *CAUSES)}


def positions(work: Iterable[Row]) -> dict[str, int]:
    """Count what an encoder computed in training, and what padding each batch would need."""
    passes = [each for each in select(work, kind="forward") if "positions" in each]
    return {
        "positions": sum(each["positions"] for each in passes),
        "positions_on_gpu": sum(each["positions"] * each["on_gpu"] for each in passes),
        "padded_positions": sum(each["texts"] * each["longest"] for each in passes),
        "tokens": sum(each["tokens"] for each in passes),
    }


def _host_of(report: Row, names: Sequence[str]) -> str:
    return report["member"] if report["member"] in names else names[0]


def summarize_run(
    devices: Mapping[str, Sequence[Row]],
    events: Sequence[Row],
    command: Span,
    num_train: int,
    epochs: int,
) -> Row:
    """Summarize a run. An agent that is not named after a host runs on the first one.

    Raises:
        ValueError: If the devices have not trained on the samples of all epochs.
    """
    plans = select(events, kind="decision")
    planned_s = plans[0]["time_s"] if plans else command[0]
    works = {name: useful_work(intervals, planned_s) for name, intervals in devices.items()}
    everything = [each for work in works.values() for each in work]
    steps = select(everything, kind="backward")
    num_trained = sum(each["samples"] for each in steps)
    if len(ends_s := epoch_ends_s(steps, num_train, epochs)) < epochs:
        raise ValueError(
            f"The devices trained on {num_trained} of {epochs * num_train} samples. Pass --keep, "
            "and check the logs."
        )
    first_s = min(each["start_s"] for each in select(everything, kind="forward"))
    last_s = max(each["stop_s"] for each in steps)
    ends_s = with_evaluations_s(ends_s, everything)
    windows = {f"epoch {n}": span for n, span in enumerate(pairwise([first_s, *ends_s]), 1)}
    if epochs > 1:
        windows["later epochs"] = ends_s[0], ends_s[-1]
    windows["command"] = command
    logged = logged_pauses(events)
    found = {}
    longest_s = 0.0
    for name, work in works.items():
        own_s = min((each["start_s"] for each in select(work, kind="forward")), default=last_s)
        reports = [e for e in select(events, kind="work") if _host_of(e, [*devices]) == name]
        reports = [e for e in reports if e["time_s"] > own_s and own_s < last_s]
        known = {"start": [(command[0], own_s)]}
        known["evaluation"] = [*pauses(work, logged), (last_s, command[1])]
        if not reports:
            known["input"] = gaps_before(work, "input", "forward")
            known["exchange"] = gaps_before(work, "optimizer") if len(devices) > 1 else []
        found[name] = {key: shares(work, reports, known, span) for key, span in windows.items()}
        if own_s < last_s:
            found[name]["training"] = shares(work, reports, known, (own_s, last_s))
        gaps = gaps_before(work, "input", "forward", "backward", "optimizer", "evaluation")
        longest_s = max([longest_s, *(b - a for a, b in gaps if own_s < a and b < last_s)])
    losses = [each["metrics"].get("test_loss") for each in select(events, kind="scores")]
    return {
        "shares": found,
        "start_s": first_s - command[0],
        "epochs_s": [stop_s - start_s for start_s, stop_s in pairwise([first_s, *ends_s])],
        "whole_s": command[1] - command[0],
        "samples": num_trained,
        "longest_pause_s": longest_s,
        "test_loss": losses[-1] if losses else None,
        "strategy": plans[-1]["chosen"].get("strategy") if plans else None,
        **positions(everything),
    }
