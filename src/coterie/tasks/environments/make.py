"""Creates environments from a Gymnasium ID or from a function."""

from __future__ import annotations

import functools
import importlib.util
import inspect
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from typing import Any

from coterie.config.installed import require_package
from coterie.config.reinforcement_specs import SPACE_VERSION
from coterie.errors import CoterieError, JobError, quoted
from coterie.machine.dependencies.signatures import signature_of
from coterie.tasks.environments.base import Environments
from coterie.tasks.environments.cartpole import CartPole
from coterie.tasks.environments.games import Players
from coterie.tasks.environments.native import ArrayNative, Crossings, Grids, JobShop, Spread
from coterie.tasks.environments.native.grids import GRIDS
from coterie.tasks.environments.single import CopyOptions, SingleEnvironments

EnvironmentSource = str | Callable[[], Any]

OWN: dict[str, Callable[[int, int], Environments]] = {  # not in Gymnasium
    "Crossings-v0": Crossings,
    "JobShop-v0": JobShop,
    "Spread-v0": Spread,
}
ARRAY_NATIVE: dict[str, Callable[[int, int], Environments]] = {
    "CartPole-v1": CartPole,
    **{name: functools.partial(Grids, name=name) for name in GRIDS},
    **OWN,
}
# These packages register their IDs only when they are imported. The quickest imports come first.
REGISTERING = ("ale_py", "minigrid", "highway_env")


@dataclass(frozen=True)
class Versioned:
    """An environment source with a task's `space_version` and its options for copies."""

    source: EnvironmentSource
    space_version: int
    options: CopyOptions = field(default_factory=CopyOptions, compare=False)

    def __call__(self, **options: Any) -> Any:
        """Create one environment with Gymnasium's interface."""
        return make_single(self.source, **options)


def space_version_of(source: EnvironmentSource) -> int:
    """Return the version of the scaling rules that a source uses."""
    return source.space_version if isinstance(source, Versioned) else SPACE_VERSION


def options_of(source: EnvironmentSource) -> CopyOptions:
    """Return how the copies of an environment are run."""
    source = source.source if isinstance(source, Game) else source
    return source.options if isinstance(source, Versioned) else CopyOptions(describe(source))


@dataclass(frozen=True)
class Game:
    """Marks an environment source as a multi-agent game, in the format that `games` describes.

    Args:
        source: The name of an array-native game, or a function that returns a PettingZoo
            environment.
    """

    source: EnvironmentSource

    def __call__(self, **options: Any) -> Any:
        """Create one game with Gymnasium's interface."""
        from coterie.tasks.environments.joint import JointEnvironment

        return JointEnvironment(make_single(self.source, **options), space_version_of(self.source))

    def players(self) -> Players:
        """Return the spaces of each player, or raise JobError if the source is not a game."""
        game: Any = make_environments(self, 1, seed=0)
        game.close()
        return dict(game.players)


def make_environments(
    source: EnvironmentSource, num: int, seed: int, is_training: bool = False
) -> Environments:
    """Create `num` parallel environments, or raise JobError.

    An array-native implementation replaces Gymnasium's if one exists. Evaluations may borrow
    copies that are created with `is_training`.

    >>> type(make_environments("CartPole-v1", 2, seed=0)).__name__
    'CartPole'
    """
    with _explaining_errors(source):
        if (native := _array_native(source)) is None:
            make = functools.partial(make_single, source)
            options = replace(options_of(source), is_training=is_training)
            return SingleEnvironments(make, num, seed, space_version_of(source), options)
        environments = native(num, seed)
    is_game = hasattr(environments, "players")
    name = describe(source)
    if is_game and not isinstance(source, Game):
        raise JobError(f"{name} is a multi-agent game. Use the algorithm `ippo` or `mappo`.")
    if isinstance(source, Game) and not is_game:
        raise JobError(f"{name} is a single-agent environment. Use the algorithm `ppo`.")
    return environments


def is_array_native(source: EnvironmentSource) -> bool:
    """Return whether all copies step at once, so that many cost little more than one.

    >>> is_array_native(functools.partial(Spread, num_players=5)), is_array_native("Acrobot-v1")
    (True, False)
    """
    return _array_native(source) is not None


def _array_native(source: EnvironmentSource) -> Callable[..., Environments] | None:
    if isinstance(source, Game | Versioned):
        return _array_native(source.source)
    if isinstance(source, str):
        return ARRAY_NATIVE.get(source)
    function = source.func if isinstance(source, functools.partial) else source
    return source if isinstance(function, type) and issubclass(function, ArrayNative) else None


@contextmanager
def _explaining_errors(source: EnvironmentSource) -> Iterator[None]:
    if not is_array_native(source):
        require_package("gymnasium", f"the environment {describe(source)}")
    try:
        yield
    except CoterieError:
        raise
    except Exception as error:  # raised by the user's code or its dependencies
        raise JobError(
            f"Cannot create the environment {describe(source)}: {quoted(error)}. Check its name, "
            "and install the packages that it needs. If a module registers its ID, write module:ID."
        ) from error


def make_single(source: EnvironmentSource, **options: Any) -> Any:
    """Create one Gymnasium environment. A function receives only the options that it accepts."""
    if isinstance(source, Versioned):
        return source(**options)
    if source in OWN if isinstance(source, str) else is_array_native(source):
        raise JobError(
            f"{describe(source)} is array-native and cannot render images. Evaluate it without "
            "--render."
        )
    if isinstance(source, str):
        import gymnasium

        for package in REGISTERING:
            names = (name for spec in gymnasium.registry.values() for name in (spec.id, spec.name))
            if ":" not in source and source not in names and importlib.util.find_spec(package):
                with suppress(ImportError):  # With module:ID, this error is shown.
                    importlib.import_module(package)
        return gymnasium.make(source, **{"disable_env_checker": True, **options})
    if not options:
        return source()
    known = signature_of(source).parameters
    takes_any = any(each.kind is inspect.Parameter.VAR_KEYWORD for each in known.values())
    return source(**{key: value for key, value in options.items() if takes_any or key in known})


def describe(source: EnvironmentSource) -> str:
    """Return the name of an environment or of the function that creates it.

    >>> describe("Acrobot-v1"), describe(functools.partial(dict, a=1))
    ('Acrobot-v1', 'dict')
    """
    if isinstance(source, str):
        return source
    if isinstance(source, Game | Versioned):
        return describe(source.source)
    if isinstance(source, functools.partial) and source.func is make_single:
        return describe(source.args[0])
    function = source.func if isinstance(source, functools.partial) else source
    return str(getattr(function, "__name__", type(function).__name__))
