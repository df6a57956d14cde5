"""The base class of all reinforcement learning tasks, and helpers that they share."""

from __future__ import annotations

import abc
import functools
import re
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import KW_ONLY, dataclass, fields
from functools import partial
from numbers import Real
from pathlib import Path
from typing import Any, ClassVar, Protocol, cast

import torch
from torch import Tensor, nn

from coterie.config.fields import SLUG
from coterie.config.reinforcement_specs import SPACE_VERSION
from coterie.errors import JobError
from coterie.machine.dependencies.torch_internals import foreach_mul_, foreach_norm
from coterie.machine.dependencies.torch_modules import device_of, eval_mode
from coterie.tasks.collecting import Collector
from coterie.tasks.environments import EnvironmentSource, Spaces, make_environments
from coterie.tasks.environments.make import Versioned, describe, is_array_native
from coterie.tasks.environments.probe import random_policy, resolve_bytes
from coterie.tasks.environments.single import CopyOptions
from coterie.tasks.hooks import TrainingHooks
from coterie.tasks.reinforcement.episodes import (
    MAX_EPISODE_STEPS,
    MAX_IDLE_STEPS,
    Episodes,
    Stepping,
    record_episode,
    step_episodes,
    to_end,
)
from coterie.tasks.reinforcement.evaluation import MIN_EPISODES, NUM_CONFIRMING
from coterie.tasks.reinforcement.masks import Act, call_policy
from coterie.tasks.reinforcement.networks import suitable_threads
from coterie.types import Batch

STEPS_PER_EVALUATION = 4_000
CUT_OFF = (
    "Evaluation cut off episodes that failed, were too long, or had neither a reward nor a new "
    "observation for {:,} steps. The metric `unfinished` is their fraction. If such pauses are "
    "normal, raise the algorithm's `max_idle_steps`."
)
COMMON = ("environment", "model", "name", "space_version")  # not hyperparameters


class Agent(Protocol):
    """A model that can choose actions."""

    def greedy(self, observations_B: Tensor) -> Tensor:
        """Return the greedy actions for unscaled observations."""


@dataclass(frozen=True, eq=False)
class ReinforcementTask(abc.ABC):
    """The base class of reinforcement learning tasks. All algorithms take these arguments.

    Args:
        environment: A Gymnasium ID such as "CartPole-v1", or a function that returns an
            environment.
        model: A feature extractor from observations to one row of features each, or a function that
            returns one. By default, images get a CNN and other observations an MLP.
        name: The name of the run. It defaults to the name of the environment.
        num_environments: The number of copies of the environment that each agent opens. Training
            and evaluation share them.
        steps_per_epoch: The number of environment steps in an epoch, which is the shortest
            interval between routine evaluations.
        test_episodes: The maximum number of episodes in an evaluation, unless it confirms a target.
            If it is above 20, all of them are played after each epoch.
        steps_per_evaluation: The budget of an evaluation, which then follows each epoch. After its
            first four episodes, it plays only as many as are expected to fit. By default, the
            budget grows with the training steps, and array-native environments have none.
        max_idle_steps: The number of steps without a reward or a new observation after which an
            evaluation episode is cut off.
        subprocesses: Whether each copy of the environment runs in its own process. By default,
            this is so only if libsumo is loaded.
        gamma: The discount factor.
        width: The width of the hidden layers of the default networks.
        space_version: The version of the rules that scale observations, actions and rewards. A
            resumed run keeps the version that it was trained with.

    Raises:
        JobError: If an argument is invalid.
    """

    kind: ClassVar[str] = "reinforcement"
    _can_factor: ClassVar[bool] = False
    environment: EnvironmentSource
    model: nn.Module | Callable[[], nn.Module] | None = None
    _: KW_ONLY
    name: str = ""
    num_environments: int = 8
    steps_per_epoch: int = 10_000
    test_episodes: int = 20
    steps_per_evaluation: int | None = None
    max_idle_steps: int = MAX_IDLE_STEPS
    subprocesses: bool | None = None
    gamma: float = 0.99
    width: int = 64
    space_version: int = SPACE_VERSION

    def __post_init__(self) -> None:
        if not isinstance(self.environment, str) and not callable(self.environment):
            raise JobError(
                "`environment` must be a Gymnasium ID such as CartPole-v1 or a function that "
                f"returns an environment, not an object of type {type(self.environment).__name__}. "
                "Pass the class instead of an instance."
            )
        self._check_counts("num_environments", "steps_per_epoch", "test_episodes", "width")
        self._check_counts("max_idle_steps")
        if self.steps_per_evaluation is not None:
            self._check_counts("steps_per_evaluation")
        self._check_fractions("gamma")
        self._check(["space_version"], lambda value: value in (1, 2, 3, 4, 5), "from 1 to 5")
        object.__setattr__(self, "name", self.name or _default_name(self.environment))

    def _check_counts(self, *names: str) -> None:
        self._check(names, lambda value: value >= 1, "at least 1")
        self._check(names, lambda value: value % 1 == 0, "a whole number")
        for name in names:  # 1e6 is a float
            object.__setattr__(self, name, int(getattr(self, name)))

    def _check_fractions(self, *names: str) -> None:
        self._check(names, lambda value: 0 <= value <= 1, "between 0 and 1")

    def _check_positive(self, *names: str) -> None:
        self._check(names, lambda value: value > 0, "greater than 0")

    def _check(self, names: Sequence[str], fits: Callable[[Any], bool], expected: str) -> None:
        for name in names:
            if not isinstance(value := getattr(self, name), Real) or not fits(value):
                raise JobError(f"`{name}` must be {expected}, but is {value!r}.")

    @property
    def args(self) -> Mapping[str, Any]:
        """The arguments that recreate this task from a job. Omitted arguments are None."""
        settings = {
            field.name: getattr(self, field.name)
            for field in fields(self)
            if field.name not in COMMON and getattr(self, field.name) != field.default
        }
        return {
            "environment": self.environment,
            "model": self.model,
            "algorithm": functools.partial(type(self), **settings),
            "space_version": None if self.space_version == SPACE_VERSION else self.space_version,
        }

    @functools.cached_property
    def environment_source(self) -> Versioned:
        """The environment, with the settings that its copies need."""
        options = CopyOptions(describe(self.environment), self._can_factor, self.subprocesses)
        return Versioned(self.environment, self.space_version, options)

    def remarks(self, model: nn.Module) -> Sequence[str]:
        """Return warnings about restarted environments and unfinished episodes."""
        return self.environment_source.options.warnings

    @functools.cached_property
    def spaces(self) -> Spaces:
        """The observation and action spaces. Raises JobError if the environment is invalid."""
        environments = make_environments(self.environment_source, 1, seed=0)
        environments.close()
        for name in sorted(environments.spaces.normalisers):
            if not self._replaces(name):
                raise JobError(
                    f"{type(self).__name__} cannot save the statistics of {name} with this policy. "
                    "Remove the wrapper, or use `ppo` with `normalise: true`."
                )
        return resolve_bytes(environments.spaces, self.environment_source)

    def _replaces(self, wrapper: str) -> bool:
        """Return whether the algorithm does the work of one of Gymnasium's normalising wrappers."""
        return False

    @property
    def input_shape(self) -> tuple[int, ...]:
        """The shape of the model's input for one action, with -1 for a variable size."""
        return self.spaces.observation_shape

    @property
    def num_train(self) -> int:
        """The number of environment steps in an epoch."""
        return self.steps_per_epoch

    def fetch(self, indices: Sequence[int]) -> Batch:
        """Return a placeholder batch whose size tells the collector how many steps to take."""
        return Batch(indices, len(indices))

    @abc.abstractmethod
    def build(self) -> nn.Module:
        """Create a new model."""

    @abc.abstractmethod
    def collector(self, model: nn.Module) -> Collector:
        """Create a collector with its own environments."""

    @abc.abstractmethod
    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        """Compute the scalar loss for a batch from the collector."""

    def score(self, model: nn.Module) -> dict[str, float]:
        """Evaluate the policy within its budget, and return the statistics of its episodes."""
        play = partial(self.play, model)
        seed = seed_of(model)
        return self._scores(model, lambda: self._within_budget(play, self.test_episodes, seed))

    def confirm(self, model: nn.Module) -> dict[str, float]:
        """Evaluate the policy again, on at least 50 episodes that `score` did not use."""
        num_episodes = max(NUM_CONFIRMING, self.test_episodes)
        return self._scores(model, lambda: self.play(model, num_episodes, seed_of(model) + 1))

    def _scores(self, model: nn.Module, play: Callable[[], Episodes]) -> dict[str, float]:
        return self.metrics_of(play())

    def metrics_of(self, episodes: Episodes) -> dict[str, float]:
        """Return the statistics of evaluation episodes, and warn if some were cut off."""
        warnings = self.environment_source.options.warnings
        text = CUT_OFF.format(self.max_idle_steps)
        expects_cuts = hasattr(self, "max_test_steps")
        if episodes.num_unfinished and not expects_cuts and text not in warnings:
            warnings.append(text)
        return episodes.scores()

    @property
    def num_modes(self) -> int:
        """The number of ways of acting that share the budget of an evaluation."""
        return 1

    def _within_budget(self, play: Callable[[int, int], Episodes], num: int, seed: int) -> Episodes:
        """Play fewer episodes if they are long. Shortening them would change their returns."""
        is_exempt = is_array_native(self.environment) or num > ReinforcementTask.test_episodes
        if num <= MIN_EPISODES or (is_exempt and self.steps_per_evaluation is None):
            return play(num, seed)
        first = play(MIN_EPISODES, seed)
        budget = (self.steps_per_evaluation or STEPS_PER_EVALUATION) // self.num_modes
        num_left = min(num, MIN_EPISODES * budget // sum(first.lengths)) - MIN_EPISODES
        return first.joined(play(num_left, seed + 2)) if num_left > 0 else first

    def trivial_scores(self, model: nn.Module) -> tuple[str, dict[str, float]]:
        """Evaluate uniformly random legal actions, which are the baseline of a policy."""
        return "a random policy", self._random_scores(min(self.test_episodes, NUM_CONFIRMING))

    def _random_scores(self, num_episodes: int) -> dict[str, float]:
        choose = random_policy(self.spaces, None)

        def act(observations: Tensor, action_mask: Tensor | None = None) -> Tensor:
            return torch.from_numpy(choose(observations, action_mask))

        def play(num: int, seed: int) -> Episodes:
            return to_end(self._step_with(act, num, seed))

        return self._within_budget(play, num_episodes, 0).scores()

    def play(self, model: nn.Module, num_episodes: int, seed: int) -> Episodes:
        """Play complete episodes with the policy."""
        with eval_mode(model), original_forward(model), suitable_threads(model):
            return to_end(self.stepping(model, num_episodes, seed))

    def stepping(self, model: nn.Module, num_episodes: int, seed: int) -> Stepping[Episodes]:
        """Play complete episodes step by step, with a model in evaluation mode."""
        return self._step_with(self.policy(model), num_episodes, seed)

    def _step_with(self, act: Act, num_episodes: int, seed: int) -> Stepping[Episodes]:
        max_steps = getattr(self, "max_test_steps", MAX_EPISODE_STEPS)
        limits = max_steps, self.num_environments, self.max_idle_steps
        return step_episodes(act, self.environment_source, num_episodes, seed, *limits)

    def record(self, model: nn.Module, seed: int, path: Path) -> int:
        """Write one episode of the policy to a GIF, and return the number of frames."""
        with eval_mode(model), original_forward(model):
            return record_episode(self.policy(model), self.environment_source, seed, path)

    def policy(self, model: nn.Module) -> Act:
        """Return the policy that is used for evaluation."""
        return greedy_policy(model)


def greedy_policy(model: nn.Module) -> Act:
    """Return a model's greedy policy, which accepts observations on any device."""
    device = device_of(model)
    greedy = cast("Agent", model).greedy
    return lambda observations, action_mask=None: call_policy(
        greedy, observations.to(device), action_mask
    )


def _default_name(environment: EnvironmentSource) -> str:
    """Derive a valid run name, even from a lambda or a private function.

    >>> _default_name("ALE/Pong-v5"), _default_name(lambda: None)
    ('ALE-Pong-v5', 'lambda')
    """
    name = re.sub(r"[^\w-]", "-", describe(environment), flags=re.ASCII)
    return name if SLUG.fullmatch(name) else name.strip("-_")[:64] or "policy"


def seed_of(model: nn.Module) -> int:
    """Derive a seed from the weights, so that evaluations vary but runs stay reproducible."""
    return zlib.crc32(next(model.parameters()).detach().cpu().numpy().tobytes())


class GradientClipping(TrainingHooks):
    """Clips the total gradient norm to `max_norm` before each optimizer step.

    >>> model = nn.Linear(1, 1)
    >>> model.weight.grad, model.bias.grad = torch.tensor([[3.0]]), torch.tensor([4.0])
    >>> GradientClipping(model, max_norm=1.0).before_step()
    >>> model.weight.grad.round(decimals=3)
    tensor([[0.6000]])
    """

    def __init__(self, model: nn.Module, max_norm: float) -> None:
        self._parameters = [p for p in model.parameters() if p.requires_grad]
        self._max_norm = max_norm

    def before_step(self) -> None:
        # `clip_grad_norm_` would spend most of its time grouping the tensors by device.
        if gradients := [p.grad for p in self._parameters if p.grad is not None]:
            norm = float(torch.linalg.vector_norm(torch.stack(foreach_norm(gradients))))
            if norm > self._max_norm:
                foreach_mul_(gradients, gradients[0].new_full((), self._max_norm / norm))


class Patch(partial[Any]):
    """A method that is bound to a single module. A deep copy of the module binds it to the copy."""


def patch(module: nn.Module, name: str, function: Callable[..., Any], *args: Any) -> None:
    """Make `module.name(...)` call `function(module, *args, ...)`, without changing its class."""
    method = Patch(function, module, *args)
    vars(method)["__name__"] = name
    vars(module)[name] = method


def unpatch(module: nn.Module, name: str) -> Patch | None:
    """Remove and return the method that `patch` added to the module, if there is one."""
    found = vars(module).get(name)
    return vars(module).pop(name) if isinstance(found, Patch) else None


@contextmanager
def original_forward(module: nn.Module) -> Iterator[None]:
    """Temporarily restore the `forward` of the module's class."""
    method = unpatch(module, "forward")
    try:
        yield
    finally:
        if method is not None:
            vars(module)["forward"] = method
