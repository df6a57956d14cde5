"""What all tasks of reinforcement learning have in common."""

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
from coterie.former_names import with_former_attributes
from coterie.machine.torch_internals import foreach_mul_, foreach_norm
from coterie.tasks.collecting import Collector
from coterie.tasks.environments import EnvironmentSource, Spaces, make_environments
from coterie.tasks.environments.make import Versioned, describe
from coterie.tasks.environments.probe import resolve_bytes
from coterie.tasks.hooks import TrainingHooks
from coterie.tasks.reinforcement.episodes import Act, Episodes, play_episodes, record_episode
from coterie.tasks.reinforcement.masks import call_policy
from coterie.tasks.reinforcement.networks import suitable_threads
from coterie.tasks.samples import device_of, eval_mode
from coterie.types import Batch

NUM_CONFIRMING = 50  # episodes, at least, before a run ends by its return
COMMON = (
    "environment",
    "model",
    "name",
    "space_version",
)  # fields that are no settings of the algorithm


class Agent(Protocol):
    """A model that acts."""

    def greedy(self, observations_B: Tensor) -> Tensor:
        """The actions that it prefers for observations as the environment returns them."""


@with_former_attributes
@dataclass(frozen=True, eq=False)
class ReinforcementTask(abc.ABC):
    """Learning from what one's own actions in an environment bring.

    `environment` is a name of Gymnasium's, or a function that returns one of one's own. `model`
    makes the first layers of the networks, from observations to features.
    """

    kind: ClassVar[str] = "reinforcement"
    environment: EnvironmentSource
    model: nn.Module | Callable[[], nn.Module] | None = None
    _: KW_ONLY
    name: str = ""
    num_environments: int = 8  # of each agent, side by side
    steps_per_epoch: int = 10_000  # of the environment, after which the policy is tested
    test_episodes: int = 20
    gamma: float = 0.99  # of a reward for each step that it lies ahead
    width: int = 64  # of hidden layers
    space_version: int = SPACE_VERSION  # the rules by which observations and actions are scaled

    def __post_init__(self) -> None:
        if not isinstance(self.environment, str) and not callable(self.environment):
            raise JobError(
                "expected environment to be a name, such as CartPole-v1, or a function that "
                f"returns one, found a {type(self.environment).__name__}; give its class"
            )
        self._check_counts("num_environments", "steps_per_epoch", "test_episodes", "width")
        self._check_fractions("gamma")
        self._check(["space_version"], lambda value: value in (1, 2), "1 or 2 as {}")
        object.__setattr__(self, "name", self.name or _default_name(self.environment))

    def _check_counts(self, *names: str) -> None:
        self._check(names, lambda value: value >= 1, "{} of 1 or more")
        self._check(names, lambda value: value % 1 == 0, "a whole number as {}")
        for name in names:  # 1e6 is a float
            object.__setattr__(self, name, int(getattr(self, name)))

    def _check_fractions(self, *names: str) -> None:
        self._check(names, lambda value: 0 <= value <= 1, "a {} from 0 to 1")

    def _check_positive(self, *names: str) -> None:
        self._check(names, lambda value: value > 0, "{} above 0")

    def _check(self, names: Sequence[str], fits: Callable[[Any], bool], expected: str) -> None:
        for name in names:
            if not isinstance(value := getattr(self, name), Real) or not fits(value):
                raise JobError(f"expected {expected.format(name)}, found {value!r}")

    @property
    def args(self) -> Mapping[str, Any]:
        """The arguments as given; None for those that were not."""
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

    @property
    def environment_source(self) -> EnvironmentSource:
        """The environment, together with the rules by which its spaces are read."""
        if self.space_version == SPACE_VERSION:
            return self.environment
        return Versioned(self.environment, self.space_version)

    @functools.cached_property
    def spaces(self) -> Spaces:
        """What an agent perceives and may do; JobError if there is no such environment."""
        environments = make_environments(self.environment_source, 1, seed=0)
        environments.close()
        return resolve_bytes(environments.spaces, self.environment_source)

    @property
    def input_shape(self) -> tuple[int, ...]:
        """Of what the trained model reads for one action; -1 for any size."""
        return self.spaces.observation_shape

    @property
    def num_train(self) -> int:
        """The steps of an epoch, which agents lease."""
        return self.steps_per_epoch

    def fetch(self, indices: Sequence[int]) -> Batch:
        """Nothing but the number of steps: a collector takes them."""
        return Batch(indices, len(indices))

    @abc.abstractmethod
    def build(self) -> nn.Module:
        """A new model, which is an `Agent`."""

    @abc.abstractmethod
    def collector(self, model: nn.Module) -> Collector:
        """A new one, with environments of its own."""

    @abc.abstractmethod
    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        """The scalar to minimise for a batch of the collector."""

    def score(self, model: nn.Module) -> dict[str, float]:
        """Mean return, its spread and the length of test episodes, without exploration."""
        return self.play(model, self.test_episodes, _seed_of(model)).scores()

    def confirm(self, model: nn.Module) -> dict[str, float]:
        """The same of other episodes than those of `score`, and more of them."""
        num_episodes = max(NUM_CONFIRMING, self.test_episodes)
        return self.play(model, num_episodes, _seed_of(model) + 1).scores()

    def play(self, model: nn.Module, num_episodes: int, seed: int) -> Episodes:
        """Whole episodes of the actions that the model prefers."""
        with eval_mode(model), original_forward(model), suitable_threads(model):
            return play_episodes(
                self.policy(model),
                self.environment_source,
                num_episodes,
                seed,
                max_environments=self.num_environments,
            )

    def record(self, model: nn.Module, seed: int, path: Path) -> int:
        """Write one such episode as a GIF; the number of its images."""
        with eval_mode(model), original_forward(model):
            return record_episode(self.policy(model), self.environment_source, seed, path)

    def policy(self, model: nn.Module) -> Act:
        """How the model acts in a test."""
        return greedy_policy(model)


def greedy_policy(model: nn.Module) -> Act:
    """The actions that a model prefers, for observations on any device."""
    device, greedy = device_of(model), cast("Agent", model).greedy
    return lambda observations, action_mask=None: call_policy(
        greedy, observations.to(device), action_mask
    )


def _default_name(environment: EnvironmentSource) -> str:
    """A valid name for a run, even if the environment is made by a lambda or a private function.

    >>> _default_name("ALE/Pong-v5"), _default_name(lambda: None)
    ('ALE-Pong-v5', 'lambda')
    """
    name = re.sub(r"[^\w-]", "-", describe(environment), flags=re.ASCII)
    return name if SLUG.fullmatch(name) else name.strip("-_")[:64] or "policy"


def _seed_of(model: nn.Module) -> int:
    """Other episodes for each policy, but the same for equal ones: runs can be repeated."""
    return zlib.crc32(next(model.parameters()).detach().cpu().numpy().tobytes())


class GradientClipping(TrainingHooks):
    """Shortens a gradient that is longer than `max_norm`, all parameters together.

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
        """The gradient is in the parameters."""
        # As clip_grad_norm_, which spends most of its time on sorting tensors by their device.
        if gradients := [p.grad for p in self._parameters if p.grad is not None]:
            norm = float(torch.linalg.vector_norm(torch.stack(foreach_norm(gradients))))
            if norm > self._max_norm:
                foreach_mul_(gradients, gradients[0].new_full((), self._max_norm / norm))


class Patch(partial[Any]):
    """A method that was added to one module. Copies of the module get a method of their own."""


def patch(module: nn.Module, name: str, function: Callable[..., Any], *args: Any) -> None:
    """Let `module.name(...)` call `function(module, *args, ...)`."""
    method = Patch(function, module, *args)
    vars(method)["__name__"] = name
    vars(module)[name] = method


def unpatch(module: nn.Module, name: str) -> Patch | None:
    """Remove and return the method that `patch` added to the module, if there is one."""
    found = vars(module).get(name)
    return vars(module).pop(name) if isinstance(found, Patch) else None


@contextmanager
def original_forward(module: nn.Module) -> Iterator[None]:
    """Within the block, the module computes what its class does."""
    method = unpatch(module, "forward")
    try:
        yield
    finally:
        if method is not None:
            vars(module)["forward"] = method
