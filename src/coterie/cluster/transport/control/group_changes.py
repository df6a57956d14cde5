"""Announces a large group without sending all addresses to all agents.

Members of the previous group get only what has changed. The other members form a tree, and pass the
lists of the group down it. The coordinator sends each of them a digest of the lists, so that no
agent can forge a contact. If an announcement does not arrive, the coordinator repeats it in full.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Sequence
from typing import NamedTuple

from coterie.cluster.transport.control.messages import Membership
from coterie.leases import Span

LISTS = ("members", "contacts", "devices", "agreeing")
FAN_OUT = 8  # the agents that get the lists from one sender


class Relay(NamedTuple):
    """From whom an agent receives the lists of a group, and to whom it forwards them."""

    parent: str  # or "" if the coordinator sends the lists
    children: tuple[str, ...]


def relay_tree(names: Sequence[str]) -> dict[str, Relay]:
    """Arrange agents in a tree whose root is the coordinator.

    >>> tree = relay_tree("abcdefghij")
    >>> tree["a"], tree["j"]
    (Relay(parent='', children=('i', 'j')), Relay(parent='a', children=()))
    """
    tree = {}
    for position, name in enumerate(names):
        parent = names[position // FAN_OUT - 1] if position >= FAN_OUT else ""
        first_child = FAN_OUT * (position + 1)
        tree[name] = Relay(parent, tuple(names[first_child : first_child + FAN_OUT]))
    return tree


def encode_lists(group: Membership) -> bytes:
    """Return the part of an announcement that grows with the group."""
    return json.dumps({key: getattr(group, key) for key in LISTS}).encode()


def digest_of_lists(lists: bytes) -> str:
    return hashlib.sha256(lists).hexdigest()


def without_lists(group: Membership, digest: str) -> Membership:
    """Return the announcement for an agent that gets the lists from its parent."""
    return group.model_copy(update={**dict.fromkeys(LISTS, ()), "lists_digest": digest})


def for_outsider(group: Membership) -> Membership:
    """Return the announcement for an agent outside the group.

    It has to know only which member is the first, and whether there are several.
    """
    return group.model_copy(update={key: getattr(group, key)[:2] for key in LISTS})


class GroupReceiver:
    """Completes the announcements of one agent. `post` sends the lists to a contact."""

    def __init__(self, post: Callable[[str, bytes], object]) -> None:
        self._post = post
        self._group = Membership(version=0, members=())  # the newest complete one
        self._incomplete: Membership | None = None
        self._lists = b""  # They may arrive before the coordinator's message.

    def receive(self, message: Membership) -> Membership | None:
        """Return the complete announcement, or None if it is a repetition or is incomplete."""
        if not self._is_new(message):
            return None
        if message.lists_digest:
            self._incomplete = message
            return self.receive_lists(self._lists)
        group = apply_change(message, self._group)
        return None if group is None else self._accept(group)

    def receive_lists(self, lists: bytes) -> Membership | None:
        """Return the announcement that the lists of another agent complete, if there is one."""
        self._lists = lists
        message = self._incomplete
        if message is None or digest_of_lists(lists) != message.lists_digest:
            return None
        fields = {key: tuple(values) for key, values in json.loads(lists).items()}
        return self._accept(message.model_copy(update={**fields, "lists_digest": ""}))

    def _is_new(self, message: Membership) -> bool:
        return (message.version, message.at_once) > (self._group.version, self._group.at_once)

    def _accept(self, group: Membership) -> Membership:
        children = group.children
        if self._incomplete is not None and self._incomplete.version == group.version:
            children = self._incomplete.children  # A repetition may have overtaken the lists.
        self._incomplete = None
        if children:
            lists = encode_lists(group)
            for name in children:
                self._post(group.contacts[group.members.index(name)], lists)
        self._group = group.model_copy(update={"children": ()}) if group.children else group
        return self._group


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
