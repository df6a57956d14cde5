"""Removes Gymnasium's normalising wrappers, whose statistics would not be saved with a policy."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import islice
from typing import Any

import gymnasium
import numpy as np
from gymnasium import wrappers
from gymnasium.wrappers import NormalizeObservation, NormalizeReward, vector

from coterie.errors import JobError

MAX_HELD = 100  # entries of a list that are searched, because a long one holds data
NORMALISERS = NormalizeObservation, NormalizeReward
NEUTRAL = (  # These do the same to raw values as to normalised ones.
    *(gymnasium.ActionWrapper, wrappers.TimeLimit, wrappers.OrderEnforcing, wrappers.RecordVideo),
    *(wrappers.RecordEpisodeStatistics, wrappers.PassiveEnvChecker, wrappers.FrameStackObservation),
    *(wrappers.FlattenObservation, wrappers.ReshapeObservation),
)


def without_normalisers(outer: Any) -> tuple[Any, frozenset[str]]:
    """Unlink the normalising wrappers and their clipping. Return the rest, and their names."""
    if not issubclass(type(outer), gymnasium.Wrapper):
        return outer, frozenset()
    outer.env, names = without_normalisers(outer.env)
    for kind in NORMALISERS:
        if _is_plain(outer, kind, "observation") and outer.update_running_mean:
            return outer.env, names | {kind.__name__}
    affected = frozenset() if any(_is_plain(outer, kind) for kind in NEUTRAL) else names
    if _is_plain(outer, gymnasium.ObservationWrapper):
        affected -= {"NormalizeReward"}
        if affected and _only_clips(outer.observation, outer.env.observation_space.shape):
            return outer.env, names
    if _is_plain(outer, gymnasium.RewardWrapper):
        affected -= {"NormalizeObservation"}
        if affected and _only_clips(outer.reward, ()):
            return outer.env, names
    if affected:
        raise JobError(
            f"The statistics of {min(affected)} cannot be saved with the policy, because "
            f"{type(outer).__name__} reads the normalised values. Apply {min(affected)} last."
        )
    return outer, names


def find_normalisers(holder: Any, seen: set[int]) -> Iterator[str]:
    """Name the wrappers with running statistics in an environment and in those that it holds."""
    seen.add(id(holder))
    kinds = (*NORMALISERS, vector.NormalizeObservation, vector.NormalizeReward)
    if isinstance(holder, kinds) and holder.update_running_mean:
        yield type(holder).__name__
    for value in getattr(holder, "__dict__", {}).values():
        parts = value.values() if isinstance(value, dict) else [value]
        for part in islice(value if isinstance(value, list | tuple) else parts, MAX_HELD):
            if hasattr(type(part), "step") and id(part) not in seen:
                yield from find_normalisers(part, seen)


def _is_plain(wrapper: Any, kind: type, *methods: str) -> bool:
    """Return whether a wrapper is of a kind, and overrides neither `step`, `reset` nor these."""
    return isinstance(wrapper, kind) and all(
        getattr(type(wrapper), name, None) is getattr(kind, name, None)
        for name in ("step", "reset", *methods)
    )


def _only_clips(function: Callable[[Any], Any], shape: tuple[int, ...]) -> bool:
    """Measure whether a function leaves values alone, except that it clips outliers."""
    trials = [np.random.default_rng(n).normal(0, 1.2**n / 10, shape) for n in range(40)]
    with suppress(Exception):  # raised by the user's code
        limit = np.maximum(function(np.full(shape, 1e9)), 1)
        return all(np.allclose(x.clip(-limit, limit), function(x.copy())) for x in trials)
    return False
