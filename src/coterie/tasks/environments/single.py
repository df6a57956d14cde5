"""Several environments that step one by one: those of Gymnasium, and one's own with its interface.

Legend: V environments, K those that are addressed, A choices.
"""

from __future__ import annotations

import contextlib
import inspect
import math
import signal
import threading
import weakref
import zlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from types import FrameType
from typing import Any

import numpy as np
from numpy.typing import NDArray

from coterie.config.reinforcement_specs import SPACE_VERSION
from coterie.errors import CheckpointError, CoterieError, JobError, TrainingError, quoted
from coterie.tasks.environments.base import Indices, Outcome
from coterie.tasks.environments.layouts import Choices
from coterie.tasks.environments.old_gym import with_gymnasium_calls
from coterie.tasks.environments.spaces import (
    MASK,
    ActionMap,
    ObservationMap,
    find_mask_columns,
    spaces_of,
)

MAX_FAILURES = 5  # of one environment without a step between them
MAX_PROBLEMS = 20  # that are reported: each error may have a text of its own
STEP_TIMEOUT_S = 60.0  # unless the environment has a `timeout_s`
START_TIMEOUT_S = 600.0


MAX_ACTIONS = 20_000  # of an episode that is played again


class _UnfitMask(JobError):
    """An action mask has the wrong size, which no restart can repair."""


class SingleEnvironments:
    """Environments with Gymnasium's interface.

    One that raises an error, or does not answer in time, loses this step and is built anew.
    """

    def __init__(
        self, make: Callable[[], Any], num: int, seed: int, space_version: int = SPACE_VERSION
    ) -> None:
        self.num = num
        self.problems: Sequence[str] = ()
        self._space_version = space_version
        self._make, self._seeds = make, np.random.default_rng(seed)
        self._environments: list[Any] = []
        # Also when these are dropped, or the program ends: simulators are processes of their own.
        self._close = weakref.finalize(self, _close_all, self._environments, STEP_TIMEOUT_S)
        self._environments.extend(self._start() for _ in range(num))
        first = self._environments[0]
        inner_timeout_s = getattr(getattr(first, "unwrapped", None), "timeout_s", STEP_TIMEOUT_S)
        self._timeout_s = float(getattr(first, "timeout_s", inner_timeout_s))
        self._observations = ObservationMap.of(first.observation_space, space_version)
        self._actions = ActionMap.of(first.action_space, space_version)
        mask_columns = find_mask_columns(first.observation_space, self._actions, space_version)
        self.spaces = spaces_of(self._observations, self._actions, mask_columns)
        self._masks_VA: NDArray[np.bool_] | None = None  # until an environment gives one
        self._is_seeded = [False] * num  # once each: a seed at every reset would repeat episodes
        self._num_failures = [0] * num
        blank = np.zeros(self._observations.shape, self._observations.dtype)
        self._last_observations = [blank] * num
        self._logs = [EpisodeLog() for _ in range(num)]

    def _start(self) -> Any:
        with Deadline(START_TIMEOUT_S):
            environment = self._make()
        _check_interface(environment)
        return with_gymnasium_calls(environment)

    def reset(self, which: Indices) -> NDArray[Any]:
        """Begin new episodes; their first observations."""
        return np.stack([self._reset(index) for index in which.tolist()])

    def _reset(self, index: int) -> NDArray[Any]:
        while True:
            seed = None if self._is_seeded[index] else int(self._seeds.integers(2**31))
            try:
                if self._environments[index] is None:
                    self._environments[index] = self._start()
                self._begin(index, EpisodeLog.before_reset(self._environments[index], seed))
                return self._last_observations[index]
            except Exception as error:  # of the user's code
                self._discard(index, "reset", error)

    def _begin(self, index: int, log: EpisodeLog) -> None:
        seed = {} if log.seed is None else {"seed": log.seed}
        with Deadline(self._timeout_s):
            observation, info = self._environments[index].reset(**seed)
        self._observe(index, observation, info)
        self._is_seeded[index], self._logs[index] = True, log

    def _observe(self, index: int, observation: Any, info: Any, reward: float = 0.0) -> None:
        array = self._observations(observation)
        if not (math.isfinite(reward) and np.isfinite(array).all()):
            raise ValueError("its observation or reward is not finite")
        self._last_observations[index] = array
        if (columns := self.spaces.mask_columns) is not None:
            self._set_mask(index, array[columns])
        else:
            self._set_mask(index, info.get(MASK) if isinstance(info, Mapping) else None)

    def _set_mask(self, index: int, mask: Any) -> None:
        choices = self.spaces.actions
        if (mask is None and self._masks_VA is None) or not isinstance(choices, Choices):
            return
        try:
            allowed_A = True if mask is None else choices.allowed(mask)
        except ValueError as error:
            if self._space_version == 1:  # such runs were trained, and have to open
                return
            raise _UnfitMask(
                f"The environment's `{MASK}` does not fit its action space: {error}. Return a 1 "
                "for each allowed action and a 0 for each forbidden one."
            ) from error
        if self._masks_VA is None:
            self._masks_VA = np.ones((self.num, self.spaces.num_actions), dtype=bool)
        self._masks_VA[index] = allowed_A

    def action_masks(self, which: Indices) -> NDArray[np.bool_] | None:
        """The actions that these environments allow now, (K, A); None if they give no masks."""
        return None if self._masks_VA is None else self._masks_VA[which]

    def step(self, which: Indices, actions: NDArray[Any]) -> Outcome:
        """Act in these environments, once in each."""
        rewards_K = np.zeros(len(which), dtype=np.float32)
        terminated_K, truncated_K = np.zeros((2, len(which)), dtype=bool)
        successes: dict[int, bool] = {}
        lost: list[int] = []
        with Deadline(self._timeout_s) as deadline:
            for at, (index, action) in enumerate(zip(which.tolist(), actions, strict=True)):
                try:
                    deadline.renew()
                    given = self._environments[index].step(self._actions(action))
                    observation, rewards_K[at], terminated_K[at], truncated_K[at], info = given
                    self._observe(index, observation, info, rewards_K[at])
                except Exception as error:  # of the user's code
                    self._discard(index, "step", error)
                    rewards_K[at], terminated_K[at], truncated_K[at] = 0.0, False, True
                    lost.append(at)
                    continue
                self._num_failures[index] = 0
                self._logs[index].add(action)
                if info and (terminated_K[at] or truncated_K[at]):
                    success = info.get("is_success", info.get("success"))
                    successes |= {} if success is None else {at: bool(success)}
        observations = np.array([self._last_observations[index] for index in which.tolist()])
        return Outcome(observations, rewards_K, terminated_K, truncated_K, successes, tuple(lost))

    def image(self, index: int) -> Any:
        """What an environment that was made for it shows."""
        return self._environments[index].render()

    def _discard(self, index: int, call: str, error: Exception) -> None:
        """Close a failed environment, for `reset` to replace; TrainingError if it always fails."""
        if isinstance(error, _UnfitMask):
            raise error
        self._num_failures[index] += 1
        if self._num_failures[index] >= MAX_FAILURES:
            raise TrainingError(
                f"expected the environment to {call}, found {quoted(error)}, {MAX_FAILURES} times "
                "in a row; correct the environment"
            ) from error
        text = f"an environment was started again, since its {call} failed: {quoted(error)}"
        if text not in self.problems and len(self.problems) < MAX_PROBLEMS:
            self.problems = (*self.problems, text)
        _close_all([self._environments[index]], self._timeout_s)
        self._environments[index], self._is_seeded[index] = None, False

    def state(self) -> dict[str, Any] | None:
        """What it takes to play the episodes again up to here; None if that is not known."""
        if not all(log.is_complete for log in self._logs):
            return None
        return {
            "logs": [log.state() for log in self._logs],
            "checksums": [zlib.crc32(each.tobytes()) for each in self._last_observations],
            "seeds": self._seeds.bit_generator.state,
        }

    def restore(self, state: Mapping[str, Any]) -> None:
        """Play the episodes again; CheckpointError if they lead somewhere else this time."""
        self._seeds.bit_generator.state = state["seeds"]
        for index, checksum in enumerate(state["checksums"]):
            try:
                self._play_again(index, EpisodeLog(**state["logs"][index]))
            except Exception as error:  # of the user's code
                raise CheckpointError(f"playing them again failed: {quoted(error)}") from error
            if zlib.crc32(self._last_observations[index].tobytes()) != checksum:
                raise CheckpointError("the same seed and actions led to other observations")

    def _play_again(self, index: int, log: EpisodeLog) -> None:
        environment = self._environments[index]
        log.rewind(environment)
        self._begin(index, log)
        for action in np.array(log.actions, dtype=np.float32):
            with Deadline(self._timeout_s):
                observation, *_, info = environment.step(self._actions(action))
            self._observe(index, observation, info)

    def close(self) -> None:
        """Close all environments."""
        self._close()


def _close_all(environments: Sequence[Any], timeout_s: float) -> None:
    for environment in environments:
        with contextlib.suppress(Exception), Deadline(timeout_s):
            environment.close()


def _check_interface(environment: Any) -> None:
    if inspect.ismethod(getattr(environment, "observation_space", None)):
        raise JobError(
            "expected an environment for one agent, found one of PettingZoo, for several; "
            "use the algorithm ippo, mappo or self-play"
        )
    needed = ("reset", "step", "observation_space", "action_space")
    if missing := [name for name in needed if not hasattr(environment, name)]:
        raise JobError(
            f"expected an environment as Gymnasium defines it, found {type(environment).__name__} "
            f"without {', '.join(missing)}; return a gymnasium.Env"
        )


class StillRunning(CoterieError):
    """User code did not return in time."""


class Deadline:
    """Raises StillRunning in a `with` block that takes longer than some seconds.

    Only the main thread can be interrupted, not on Windows, and no code that never returns to
    Python; elsewhere the block runs without a limit.

    >>> import time
    >>> with Deadline(0.05):
    ...     time.sleep(60)
    Traceback (most recent call last):
    coterie.tasks.environments.single.StillRunning: no answer in 0.05 s
    """

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds

    def __enter__(self) -> Deadline:
        is_main = threading.current_thread() is threading.main_thread()
        self._is_active = is_main and hasattr(signal, "SIGALRM")
        if self._is_active:
            self._previous = signal.signal(signal.SIGALRM, self._interrupt)
        self.renew()
        return self

    def renew(self) -> None:
        """Count the seconds from now on, which costs far less than another block."""
        if self._is_active:
            # Again and again: a signal just before the code begins to wait does not wake it.
            signal.setitimer(signal.ITIMER_REAL, self._seconds, self._seconds)

    def __exit__(self, *_: object) -> None:
        if self._is_active:
            signal.setitimer(signal.ITIMER_REAL, 0.0)
            signal.signal(signal.SIGALRM, self._previous)

    def _interrupt(self, _signal: int, _frame: FrameType | None) -> None:
        signal.setitimer(signal.ITIMER_REAL, 0.0)
        raise StillRunning(f"no answer in {self._seconds:g} s")


class EpisodeLog:
    """The seed of an episode, or the state of the environment's generator, and its actions.

    >>> log = EpisodeLog(seed=7)
    >>> log.add(np.array(1))
    >>> log.state()
    {'seed': 7, 'random': None, 'actions': [1]}
    """

    def __init__(
        self,
        seed: int | None = None,
        random: Mapping[str, Any] | None = None,
        actions: Iterable[Any] = (),
    ) -> None:
        self.seed, self._random, self.actions = seed, random, list(actions)
        self.is_complete = seed is not None or random is not None

    @classmethod
    def before_reset(cls, environment: Any, seed: int | None) -> EpisodeLog:
        """For the episode that begins next; complete only with Gymnasium's `np_random`."""
        bits = getattr(getattr(environment, "np_random", None), "bit_generator", None)
        if isinstance(bits, np.random.PCG64):
            return cls(seed, bits.state if seed is None else None)
        log = cls(seed)
        log.is_complete = False
        return log

    def add(self, action: NDArray[Any]) -> None:
        """Note an action."""
        self.is_complete &= len(self.actions) < MAX_ACTIONS
        if self.is_complete:
            self.actions.append(action.tolist())

    def rewind(self, environment: Any) -> None:
        """Let a new environment draw the random numbers of this episode."""
        if self._random is not None:
            environment.np_random.bit_generator.state = self._random

    def state(self) -> dict[str, Any]:
        """Plain values, as the constructor takes them."""
        return {"seed": self.seed, "random": self._random, "actions": list(self.actions)}
