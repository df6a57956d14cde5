"""Recognises a label whose cells list several tags."""

from __future__ import annotations

import re
from collections.abc import Collection

SEPARATORS = (",", ";", "|", "\uff0c", "\uff1b", "、", "\u060c", "/", "+", "#", " ")
MIN_COMBINATIONS = 3
_LIST_SIGNS = re.compile(r"""^[\[({]|[])}]$|['"]""")


def find_combination(classes: Collection[str]) -> str | None:
    """Return one of the classes if they are combinations of tags.

    The parts of a path or a name, as in "Paris, France", keep their places. Tags do not.

    >>> find_combination(["a", "b", "c", "a|b", "b|c"]), find_combination(["a/x", "a/y", "b/x"])
    ('a|b', None)
    """
    bare = {name: _LIST_SIGNS.sub("", name) for name in classes}
    for separator in SEPARATORS:
        parts = {
            name: [part.strip() for part in text.split(separator) if part.strip()]
            for name, text in bare.items()
        }
        combined = {name: each for name, each in parts.items() if len(each) > 1}
        tags = {tag for each in parts.values() for tag in each}
        alone = {each[0] for each in parts.values() if len(each) == 1}
        of_classes = [name for name, each in combined.items() if alone.issuperset(each)]
        firsts = {each[0] for each in combined.values()}
        moves = any(firsts.intersection(each[1:]) for each in combined.values())
        is_spaced = separator == " "  # Ordinary names share words too.
        if len(of_classes) >= (len(classes) / 3 if is_spaced else 0) and len(of_classes) > 1:
            return of_classes[0]
        if (
            moves
            and len(combined) >= MIN_COMBINATIONS
            and len(classes) > len(tags) * (1 + is_spaced)
        ):
            return next(iter(combined))
    return None
