"""Rewrites the former recipes and arguments in the text of a strategy."""

from __future__ import annotations

import functools
import re

_RECIPES = {
    "kin": "affinity-mean",
    "private": "dp-fedavg",
    "robust": "trimmed-mean",
    "tiers": "hierarchical",
}
# Only `Reduce` had these arguments. `Gossip('ring')` is current.
_ARGUMENTS = (
    (r"""\broad\s*=\s*(['"])ring\1""", r"transport=\1peer-to-peer\1"),
    (r"""\broad\s*=\s*(['"])star\1""", r"transport=\1server\1"),
    (r"\broad\s*=", "transport="),
    (r"\blaw\s*=", "rule="),
)


@functools.lru_cache(maxsize=256)  # A long log repeats a few strategies in very many events.
def migrate_strategy(text: str) -> str:
    """Return a recipe, a chain or a part of a chain with today's names.

    >>> migrate_strategy("robust(8, trim=2)")
    'trimmed-mean(8, trim=2)'
    >>> migrate_strategy("chain(Reduce(road='star', quorum=3))")
    "chain(Reduce(transport='server', quorum=3))"
    """
    name, parenthesis, arguments = text.partition("(")
    if name.strip() in _RECIPES:
        return f"{_RECIPES[name.strip()]}{parenthesis}{arguments}"
    for former, current in _ARGUMENTS:
        text = re.sub(former, current, text)
    return text
