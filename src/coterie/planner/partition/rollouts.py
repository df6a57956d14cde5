"""Divides the rest of a rollout among agents, by the speed of their latest simulator steps."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import NamedTuple

from coterie.leases import apportion

SHORT_SLICE_S = 0.3  # while speeds are unknown, or an evaluation may end
MIN_SLICE_STEPS = 16  # of the fastest agent, since all wait for the last step of a slice
TOLERANCE = 1.1  # An agent may take this much longer than expected before others take over.
SLOW_RATIO = 2.0


class Slice(NamedTuple):
    """A part of a rollout. Each agent stops after its steps or when the time is up."""

    steps: dict[str, int]
    seconds: float


def fast_agents(step_s: Mapping[str, float]) -> list[str]:
    """Return the agents that are not much slower than the fastest. A time of 0 is unknown.

    >>> fast_agents({"a": 0.3, "b": 0.1, "c": 0.15})
    ['b', 'c']
    """
    fastest_s = min(filter(None, step_s.values()), default=0.0)
    return [name for name, seconds in step_s.items() if seconds <= SLOW_RATIO * fastest_s]


def plan_slice(
    num_steps: int,
    step_s: Mapping[str, float],
    busy_s: Mapping[str, float],
    evaluating: Collection[str],
) -> Slice:
    """Divide steps so that all agents finish together, although some are busy at first.

    >>> plan_slice(90, {"a": 1.0, "b": 2.0}, {"a": 0.0, "b": 0.0}, ()).steps
    {'a': 60, 'b': 30}
    >>> plan_slice(90, {"a": 1.0, "b": 1.0}, {"a": 30.0, "b": 0.0}, ()).steps
    {'a': 30, 'b': 60}
    >>> plan_slice(2020, {"a": 0.01, "b": 1.0}, {"a": 0.0, "b": 0.0}, evaluating=["a"]).steps
    {'a': 2000, 'b': 0}
    """
    fastest_s = min(filter(None, step_s.values()), default=0.0)
    short_s = max(SHORT_SLICE_S, MIN_SLICE_STEPS * fastest_s, *busy_s.values())
    if not (num_steps and fastest_s):
        return Slice(apportion(num_steps, dict.fromkeys(step_s, 1)), short_s)
    per_s = {name: 1 / (seconds or fastest_s) for name, seconds in step_s.items()}
    if num_steps < short_s * sum(per_s.values()):  # The last steps must not wait behind an episode.
        per_s = {name: per_s[name] for name in per_s if name not in evaluating} or per_s
    num_missed = sum(busy_s[name] * per_s[name] for name in per_s)
    seconds = (num_steps + num_missed) / sum(per_s.values())
    weights = {name: round(1e6 * per_s[name] * max(0.0, seconds - busy_s[name])) for name in per_s}
    limit_s = TOLERANCE * seconds
    if evaluating or not all(step_s[name] or busy_s[name] for name in step_s):
        limit_s = min(limit_s, short_s)
    steps = apportion(num_steps, weights)
    fast = fast_agents({name: step_s[name] for name in steps if steps[name]})
    for name in steps.keys() - set(fast):  # It must not begin a step that ends too late.
        steps[name] = min(steps[name], int(limit_s * per_s[name]))
    return Slice(steps, limit_s)
