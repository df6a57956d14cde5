"""Makes environments from a name of Gymnasium, or from a function that returns one."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from coterie.config.installed import require_package
from coterie.config.reinforcement_specs import SPACE_VERSION
from coterie.errors import CoterieError, JobError, quoted
from coterie.tasks.environments.base import Environments
from coterie.tasks.environments.cartpole import CartPole
from coterie.tasks.environments.games import Players
from coterie.tasks.environments.native import ArrayNative, Crossings, Grids, JobShop, Spread
from coterie.tasks.environments.native.grids import GRIDS
from coterie.tasks.environments.single import SingleEnvironments

EnvironmentSource = str | Callable[[], Any]

OWN: dict[str, Callable[[int, int], Environments]] = {  # which Gymnasium does not have
    "Crossings-v0": Crossings,
    "JobShop-v0": JobShop,
    "Spread-v0": Spread,
}
ARRAY_NATIVE: dict[str, Callable[[int, int], Environments]] = {
    "CartPole-v1": CartPole,
    **{name: functools.partial(Grids, name=name) for name in GRIDS},
    **OWN,
}


@dataclass(frozen=True)
class Versioned:
    """A source whose spaces are read by the rules of an earlier `space_version`."""

    source: EnvironmentSource
    space_version: int

    def __call__(self, **options: Any) -> Any:
        """One environment, with Gymnasium's interface."""
        return make_single(self.source, **options)


def space_version_of(source: EnvironmentSource) -> int:
    """The version of the rules by which the spaces of a source are read."""
    return source.space_version if isinstance(source, Versioned) else SPACE_VERSION


@dataclass(frozen=True)
class Game:
    """The source of a game of several players, as that of an environment: see `games`."""

    source: EnvironmentSource

    def __call__(self, **options: Any) -> Any:
        """One game, with Gymnasium's interface."""
        from coterie.tasks.environments.joint import JointEnvironment

        return JointEnvironment(make_single(self.source, **options), space_version_of(self.source))

    def players(self) -> Players:
        """What each player perceives and may do; JobError if this is no game."""
        with _explaining_errors(self):
            game: Any = make_environments(self, 1, seed=0) if is_array_native(self) else self()
            game.close()
        return dict(game.players)


def make_environments(source: EnvironmentSource, num: int, seed: int) -> Environments:
    """`num` equal environments; JobError if they cannot be made.

    Where there is one written with arrays, it takes the place of Gymnasium's.

    >>> type(make_environments("CartPole-v1", 2, seed=0)).__name__
    'CartPole'
    """
    with _explaining_errors(source):
        if (native := _array_native(source)) is None:
            make = functools.partial(make_single, source)
            return SingleEnvironments(make, num, seed, space_version_of(source))
        environments = native(num, seed)
    is_game, name = hasattr(environments, "players"), describe(source)
    if is_game and not isinstance(source, Game):
        raise JobError(
            f"expected an environment for one agent, found {name}, for several; use the algorithm "
            "ippo or mappo"
        )
    if isinstance(source, Game) and not is_game:
        raise JobError(f"expected a game of several players, found {name}, for one; use ppo")
    return environments


def is_array_native(source: EnvironmentSource) -> bool:
    """Whether all copies step at once, so that many cost little more than one.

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
    except Exception as error:  # of the user's code, or of a package that it needs
        raise JobError(
            f"expected to make the environment {describe(source)}, found {quoted(error)}; "
            "correct its name, or install what it needs"
        ) from error


def make_single(source: EnvironmentSource, **options: Any) -> Any:
    """One environment with Gymnasium's interface; a function gets the options that it takes."""
    if isinstance(source, Versioned):
        return source(**options)
    if source in OWN if isinstance(source, str) else is_array_native(source):
        raise JobError(
            f"expected an environment that draws images, found {describe(source)}, which is "
            "array-native and does not; evaluate it without --render"
        )
    if isinstance(source, str):
        import gymnasium

        return gymnasium.make(source, disable_env_checker=True, **options)
    if not options:
        return source()
    known = inspect.signature(source).parameters
    takes_any = any(each.kind is inspect.Parameter.VAR_KEYWORD for each in known.values())
    return source(**{key: value for key, value in options.items() if takes_any or key in known})


def describe(source: EnvironmentSource) -> str:
    """The name of an environment, or of the function that makes it.

    >>> describe("Acrobot-v1"), describe(functools.partial(dict, a=1))
    ('Acrobot-v1', 'dict')
    """
    if isinstance(source, str):
        return source
    if isinstance(source, Game | Versioned):
        return describe(source.source)
    function = source.func if isinstance(source, functools.partial) else source
    return str(getattr(function, "__name__", type(function).__name__))
