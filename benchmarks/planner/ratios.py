"""Compares the arms within one setting of the planner benchmark."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from itertools import pairwise
from statistics import fmean
from typing import Any

Record = Mapping[str, Any]
Cell = tuple[str, str, float | None]  # model, skew, Mbit/s


def cell_of(outcome: Record) -> Cell:
    return outcome["size"], outcome["skew"], outcome["mbit"]


def in_order(recipes: Sequence[str], found: Sequence[Record], size: str) -> list[str]:
    """Sort strategies by their latest time with this model, fastest first.

    >>> done = [{"arm": "b", "size": "small", "seconds": 2.0},
    ...         {"arm": "a", "size": "small", "seconds": None}]
    >>> in_order(["a", "b", "c"], done, "small"), in_order(["a", "b"], done, "large")
    (['b', 'a', 'c'], ['a', 'b'])
    """
    took = {e["arm"]: e["seconds"] or float("inf") for e in found if e["size"] == size}
    return sorted(recipes, key=lambda recipe: took.get(recipe, float("inf")))


def limit_s(found: Iterable[Record], patience: float, most_s: float) -> float:
    """Return an arm's time limit, which is a multiple of the best time in its setting.

    >>> limit_s([{"seconds": 4.0}, {"seconds": None}], 1.5, 60.0), limit_s([], 1.5, 60.0)
    (6.0, 60.0)
    """
    took = [each["seconds"] for each in found if each["seconds"]]
    return float(min([most_s, *(patience * seconds for seconds in took)]))


def compared(found: Sequence[Record], cell: Cell) -> dict[str, Any]:
    """Compare `auto` with the best fixed strategy, the fastest host and DDP in one setting.

    Ratios come from paired runs where there are any. An arm that was stopped counts with its time
    limit,
    so `over_best` is an upper bound if no fixed strategy finished.

    >>> here = {"size": "small", "skew": "equal", "mbit": 10.0, "seed": 0}
    >>> times = {"auto": 11.0, "local-sgd(8)": 10.0, "diloco(32)": 12.0, "single": 22.0}
    >>> found = [{**here, "arm": arm, "seconds": seconds} for arm, seconds in times.items()]
    >>> row = compared(found, ("small", "equal", 10.0))
    >>> row["best_arm"], row["over_best"], row["over_single"], row["ddp_over"]
    ('local-sgd(8)', 1.1, 0.5, None)
    """
    here = [each for each in found if cell_of(each) == cell and "rival" not in each]
    finals = [each for each in found if cell_of(each) == cell and "rival" in each]
    over_single = _ratios(each for each in finals if each["rival"]["arm"] == "single")
    against_fixed = [each for each in finals if each["rival"]["arm"] != "single"]
    over_best = _ratios(against_fixed)
    tried = [each for each in here if each["arm"] == "auto" and not each.get("failed")]
    autos = [each["seconds"] or each["limit_s"] for each in tried]
    fixed = [each for each in here if each["arm"] not in ("auto", "single", "ddp")]
    singles = [each["seconds"] for each in here if each["arm"] == "single" and each["seconds"]]
    ddp = next((e["seconds"] for e in here if e["arm"] == "ddp"), None)
    auto = fmean(autos) if autos else None
    best_arm, best = soonest(fixed)
    single = min(singles, default=None)
    return {
        "cell": cell,
        "auto": auto,
        "autos": autos,
        "num_late": sum(not each["seconds"] for each in tried),
        "best_arm": against_fixed[0]["rival"]["arm"] if over_best else best_arm,
        "ddp": ddp,
        "over_best": _ratio(over_best, auto, best),
        "over_single": _ratio(over_single, auto, single),
        "ddp_over": ddp / auto if auto and ddp else None,
        "all": {arm: _mean(each for each in fixed if each["arm"] == arm) for arm in _arms(fixed)},
    }


def _ratios(finals: Iterable[Record]) -> list[float]:
    pairs = [(e, e["rival"]) for e in finals if not (e.get("failed") or e["rival"].get("failed"))]
    return [(a["seconds"] or a["limit_s"]) / (b["seconds"] or b["limit_s"]) for a, b in pairs]


def _ratio(of_finals: Sequence[float], auto_s: float | None, other_s: float | None) -> float | None:
    if of_finals:
        return fmean(of_finals)
    return auto_s / other_s if auto_s and other_s else None


def closest(fixed: Sequence[Record]) -> str:
    """Return the fixed strategy with the lowest loss at the time when the first one ended."""
    ran = [each for each in fixed if each.get("points")]
    at_s = min(each["seconds"] or each["limit_s"] for each in ran)
    return str(min(ran, key=lambda each: _loss_at(each["points"], at_s))["arm"])


def _loss_at(points: Sequence[Sequence[float]], at_s: float) -> float:
    """Interpolate or extrapolate a loss in log time, as `met_s` does."""
    pairs = list(pairwise(points[1:]))
    if not pairs:
        return points[-1][1]
    (left_s, loss), (right_s, next_loss) = next((p for p in pairs if p[1][0] >= at_s), pairs[-1])
    return loss + (next_loss - loss) * math.log(at_s / left_s, right_s / left_s)


def soonest(fixed: Sequence[Record]) -> tuple[str, float | None]:
    """Return the fixed strategy with the lowest mean time, or the lowest limit if none finished.

    >>> soonest([{"arm": "a", "seconds": None, "limit_s": 9.0}])
    ('none within 9 s', 9.0)
    """
    means = {arm: _mean(each for each in fixed if each["arm"] == arm) for arm in _arms(fixed)}
    known = {arm: seconds for arm, seconds in means.items() if seconds}
    if known:
        best = min(known, key=known.__getitem__)
        return best, known[best]
    limits = [each["limit_s"] for each in fixed if each.get("limit_s") and not each.get("failed")]
    return (f"none within {min(limits):.3g} s", min(limits)) if limits else ("-", None)


def _arms(found: Iterable[Record]) -> list[str]:
    return list(dict.fromkeys(each["arm"] for each in found))


def _mean(found: Iterable[Record]) -> float | None:
    took = [each["seconds"] for each in found]
    return None if None in took or not took else fmean(took)
