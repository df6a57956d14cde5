"""Finds the time that complete runs need to reach a loss, and DiLoCo's best setting for it."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from typing import NamedTuple

from benchmarks.common.curves import crossing

LENGTH_RATIO = 2**0.5  # between neighbouring runs
MIN_LENGTH, MAX_LENGTH = 1 / 64, 4.01


class Setting(NamedTuple):
    """What is tuned for DiLoCo. The inner optimizer and its schedule are those of the task."""

    gain: float  # the outer step under a steady update, so that momentum can be tuned on its own
    momentum: float
    local_steps: int
    batch_fraction: float  # of the task's batch, on each rank

    @property
    def outer_rate(self) -> float:
        return round(self.gain * (1 - self.momentum), 6)


GRID = (
    (0.7, 1, 1.4, 2, 3, 4.5, 7, 10, 14, 20, 30, 45, 70, 100),
    (0, 0.3, 0.5, 0.7, 0.8, 0.9, 0.95),
    (1, 2, 4, 8, 16, 32, 64),
    (0.125, 0.25, 0.5, 1, 2),
)
# From plain averaging to the strong momentum of the DiLoCo paper. Outer momentum can oscillate on
# top of the inner one, so the last start has a large step without it.
STARTS = (
    Setting(1, 0, 8, 0.25),
    Setting(2, 0.5, 8, 0.5),
    Setting(4.5, 0.7, 16, 0.5),
    Setting(7, 0.9, 16, 0.5),
    Setting(10, 0.9, 16, 0.25),
    Setting(10, 0, 2, 0.5),
)
# Steps along the grid, each taken in both directions. Some settings only improve together.
MOVES = ((1, 0, 0, 0), (0, 1, 0, 0), (0, 0, 1, -1), (0, 0, 1, 0), (0, 0, 0, 1), (1, 1, 0, 0))


def time_to_loss_s(
    train: Callable[[float], tuple[float, float]],
    target: float,
    length: float = 1.0,
    limit_s: float = math.inf,
) -> float:
    """Interpolate between a run that misses the target and one that reaches it.

    Args:
        train: Returns the seconds and the final loss of a run of a length.
        target: The loss to reach.
        length: The length of the first run, as a multiple of the task's epochs.
        limit_s: No longer run is tried after a miss that took this long.

    Returns:
        The seconds, which are infinite if all runs miss the target.

    >>> round(time_to_loss_s(lambda length: (100 * length, 2 - length), target=1.6))
    40
    """
    last = train(length)
    has_reached = last[1] <= target
    ratio = 1 / LENGTH_RATIO if has_reached else LENGTH_RATIO
    while MIN_LENGTH <= (length := length * ratio) <= MAX_LENGTH:
        if not has_reached and last[0] >= limit_s:
            break
        run = train(length)
        if (run[1] <= target) != has_reached:
            miss, hit = (run, last) if has_reached else (last, run)
            # A run that has diverged says nothing about where the loss crosses the target.
            return (crossing([miss, hit], target) if math.isfinite(miss[1]) else None) or hit[0]
        last = run
    return last[0] if has_reached else math.inf


def tune(start: Setting, measure_s: Callable[[Setting, float], float], max_trials: int) -> Setting:
    """Move along the grid until no neighbour is sooner, or the trials are used up.

    `measure_s` receives a setting and the time to beat. It may give up on a setting that is later.
    """
    best, best_s, tried = start, math.inf, set[Setting]()

    def improves(setting: Setting) -> bool:
        nonlocal best, best_s
        if setting in tried or len(tried) == max_trials:
            return False
        tried.add(setting)
        if (setting_s := measure_s(setting, best_s)) >= best_s:
            return False
        best, best_s = setting, setting_s
        return True

    improves(start)
    before = None
    while before != best:
        before = best
        for move in MOVES:
            for sign in (1, -1):
                for setting in _along(best, [sign * each for each in move]):
                    if not improves(setting):
                        break
    return best


def _along(setting: Setting, move: list[int]) -> Iterator[Setting]:
    """Yield the settings in one direction, up to the edge of the grid."""
    places = [axis.index(value) for axis, value in zip(GRID, setting, strict=True)]
    while True:
        places = [place + step for place, step in zip(places, move, strict=True)]
        if not all(0 <= place < len(axis) for axis, place in zip(GRID, places, strict=True)):
            return
        yield Setting._make(axis[place] for axis, place in zip(GRID, places, strict=True))
