"""Steps several Gymnasium environments, and restarts those that fail or hang.

Legend: V environments, K selected environments, A discrete actions.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import math
import sys
import time
import weakref
import zlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from coterie.config.reinforcement_specs import SPACE_VERSION
from coterie.errors import Aborted, CheckpointError, JobError, TrainingError, quoted
from coterie.machine.processes.signals import Alarm
from coterie.tasks.environments.base import Indices, Outcome
from coterie.tasks.environments.layouts import Choices, Factors
from coterie.tasks.environments.open_copies import OpenCopies
from coterie.tasks.environments.spaces import (
    MASK,
    ActionMap,
    ObservationMap,
    find_mask_columns,
    spaces_of,
    with_gymnasium_calls,
)
from coterie.tasks.environments.subprocesses import IdleWorkers, StillRunning, SubprocessEnvironment

MAX_FAILURES = 5  # consecutive failures of one environment
MAX_PROBLEMS = 20  # limits the warnings, because every error may have a different text
STEP_TIMEOUT_S = 60.0  # unless the environment has a `timeout_s`
START_TIMEOUT_S = 600.0
REPLACED = (
    "The policy normalises its own inputs in place of {}, so returns are in the environment's "
    "units. Give the trained policy observations that are not normalised or clipped."
)
UNSAVED = (
    "The statistics of this {} cannot be saved with the policy, so its returns cannot be "
    "reproduced. Remove the wrapper, and start a new run with PPO's `normalise: true`."
)
IGNORED = (
    "The policy ignores the observation's `{}`, because its space has no numeric form. If the task "
    "depends on it, encode it with a wrapper."
)
SEVERAL_REWARDS = (
    "The environment returns several rewards for one step. If they belong to several players, wrap "
    "it as a PettingZoo `ParallelEnv`, and use `ippo` or `mappo`. To train one policy on their "
    "sum, wrap it in `gymnasium.wrappers.TransformReward(env, sum)`."
)
ONE_PER_PROCESS = {"libsumo"}  # libraries whose simulation is global
MAX_ACTIONS = 20_000  # the longest episode that can be replayed


class _UnfitResult(JobError):
    """An action mask or a reward has the wrong size, which a restart cannot fix."""


@dataclass(frozen=True, eq=False)
class CopyOptions:
    """How a task runs the copies of its environment."""

    name: str = "the environment"
    can_factor: bool = False
    subprocesses: bool | None = None
    idle: IdleWorkers = field(default_factory=IdleWorkers)
    warnings: list[str] = field(default_factory=list)  # including those of evaluations
    copies: OpenCopies = field(default_factory=lambda: OpenCopies(_close_all))
    is_training: bool = False  # whether evaluations may borrow these copies

    def needs_subprocesses(self) -> bool:
        if self.subprocesses is None:
            return any(name in sys.modules for name in ONE_PER_PROCESS)
        return self.subprocesses


class _Description(NamedTuple):
    observation_space: Any
    action_space: Any
    timeout_s: float
    normalisers: frozenset[str]
    problems: list[str]
    players: Any  # of a game


def _open_copy(make: Callable[[], Any], space_version: int) -> tuple[Any, _Description]:
    from coterie.tasks.environments.joint import JointEnvironment
    from coterie.tasks.environments.wrappers import find_normalisers, without_normalisers

    with Deadline(START_TIMEOUT_S):
        made = make()
    _check_interface(made)
    made, removed = without_normalisers(made) if space_version > 2 else (made, frozenset[str]())
    problems = [UNSAVED.format(name) for name in find_normalisers(made, set())][:1]
    if problems and space_version > 2:  # Stored runs still open.
        raise JobError(problems[0])
    if removed:
        problems = [REPLACED.format(" and ".join(sorted(removed)))]
    inner_timeout_s = getattr(getattr(made, "unwrapped", None), "timeout_s", STEP_TIMEOUT_S)
    timeout_s = float(getattr(made, "timeout_s", inner_timeout_s))
    spaces = made.observation_space, made.action_space
    players = made.players if isinstance(made, JointEnvironment) else None
    return with_gymnasium_calls(made), _Description(*spaces, timeout_s, removed, problems, players)


def _apply(function: Callable[..., Any], environment: Any, *args: Any) -> Any:
    if isinstance(environment, SubprocessEnvironment):
        return environment.apply(function, *args)
    return function(environment, *args)


class SingleEnvironments:
    """Parallel environments with Gymnasium's interface.

    An environment that raises an error or times out loses the current step and is recreated.
    """

    def __init__(
        self,
        make: Callable[[], Any],
        num: int,
        seed: int,
        space_version: int = SPACE_VERSION,
        options: CopyOptions | None = None,
    ) -> None:
        self.num = num
        self._space_version = space_version
        self._open = functools.partial(_open_copy, make, space_version)
        self._options = options or CopyOptions()
        self._copies = self._options.copies
        self._seeds = np.random.default_rng(seed)
        self._environments: list[Any] = []
        # Simulators are separate processes, so close them on garbage collection and at exit too.
        self._close = weakref.finalize(self, self._copies.give_back, self._environments)
        self._environments.append(self._start())
        try:
            while len(self._environments) < num:
                self._environments.append(self._start())
        except Exception as error:  # raised by the user's code
            num_open = len(self._environments)
            raise JobError(
                f"Cannot create copy {num_open + 1} of {self._options.name}: {quoted(error)}. If "
                f"its copies are limited, set the algorithm's `num_environments` to {num_open}."
            ) from error
        first: _Description = self._copies.description
        self.players = first.players
        self._timeout_s = first.timeout_s
        self._observations = ObservationMap.of(first.observation_space, space_version)
        self._actions = ActionMap.of(first.action_space, space_version, self._options.can_factor)
        mask_columns = find_mask_columns(first.observation_space, self._actions, space_version)
        spaces = spaces_of(self._observations, self._actions, mask_columns)
        self.spaces = replace(spaces, normalisers=first.normalisers)
        self.problems: Sequence[str] = (*first.problems, *map(IGNORED.format, spaces.ignored_keys))
        self._masks_VA: NDArray[np.bool_] | None = None  # None until an environment provides a mask
        self._is_seeded = [False] * num  # seeding every reset would repeat episodes
        self._num_failures = [0] * num
        blank = np.zeros(self._observations.shape, self._observations.dtype)
        self._last_observations = [blank] * num
        self._logs = [EpisodeLog() for _ in range(num)]
        self._lent: set[int] = set()  # indices whose episodes have to be replayed
        self._can_replay = True
        if self._options.is_training:
            self._copies.add_lender(self)

    def _start(self) -> Any:
        copies = self._copies
        num_held = sum(each is not None for each in self._environments)
        if (kept := copies.take(num_held, not self._options.is_training)) is not None:
            return kept
        if not self._options.needs_subprocesses():
            environment, copies.description = self._open()
            if not self._options.needs_subprocesses():  # It may just have loaded its simulator.
                return environment
            _close_all([environment], STEP_TIMEOUT_S)
        environment = SubprocessEnvironment(self._open, self._options.idle, START_TIMEOUT_S)
        copies.description = environment.description
        return environment

    def replay_costs(self) -> dict[int, int]:
        """Return the steps of the running episode in each open copy, by the copy's index."""
        copies = enumerate(self._environments)
        return {at: len(self._logs[at].actions) for at, each in copies if each is not None}

    def lend(self, index: int) -> Any:
        """Give up a copy until `reclaim` is called. Its episode stays in `state`."""
        environment, self._environments[index] = self._environments[index], None
        self._lent.add(index)
        # The environment may write its next observation into the same array.
        self._last_observations[index] = self._last_observations[index].copy()
        return environment

    def reclaim(self, num: int) -> list[int]:
        """Replay the lent episodes among the first `num`, and return those that need a reset.

        A replay works only if the environment draws from `np_random`. State that survives `reset`,
        such as a curriculum, has also advanced while the copy was lent.
        """
        lent = sorted(index for index in self._lent if index < num)
        failed = [index for index in lent if not self._try_replay(index)]
        self._lent.difference_update(lent)
        for index in failed:  # It must not continue with the random numbers of an evaluation.
            self._is_seeded[index] = False
        return failed

    def _try_replay(self, index: int) -> bool:
        log = self._logs[index]
        expected = self._last_observations[index]
        if not (self._can_replay and log.is_complete):
            return False
        try:
            if self._environments[index] is None:
                self._environments[index] = self._start()
            self._play_again(index, log)
            self._can_replay = np.array_equal(self._last_observations[index], expected)
        except Aborted:
            self._last_observations[index] = expected
            raise
        except Exception:  # raised by the user's code, for example after an earlier end
            self._can_replay = False
        return self._can_replay

    def reset(self, which: Indices) -> NDArray[Any]:
        return np.stack([self._reset(index) for index in which.tolist()])

    def _reset(self, index: int) -> NDArray[Any]:
        while True:
            seed = None if self._is_seeded[index] else int(self._seeds.integers(2**31))
            try:
                if self._environments[index] is None:
                    self._environments[index] = self._start()
                self._begin(index, _apply(EpisodeLog.before_reset, self._environments[index], seed))
                return self._last_observations[index]
            except Exception as error:  # raised by the user's code
                self._discard(index, "reset", error)

    def _begin(self, index: int, log: EpisodeLog) -> None:
        seed = {} if log.seed is None else {"seed": log.seed}
        with Deadline(self._timeout_s):
            observation, info = self._environments[index].reset(**seed)
        self._observe(index, observation, info)
        self._is_seeded[index] = True
        self._logs[index] = log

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
        if (mask is None and self._masks_VA is None) or not isinstance(choices, Choices | Factors):
            return
        try:
            allowed_A = True if mask is None else choices.allowed(mask)
        except ValueError as error:
            if self._space_version == 1:  # existing runs with such masks must still open
                return
            raise _UnfitResult(
                f"The environment's `{MASK}` does not fit its action space: {error}. Return a 1 "
                "for each allowed action and a 0 for each forbidden one."
            ) from error
        if self._masks_VA is None:
            self._masks_VA = np.ones((self.num, self.spaces.num_actions), dtype=bool)
        self._masks_VA[index] = allowed_A

    def action_masks(self, which: Indices) -> NDArray[np.bool_] | None:
        """Return the current action masks, (K, A), or None if the environments provide none."""
        return None if self._masks_VA is None else self._masks_VA[which]

    def step(self, which: Indices, actions: NDArray[Any]) -> Outcome:
        self._copies.before_step()
        began_s = time.perf_counter()
        rewards_K = np.zeros(len(which), dtype=np.float32)
        terminated_K, truncated_K = np.zeros((2, len(which)), dtype=bool)
        successes: dict[int, bool] = {}
        lost: list[int] = []
        steps = [*zip(which.tolist(), actions, strict=True)]
        started = {  # Subprocesses step at the same time.
            index: self._environments[index].step_async(self._actions(action))
            for index, action in steps
            if isinstance(self._environments[index], SubprocessEnvironment)
        }
        with Deadline(self._timeout_s) as deadline:
            for at, (index, action) in enumerate(steps):
                try:
                    deadline.renew()
                    step = self._environments[index].step
                    given = started[index]() if index in started else step(self._actions(action))
                    if hasattr(given[1], "__len__") and np.size(given[1]) > 1:
                        raise _UnfitResult(SEVERAL_REWARDS)
                    observation, rewards_K[at], terminated_K[at], truncated_K[at], info = given
                    self._observe(index, observation, info, float(rewards_K[at]))
                except Exception as error:  # raised by the user's code
                    self._discard(index, "step", error)
                    rewards_K[at] = 0.0
                    terminated_K[at] = False
                    truncated_K[at] = True
                    lost.append(at)
                    continue
                self._num_failures[index] = 0
                self._logs[index].add(action)
                if info and (terminated_K[at] or truncated_K[at]):
                    success = info.get("is_success", info.get("success"))
                    successes |= {} if success is None else {at: bool(success)}
        self._copies.step_s = (time.perf_counter() - began_s) / max(1, len(which))
        observations = np.array([self._last_observations[index] for index in which.tolist()])
        return Outcome(observations, rewards_K, terminated_K, truncated_K, successes, tuple(lost))

    def image(self, index: int) -> Any:
        """Render an environment that was created with a render mode."""
        return self._environments[index].render()

    def _discard(self, index: int, call: str, error: Exception) -> None:
        """Close a failed environment so that `reset` replaces it. Raise if it keeps failing."""
        if isinstance(error, _UnfitResult):
            raise error
        self._num_failures[index] += 1
        if self._num_failures[index] >= MAX_FAILURES:
            raise TrainingError(
                f"In {self._options.name}, `{call}` failed {MAX_FAILURES} times in a row: "
                f"{quoted(error)}. Fix the environment."
            ) from error
        name = self._options.name
        text = f"A copy of {name} was restarted because its `{call}` failed: {quoted(error)}"
        if text not in self.problems and len(self.problems) < MAX_PROBLEMS:
            self.problems = (*self.problems, text)
        if text not in self._options.warnings and len(self._options.warnings) < MAX_PROBLEMS:
            self._options.warnings.append(text)
        _close_all([self._environments[index]], self._timeout_s)
        self._environments[index] = None
        self._is_seeded[index] = False

    def state(self) -> dict[str, Any] | None:
        """Return the seeds and actions that replay the running episodes, or None if incomplete."""
        if not all(log.is_complete for log in self._logs):
            return None
        return {
            "logs": [log.state() for log in self._logs],
            "checksums": [zlib.crc32(each.tobytes()) for each in self._last_observations],
            "seeds": self._seeds.bit_generator.state,
        }

    def restore(self, state: Mapping[str, Any]) -> None:
        """Replay the saved episodes, and raise CheckpointError if the observations differ."""
        self._seeds.bit_generator.state = state["seeds"]
        for index, checksum in enumerate(state["checksums"]):
            try:
                self._play_again(index, EpisodeLog(**state["logs"][index]))
            except Aborted:
                raise
            except Exception as error:  # raised by the user's code
                raise CheckpointError(f"Replaying them failed with {quoted(error)}") from error
            if zlib.crc32(self._last_observations[index].tobytes()) != checksum:
                raise CheckpointError("The same seed and actions led to different observations.")

    def _play_again(self, index: int, log: EpisodeLog) -> None:
        environment = self._environments[index]
        _apply(log.rewind, environment)
        self._begin(index, log)
        for action in np.array(log.actions, dtype=np.float32):
            self._copies.before_step()
            with Deadline(self._timeout_s):
                observation, *_, info = environment.step(self._actions(action))
            self._observe(index, observation, info)

    def close(self) -> None:
        self._close()


def _close_all(environments: Sequence[Any], timeout_s: float = STEP_TIMEOUT_S) -> None:
    for environment in environments:
        with contextlib.suppress(Exception), Deadline(timeout_s):
            environment.close()


def _check_interface(environment: Any) -> None:
    from gymnasium.vector import VectorEnv

    if isinstance(environment, VectorEnv):
        raise JobError(
            "Vector environments are not supported. Return one `gymnasium.Env` with the wrappers "
            "from `gymnasium.wrappers`, and set the algorithm's `num_environments`."
        )
    if inspect.ismethod(getattr(environment, "observation_space", None)):
        raise JobError(
            "This is a multi-agent PettingZoo environment. Use the algorithm `ippo`, `mappo` or "
            "`self-play`."
        )
    needed = ("reset", "step", "observation_space", "action_space")
    if missing := [name for name in needed if not hasattr(environment, name)]:
        raise JobError(
            f"{type(environment).__name__} is not a Gymnasium environment, because it lacks "
            f"{', '.join(missing)}. Return a `gymnasium.Env`."
        )


class Deadline:
    """Raises StillRunning if a `with` block takes longer than `seconds`.

    The limit applies only in the main thread, and not on Windows. Native code that never returns to
    Python cannot be interrupted.

    >>> import time
    >>> with Deadline(0.05):
    ...     time.sleep(60)
    Traceback (most recent call last):
    coterie.tasks.environments.subprocesses.StillRunning: ... did not respond within 0.05 s.
    """

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds

    def __enter__(self) -> Deadline:
        self._alarm = Alarm(self._interrupt)
        self.renew()
        return self

    def renew(self) -> None:
        """Restart the timer, which is much cheaper than entering another block."""
        self._alarm.set(self._seconds)

    def __exit__(self, *_: object) -> None:
        self._alarm.close()

    def _interrupt(self) -> None:
        self._alarm.set(0.0)
        raise StillRunning(f"The environment did not respond within {self._seconds:g} s.")


class EpisodeLog:
    """The seed or initial random state of an episode, and its actions.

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
        self.seed = seed
        self._random = random
        self.actions = list(actions)
        self.is_complete = seed is not None or random is not None

    @classmethod
    def before_reset(cls, environment: Any, seed: int | None) -> EpisodeLog:
        """Start the log of the next episode. Replaying it needs Gymnasium's `np_random`."""
        bits = getattr(getattr(environment, "np_random", None), "bit_generator", None)
        if isinstance(bits, np.random.PCG64):
            return cls(seed, bits.state if seed is None else None)
        log = cls(seed)
        log.is_complete = False
        return log

    def add(self, action: NDArray[Any]) -> None:
        self.is_complete &= len(self.actions) < MAX_ACTIONS
        if self.is_complete:
            self.actions.append(action.tolist())

    def rewind(self, environment: Any) -> None:
        """Restore the episode's initial random state in a new environment."""
        if self._random is not None:
            environment.np_random.bit_generator.state = self._random

    def state(self) -> dict[str, Any]:
        """Return the constructor's arguments as plain values."""
        return {"seed": self.seed, "random": self._random, "actions": list(self.actions)}
