"""Derives times to a target, prediction errors and reaction times from event logs."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import pairwise
from statistics import median
from typing import Any

from coterie.planner.partition.batch_shares import (
    dynamic_step_shares,
    exact_shares,
    step_s,
    uniform_batch,
)
from coterie.rounds.coordinator.state.run_report import world_from_event
from coterie.world import Device

Record = Mapping[str, Any]

MIN_ROUNDS = 3  # needed to time a plan
ASYNCHRONOUS = ("Push(", "Merge(")  # these transforms mark an asynchronous strategy
NEAR = 0.10  # shares within this fraction of the optimum count as recovered


def met_s(points: Sequence[Sequence[float]], target: float) -> float | None:
    """Return when a curve of (seconds, loss) first reaches the target, or None.

    Losses fall about linearly in log time, so the curve is interpolated that way after the first
    point.

    >>> round(met_s([(0.0, 4.0), (1.0, 3.0), (4.0, 2.0)], 2.5), 6)
    2.0
    >>> met_s([(0.0, 4.0), (1.0, 3.0)], 3.5), met_s([(0.0, 4.0)], 3.5)
    (0.5, None)
    """
    for (left_s, loss), (right_s, next_loss) in pairwise(points):
        if next_loss <= target:
            part = (loss - target) / (loss - next_loss) if loss > target else 0.0
            if left_s <= 0:
                return float(right_s * part)
            return float(left_s * (right_s / left_s) ** part)
    return None


def plans(events: Sequence[Record]) -> list[dict[str, Any]]:
    """List each plan of a run with its predicted and achieved seconds per round.

    Evaluations are left out. `achieved_s` is None for plans with fewer than `MIN_ROUNDS` rounds.

    >>> def event(kind, time_s, **fields): return {"kind": kind, "time_s": time_s, **fields}
    >>> chosen = {"strategy": "chain(Reduce())", "shares": {"a": 8}, "round_s": 1.0}
    >>> work = [event("work", 2.0 + k, member="a", last_round=1 + k) for k in range(5)]
    >>> scores = event("scores", 3.5, seconds=0.4)
    >>> [plan] = plans([event("decision", 1.0, cause="first plan", chosen=chosen), *work, scores])
    >>> plan["promised_s"], round(plan["achieved_s"], 3), plan["num_rounds"]
    (1.0, 0.9, 4)
    """
    decided = [event for event in events if event["kind"] == "decision"]
    ends = [*(event["time_s"] for event in decided[1:]), float("inf")]
    found = []
    for decision, end_s in zip(decided, ends, strict=True):
        chosen = decision["chosen"]
        num_rounds, achieved_s = _rounds(events, decision["time_s"], end_s)
        if any(exchange in chosen["strategy"] for exchange in ASYNCHRONOUS):
            num_rounds, achieved_s = _pushed_rounds(events, decision, end_s)
        found.append(
            {
                "at_s": decision["time_s"] - decided[0]["time_s"],
                "cause": decision.get("cause", ""),
                "strategy": chosen["strategy"],
                "shares": dict(chosen["shares"]),
                "promised_s": chosen["round_s"],
                "achieved_s": achieved_s if num_rounds >= MIN_ROUNDS else None,
                "num_rounds": num_rounds,
            }
        )
    return found


def _rounds(events: Sequence[Record], start_s: float, end_s: float) -> tuple[int, float | None]:
    """Return the number of rounds reported between two times, and the seconds per round."""
    here = [event for event in events if start_s < event["time_s"] < end_s]
    paces: list[tuple[int, float]] = []
    for member in {event["member"] for event in here if event["kind"] == "work"}:
        own = [e for e in here if e["kind"] == "work" and e["member"] == member]
        first_s, last_s = own[0]["time_s"], own[-1]["time_s"]
        num = own[-1]["last_round"] - own[0]["last_round"]
        scored = [e["seconds"] for e in here if e["kind"] == "scores"]
        between = [e["time_s"] for e in here if e["kind"] == "scores"]
        rested_s = sum(s for s, t in zip(scored, between, strict=True) if first_s < t < last_s)
        if num > 0:
            paces.append((num, (last_s - first_s - rested_s) / num))
    if not paces:
        return 0, None
    return max(num for num, _ in paces), median(seconds for _, seconds in paces)


def _pushed_rounds(
    events: Sequence[Record], decision: Record, end_s: float
) -> tuple[int, float | None]:
    """Count asynchronous rounds by their samples, since the log numbers every push separately."""
    here = [e for e in events if _is_work(e, decision["time_s"], end_s)]
    num_samples, samples_per_s = 0, 0.0
    for member in {event["member"] for event in here}:
        first, *later = (event for event in here if event["member"] == member)
        if later and later[-1]["time_s"] > first["time_s"]:
            num = sum(event["num_samples"] for event in later)
            num_samples += num
            samples_per_s += num / (later[-1]["time_s"] - first["time_s"])
    per_round = decision["chosen"]["samples_per_round"]
    return int(num_samples / per_round), per_round / samples_per_s if samples_per_s else None


def error(plan: Record) -> float | None:
    """Return the relative error of a plan's predicted round time.

    >>> error({"promised_s": 1.1, "achieved_s": 1.0}), error({"achieved_s": None})
    (0.10000000000000009, None)
    """
    achieved_s = plan["achieved_s"]
    return abs(plan["promised_s"] / achieved_s - 1) if achieved_s else None


def judged(outcome: Record) -> dict[str, float | None]:
    """Return the prediction errors of a run's first plan and of its last timed plan."""
    errors = [error(plan) for plan in outcome.get("plans", ())]
    known = [each for each in errors if each is not None]
    return {"first": errors[0] if errors else None, "last": known[-1] if known else None}


# -- adapting ------------------------------------------------------------------------------------


def recovered(
    events: Sequence[Record], changed_s: float, host: str, factor: float
) -> dict[str, Any]:
    """Measure how long after a slowdown the batch shares were near the optimum again.

    The optimum uses the earlier speed estimates, with that of `host` divided by `factor`.
    """
    before = [e for e in events if e["kind"] == "decision" and e["time_s"] <= changed_s][-1]
    world = world_from_event(before["world"])
    devices = tuple(slower(d, factor) if d.name == host else d for d in world.devices)
    done = done_by(events, changed_s)
    found: dict[str, Any] = {"rounds": None, "seconds": None, "shares": None, "over_at_last": None}
    for block in (e for e in events if e["kind"] == "block" and e["time_s"] > changed_s):
        found["over_at_last"] = over_best(block, world.batch, devices)
        if found["over_at_last"] <= NEAR and found["rounds"] is None:
            found["rounds"] = max(0, block["first_round"] - done - 1)
            found["seconds"], found["shares"] = block["time_s"] - changed_s, block["shares"]
    return found


def over_best(block: Record, total: int, devices: Sequence[Device]) -> float:
    """Return how much longer a block's step takes than one with optimal shares.

    A block that names a batch size is compared with the best plan in which slow agents take fewer
    steps.

    >>> devices = [Device("a", 0.0, 0.25, 64), Device("b", 0.0, 0.75, 64)]
    >>> over_best({"shares": {"a": 4, "b": 4}}, 8, devices)
    1.0
    >>> over_best({"shares": {"a": 6, "b": 2}, "batch": 6}, 8, devices)
    0.0
    """
    if not block.get("batch"):
        best_s = step_s(exact_shares(total, devices), devices)
        return step_s(block["shares"], devices) / best_s - 1
    best_s = _paced_s(dynamic_step_shares(total, devices), uniform_batch(total, devices), devices)
    return _paced_s(block["shares"], block["batch"], devices) / best_s - 1


def _paced_s(shares: Mapping[str, int], batch: int, devices: Sequence[Device]) -> float:
    return max(shares.get(d.name, 0) / batch * d.step_s(batch) for d in devices)


def done_by(events: Sequence[Record], at_s: float) -> int:
    """Estimate the rounds completed by a time, extrapolating from the last two reports.

    >>> work = {"kind": "work", "member": "a"}
    >>> told = [{**work, "time_s": float(k), "last_round": 2 * k} for k in (1, 2)]
    >>> done_by(told, 3.75)
    7
    """
    told = [(e["last_round"], e["time_s"]) for e in events if _is_work(e, 0.0, at_s)]
    if not told:
        return 0
    last, last_s = max(told)
    before = [(number, time_s) for number, time_s in told if number < last]
    if not before:
        return int(last)
    number, time_s = max(before)
    return int(last + (at_s - last_s) * (last - number) / (last_s - time_s))


def slower(device: Device, factor: float) -> Device:
    """Return a device whose steps take `factor` times as long.

    >>> slower(Device("a", 0.5, 0.25, 8), 3.0).step_s(2)
    3.0
    """
    return replace(
        device,
        overhead_s=device.overhead_s * factor,
        per_sample_s=device.per_sample_s * factor,
    )


def per_s(events: Sequence[Record], start_s: float, end_s: float) -> float:
    """Return the samples per second that agents reported between two times.

    >>> work = {"kind": "work", "num_samples": 30, "last_round": 1}
    >>> per_s([{**work, "time_s": 1.0}, {**work, "time_s": 9.0}], 0.0, 5.0)
    6.0
    """
    num = sum(e["num_samples"] for e in events if _is_work(e, start_s, end_s))
    return float(num / max(1e-9, end_s - start_s))


def switched(events: Sequence[Record], changed_s: float) -> dict[str, Any]:
    """Find the first plan after a change that uses another strategy or other agents."""

    def told(decision: Record) -> str:
        chosen = decision["chosen"]
        return f"{chosen['strategy']} on {', '.join(sorted(chosen['shares']))}"

    decided = [event for event in events if event["kind"] == "decision"]
    before = [event for event in decided if event["time_s"] <= changed_s][-1]
    done = max((e["last_round"] for e in events if _is_work(e, 0.0, changed_s)), default=0)
    found: dict[str, Any] = {"from": told(before), "to": None, "seconds": None, "rounds": None}
    for event in decided:
        if event["time_s"] > changed_s and told(event) != told(before):
            at_s = event["time_s"]
            later = max((e["last_round"] for e in events if _is_work(e, 0.0, at_s)), default=0)
            seconds, rounds = at_s - changed_s, later - done
            return {**found, "to": told(event), "seconds": seconds, "rounds": rounds}
    return found


def _is_work(event: Record, start_s: float, end_s: float) -> bool:
    return bool(event["kind"] == "work" and start_s < event["time_s"] <= end_s)
