"""Takes a few random steps to discover what an environment's spaces do not declare.

Legend: T steps, P players, W columns of a game's table.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from coterie.tasks.environments import games
from coterie.tasks.environments.base import Spaces, masks_of
from coterie.tasks.environments.layouts import MAX_CODE
from coterie.tasks.environments.make import EnvironmentSource, Game, make_environments

NUM_STEPS = 64
MAX_RANDOM_STEPS = 50_000  # bounds the cost of a baseline


class Sample(NamedTuple):
    """The largest observed values, and whether action masks appeared."""

    largest: NDArray[Any]  # for each entry of an observation
    has_masks: bool


def sample_steps(source: EnvironmentSource, players: games.Players | None = None) -> Sample:
    """Take random steps with a fixed seed, so that all agents get the same result."""
    which = np.arange(1)
    with closing(make_environments(source, 1, seed=0)) as environments:
        act = random_policy(environments.spaces, players)
        seen = environments.reset(which)
        largest = seen[0]
        has_masks = False
        for _ in range(NUM_STEPS):
            masks = masks_of(environments, which)
            has_masks |= games.count_masked(players, seen) > 0 if players else masks is not None
            outcome = environments.step(which, act(seen, masks))
            has_ended = outcome.terminated[0] or outcome.truncated[0]
            seen = environments.reset(which) if has_ended else outcome.observations
            newest = np.maximum(outcome.observations[0], seen[0])
            largest = np.maximum(largest, newest)
    return Sample(largest, has_masks)


def declares_masks(source: EnvironmentSource) -> bool:
    """Return whether an environment has action masks from the start of an episode."""
    if isinstance(source, Game):
        with closing(source()) as game:
            return bool(game.declares_masks())
    with closing(make_environments(source, 1, seed=0)) as environments:
        environments.reset(np.arange(1))
        return masks_of(environments, np.arange(1)) is not None


def random_policy(spaces: Spaces, players: games.Players | None) -> Callable[..., NDArray[Any]]:
    """Return a policy that chooses allowed actions uniformly, for a limited number of steps."""
    random = np.random.default_rng([0, 1])  # independent of the environments' seed 0
    num_steps = 0

    def act(seen: Any, masks: Any = None) -> NDArray[Any]:
        nonlocal num_steps
        if (num_steps := num_steps + len(seen)) > MAX_RANDOM_STEPS:
            raise TimeoutError("Random actions do not end the episodes.")
        if players:
            return games.random_actions(players, seen, random).reshape(len(seen), -1)
        draws = random.uniform(-1, 1, (len(seen), spaces.num_actions or spaces.action_size))
        draws = draws if masks is None else np.where(masks, draws, -2)
        if spaces.factors:
            parts = np.split(draws, np.cumsum(spaces.factors)[:-1], axis=1)
            continuous = random.uniform(-1, 1, (len(seen), spaces.action_size))
            return np.column_stack([*(part.argmax(1) for part in parts), continuous])
        return draws.argmax(1) if spaces.is_discrete else draws

    return act


def resolve_bytes(spaces: Spaces, source: EnvironmentSource) -> Spaces:
    """Return spaces in which small byte arrays that hold codes are not scaled like pixels.

    Both often declare the range 0 to 255, so random steps tell them apart. An environment for
    which these steps are not representative must declare its real upper bound.
    """
    if not any(part.is_ambiguous for part in spaces.parts):
        return spaces
    return _with_codes(spaces, sample_steps(source).largest.ravel())


def resolve_bytes_of_players(players: games.Players, game: Game) -> games.Players:
    """Apply `resolve_bytes` to a game. Players with equal spaces get the same result."""
    if not any(part.is_ambiguous for spaces in players.values() for part in spaces.parts):
        return players
    largest_PW = sample_steps(game, players).largest
    resolved = {}
    for name, spaces in players.items():
        rows = [row for row, other in enumerate(players.values()) if other == spaces]
        resolved[name] = _with_codes(spaces, largest_PW[rows, games.seen_columns(spaces)].max(0))
    return resolved


def _with_codes(spaces: Spaces, largest: NDArray[Any]) -> Spaces:
    # An array that has stayed empty may be a dark image.
    parts = (
        replace(part, max_byte=MAX_CODE)
        if part.is_ambiguous and 0 < largest[part.columns].max() <= MAX_CODE
        else part
        for part in spaces.parts
    )
    return replace(spaces, parts=tuple(parts))
