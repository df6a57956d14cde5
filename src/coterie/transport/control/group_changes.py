"""Describes a group by its differences from the previous one.

Sending all addresses to all agents would make each change cost the square of their number.
"""

from __future__ import annotations

from collections.abc import Sequence

from coterie.leases import Span
from coterie.transport.control.messages import Membership

LISTS = ("members", "contacts", "devices", "agreeing")


def as_change(group: Membership, previous: Membership) -> Membership:
    """Return the announcement of a group for the agents that know the previous one."""
    changes = {key: _parts(getattr(group, key), _source(previous, key)) for key in LISTS}
    return group.model_copy(update={**dict.fromkeys(LISTS, ()), "changes": changes})


def apply_change(message: Membership, previous: Membership | None) -> Membership | None:
    """Return the complete announcement, or None if it builds on another group than `previous`."""
    if not message.changes:
        return message
    if previous is None or previous.version != message.version - 1:
        return None
    lists = {}
    for key in LISTS:
        values: list[str] = []
        for part in message.changes.get(key, ()):
            values += (part,) if isinstance(part, str) else _source(previous, key)[slice(*part)]
        lists[key] = tuple(values)
    return message.model_copy(update={**lists, "changes": {}})


def _source(previous: Membership, key: str) -> tuple[str, ...]:
    return tuple(sorted(previous.members) if key == "agreeing" else getattr(previous, key))


def _parts(values: Sequence[str], source: Sequence[str]) -> tuple[str | Span, ...]:
    """Replace the values that `source` has with its slices.

    >>> _parts("abdex", source="abcde")
    ((0, 2), (3, 5), 'x')
    """
    first_at = {value: at for at, value in reversed(list(enumerate(source)))}
    parts: list[str | Span] = []
    for value in values:
        last = parts[-1] if parts else ""
        if isinstance(last, tuple) and last[1] < len(source) and source[last[1]] == value:
            parts[-1] = last[0], last[1] + 1
        else:
            parts.append((first_at[value], first_at[value] + 1) if value in first_at else value)
    return tuple(parts)
