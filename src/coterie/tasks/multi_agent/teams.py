"""Which players of a game share a policy, and which are on one side."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from fnmatch import fnmatchcase

from coterie.errors import JobError
from coterie.tasks.environments.games import Players, kind_of

Team = list[int]  # rows of players
Sharing = str | Sequence[str]


def grouped(players: Players, key: Callable[[str], Hashable]) -> dict[Hashable, Team]:
    """The rows of players, by what a function makes of their names."""
    teams: dict[Hashable, Team] = {}
    for row, name in enumerate(players):
        teams.setdefault(key(name), []).append(row)
    return teams


def policy_teams(players: Players, policies: Sharing) -> list[Team]:
    """The players of each policy; JobError if some that should share one cannot.

    >>> from coterie.tasks.environments import Spaces
    >>> players = dict.fromkeys(["wolf_0", "wolf_1", "deer_0"], Spaces((2,), num_actions=2))
    >>> [policy_teams(players, each) for each in ("kind", "shared", "independent", ["*_0"])]
    [[[0, 1], [2]], [[0, 1, 2]], [[0], [1], [2]], [[0, 2], [1]]]
    """
    if policies == "kind":
        return list(grouped(players, lambda name: (kind_of(name), players[name])).values())
    patterns, names = _patterns(policies), list(players)
    for pattern in patterns:
        if not any(fnmatchcase(name, pattern) for name in names):
            raise JobError(
                f"expected in policies patterns of players ({', '.join(names):.200}), found "
                f"{pattern!r}, which matches none; correct it"
            )
    teams = grouped(players, lambda name: next((p for p in patterns if fnmatchcase(name, p)), name))
    for team in teams.values():
        first, *others = (names[row] for row in team)
        if unlike := [name for name in others if players[name] != players[first]]:
            raise JobError(
                "expected equal observations and actions of players who share a policy, found "
                f"others of {unlike[0]} than of {first}; use policies: kind"
            )
    return list(teams.values())


def _patterns(policies: Sharing) -> Sequence[str]:
    if policies in ("shared", "independent"):
        return ["*"] if policies == "shared" else []
    if isinstance(policies, list | tuple) and all(isinstance(each, str) for each in policies):
        return policies
    raise JobError(
        "expected policies to be kind, shared, independent or a list of patterns such as "
        f"['red_*'], found {policies!r}"
    )


def two_sides(players: Players) -> list[Team]:
    """Two players, or those of two kinds; JobError for other games."""
    sides = grouped(players, str if len(players) == 2 else kind_of)
    if len(sides) != 2:
        raise JobError(
            "expected two players, or two kinds of them, for self-play, found "
            f"{', '.join(players):.200}; use ippo"
        )
    return list(sides.values())
