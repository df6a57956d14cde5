"""Parses the options that decide on which nodes pods may run."""

from __future__ import annotations

import re
from collections.abc import Sequence

from coterie.deploy.kubernetes.settings import OBJECT_NAME
from coterie.deploy.manifest_yaml import Fields
from coterie.errors import JobError

WORD = r"[A-Za-z0-9](?:[-A-Za-z0-9_.]{0,61}[A-Za-z0-9])?"
KEY = rf"(?:{OBJECT_NAME}/)?{WORD}"
EFFECTS = ("NoSchedule", "PreferNoSchedule", "NoExecute")


def parse_toleration(text: str) -> Fields:
    """Return the toleration for a taint that is written as for `kubectl taint`.

    >>> parse_toleration("team=ml:NoSchedule")
    {'key': 'team', 'operator': 'Equal', 'value': 'ml', 'effect': 'NoSchedule'}
    """
    found = re.fullmatch(rf"({KEY})(?:=({WORD}|))?(?::({'|'.join(EFFECTS)}))?", text)
    if not found:
        raise JobError(
            f"{text!r} is not valid for --toleration. Write KEY[=VALUE][:EFFECT], where the effect "
            f"is one of {', '.join(EFFECTS)}."
        )
    operator = "Exists" if found[2] is None else "Equal"
    return {"key": found[1], "operator": operator, "value": found[2], "effect": found[3]}


def parse_node_selector(texts: Sequence[str]) -> dict[str, str]:
    """Return the labels that a node must have."""
    labels: dict[str, str] = {}
    for text in texts:
        if not (found := re.fullmatch(rf"({KEY})=({WORD}|)", text)):
            raise JobError(f"{text!r} is not valid for --node-selector. Write it as LABEL=VALUE.")
        if labels.setdefault(found[1], found[2]) != found[2]:
            raise JobError(f"--node-selector gives {found[1]} two values. Remove one of them.")
    return labels
