"""Plays complete episodes to evaluate a policy or to record it as a GIF.

Legend: V environments, K environments that are still playing, A discrete actions.
"""

from __future__ import annotations

import functools
import statistics
import zlib
from collections import defaultdict
from collections.abc import Generator
from contextlib import closing
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Protocol, Self, TypeVar, runtime_checkable

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from coterie.config.installed import require_package
from coterie.errors import CoterieError, JobError, quoted
from coterie.tasks.environments import Environments, EnvironmentSource, make_environments
from coterie.tasks.environments.base import Indices, Outcome, masks_of
from coterie.tasks.environments.make import (
    describe,
    is_array_native,
    make_single,
    options_of,
    space_version_of,
)
from coterie.tasks.environments.single import SingleEnvironments
from coterie.tasks.reinforcement.masks import Act, call_policy

MAX_EPISODE_STEPS = 20_000  # for environments that have no limit of their own
MAX_ENVIRONMENTS = 10  # for an evaluation, unless they are array-native
MAX_REPEATS = 3  # retries of a failed episode, after which its partial return counts
MASKED = "masked"  # the metric that shows that a return depends on action masks
SAMPLED = "sampled"  # the metric that shows that a return was earned with sampled actions
UNFINISHED = "unfinished"
CRASHED = "crashed"
MAX_IDLE_STEPS = 1_000

FRAME_MS = 40  # viewers slow down GIFs with shorter frames
MAX_FRAMES = 1_000

T = TypeVar("T")
Stepping = Generator[int, None, T]  # pauses after each step, and yields how many copies took it


def to_end[T](stepping: Stepping[T]) -> T:
    """Take all steps, and return the result."""
    try:
        while True:
            next(stepping)
    except StopIteration as end:
        result: T = end.value
        return result


@runtime_checkable
class StatefulAct(Protocol):
    """A policy that keeps a state for each running episode."""

    def __call__(self, observations_K: Tensor, /) -> Tensor:
        """Return an action for the next observation of each episode."""

    def end_episodes(self, has_ended_K: NDArray[np.bool_], is_left_K: NDArray[np.bool_]) -> None:
        """Reset the states of finished episodes, and keep only the environments in `is_left_K`."""


@dataclass
class Episodes:
    """The returns, lengths and successes of evaluation episodes."""

    returns: list[float] = field(default_factory=list)
    lengths: list[int] = field(default_factory=list)
    successes: list[bool] = field(default_factory=list)  # only if the environment reports them
    num_masked: int = field(default=0, kw_only=True)  # steps in which a mask forbade an action
    num_unfinished: int = field(default=0, kw_only=True)  # episodes that were cut off
    num_crashed: int = field(default=0, kw_only=True)  # further episodes, which were repeated
    is_sampled: bool = field(default=False, kw_only=True)

    def joined(self, other: Self) -> Self:
        """Return these episodes followed by others of the same policy."""
        names = ("returns", "lengths", "successes", "num_masked", "num_unfinished", "num_crashed")
        return replace(self, **{name: getattr(self, name) + getattr(other, name) for name in names})

    def scores(self) -> dict[str, float]:
        """Return the mean of each statistic, and the standard deviation of returns as `spread`.

        >>> Episodes(returns=[1.0, 3.0], lengths=[5, 7]).scores()
        {'return': 2.0, 'spread': 1.0, 'length': 6.0}
        """
        num_judged = len(self.successes) + self.num_unfinished
        success = {"success": sum(self.successes) / num_judged} if self.successes else {}
        return {
            "return": statistics.fmean(self.returns),
            "spread": statistics.pstdev(self.returns),
            "length": statistics.fmean(self.lengths),
            **success,
            **({MASKED: self.num_masked / sum(self.lengths)} if self.num_masked else {}),
            **(
                {UNFINISHED: self.num_unfinished / len(self.returns)} if self.num_unfinished else {}
            ),
            **({CRASHED: self.num_crashed} if self.num_crashed else {}),
            **({SAMPLED: 1.0} if self.is_sampled else {}),
        }


class IdleWatch:
    """Finds episodes that have long brought neither a reward nor a new observation."""

    def __init__(self, num: int, max_steps: int) -> None:
        self._max_steps = max_steps
        self._seen = defaultdict[int, set[int]](set)
        self._idle_steps_V = np.zeros(num, dtype=np.int64)

    def are_stuck(self, which: Indices, outcome: Outcome) -> NDArray[np.bool_]:
        self._idle_steps_V[which] += 1
        self._idle_steps_V[which[outcome.rewards != 0]] = 0
        for at in np.flatnonzero(outcome.rewards == 0).tolist():
            seen = self._seen[which[at]]
            if (checksum := zlib.crc32(outcome.observations[at].tobytes())) not in seen:
                seen.add(checksum)
                self._idle_steps_V[which[at]] = 0
        return self._idle_steps_V[which] >= self._max_steps

    def end_episode(self, index: int) -> None:
        self._seen.pop(index, None)


def play_episodes(
    act: Act,
    source: EnvironmentSource,
    num_episodes: int,
    seed: int,
    max_steps: int = MAX_EPISODE_STEPS,
    max_environments: int = MAX_ENVIRONMENTS,
    max_idle_steps: int = MAX_EPISODE_STEPS,
) -> Episodes:
    """Play `num_episodes` complete episodes."""
    limits = max_steps, max_environments, max_idle_steps
    return to_end(step_episodes(act, source, num_episodes, seed, *limits))


def step_episodes(
    act: Act,
    source: EnvironmentSource,
    num_episodes: int,
    seed: int,
    max_steps: int,
    max_environments: int,
    max_idle_steps: int = MAX_EPISODE_STEPS,
) -> Stepping[Episodes]:
    """Play complete episodes step by step.

    Each environment plays a fixed quota, because taking the first episodes to finish would favour
    short ones.
    """
    steps_at_once = is_array_native(source)  # extra copies cost almost nothing
    num = num_episodes if steps_at_once else min(num_episodes, max_environments)
    with closing(make_environments(source, num, seed)) as environments:
        results: list[Episodes] = [Episodes() for _ in range(environments.num)]
        quotas_V = np.full(environments.num, num_episodes // environments.num)
        quotas_V[: num_episodes % environments.num] += 1
        num_masked = yield from _play_quotas(
            act, environments, quotas_V, results, max_steps, max_idle_steps
        )
    return functools.reduce(Episodes.joined, results, Episodes(num_masked=num_masked))


def _play_quotas(
    act: Act,
    environments: Environments,
    quotas_V: NDArray[Any],
    results: list[Episodes],
    max_steps: int,
    max_idle_steps: int,
) -> Stepping[int]:
    """Fill in `results`, and return the number of steps in which an action was forbidden."""
    num_masked = 0
    watch = IdleWatch(environments.num, max_idle_steps)
    which = np.arange(environments.num)
    observations_K = environments.reset(which)
    returns_V = np.zeros(environments.num)
    lengths_V = np.zeros(environments.num, dtype=np.int64)
    repeats_V = np.zeros_like(lengths_V)
    while len(which):
        with torch.no_grad():
            masks_KA = masks_of(environments, which)
            actions_K = call_policy(act, torch.from_numpy(observations_K), masks_KA).cpu().numpy()
        num_masked += 0 if masks_KA is None else int((~masks_KA).any(1).sum())
        outcome = environments.step(which, actions_K)
        yield len(which)
        returns_V[which] += outcome.rewards
        lengths_V[which] += 1
        observations_K = outcome.observations
        is_over_K = outcome.terminated | outcome.truncated
        ended_K = is_over_K | (lengths_V[which] >= max_steps) | watch.are_stuck(which, outcome)
        if not ended_K.any():
            continue
        for at in np.flatnonzero(ended_K).tolist():
            index = int(which[at])
            watch.end_episode(index)
            if at in outcome.lost and repeats_V[index] < MAX_REPEATS:  # its return is unknown
                repeats_V[index] += 1
                results[index].num_crashed += 1
                continue
            quotas_V[index] = quotas_V[index] - 1
            repeats_V[index] = 0
            results[index].returns.append(float(returns_V[index]))
            results[index].lengths.append(int(lengths_V[index]))
            results[index].num_unfinished += int(not is_over_K[at] or at in outcome.lost)
            results[index].successes += [outcome.successes[at]] if at in outcome.successes else []
        ended = which[ended_K]
        returns_V[ended] = 0.0
        lengths_V[ended] = 0
        begins_anew_K = ended_K & (quotas_V[which] > 0)
        if begins_anew_K.any():
            observations_K[begins_anew_K] = environments.reset(which[begins_anew_K])
        is_left_K = quotas_V[which] > 0
        if isinstance(act, StatefulAct):
            act.end_episodes(ended_K, is_left_K)
        which = which[is_left_K]
        observations_K = observations_K[is_left_K]
    return num_masked


def record_episode(act: Act, source: EnvironmentSource, seed: int, path: Path) -> int:
    """Write one episode to a GIF, and return the number of frames.

    Raises JobError if the environment cannot render images.
    """
    require_package("PIL", f"the image {path}")
    from PIL import Image

    frames = [Image.fromarray(array) for array in _frames(act, source, seed)]
    try:
        frames[0].save(
            path, "GIF", save_all=True, append_images=frames[1:], duration=FRAME_MS, loop=0
        )
    except OSError as error:
        raise CoterieError(
            f"Cannot write {path}: {error.strerror or error}. Choose another path."
        ) from error
    return len(frames)


def _frames(act: Act, source: EnvironmentSource, seed: int) -> list[Any]:
    make = functools.partial(make_single, source, render_mode="rgb_array")
    which = np.arange(1)
    try:
        options = replace(options_of(source), subprocesses=False)
        options.copies.close()  # The open ones cannot render.
        environments = SingleEnvironments(make, 1, seed, space_version_of(source), options)
        observations = environments.reset(which)
        has_ended = False
        frames = [environments.image(0)]
        while not has_ended and len(frames) < MAX_FRAMES:
            with torch.no_grad():
                masks = environments.action_masks(which)
                actions = call_policy(act, torch.from_numpy(observations), masks).cpu().numpy()
            observations, _, terminated, truncated, _, lost = environments.step(which, actions)
            if lost:
                raise JobError(f"The episode could not be recorded. {environments.problems[-1]}")
            has_ended = bool(terminated[0] or truncated[0])
            frames.append(environments.image(0))
        environments.close()
    except CoterieError:
        raise
    except Exception as error:  # raised by the user's code or its renderer
        raise JobError(f"Cannot render {describe(source)}: {quoted(error)}") from error
    if isinstance(frames[0], np.ndarray):
        return frames
    raise JobError(
        f"`render()` of {describe(source)} returned {type(frames[0]).__name__} instead of an "
        "array. Make the environment's function accept render_mode='rgb_array'."
    )
