"""Collective operations within one process, for simulations and as a reference for transports.

Nothing blocks: the last agent to submit its call completes the operation for all. Shape suffixes: N
values of a vector, M agents.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import reduce
from typing import Any

import torch
from torch import Tensor


@dataclass(frozen=True)
class PendingCollective:
    """One agent's call of a collective operation.

    `op` is "form", "total" (all-reduce), "gather" (all-gather), "shuffle" (all-to-all), "swap"
    (send and receive at once) or "pass:SENDER:RECEIVER".
    """

    group_version: int
    op: str
    vector_N: Tensor | None = None
    among: tuple[str, ...] = ()  # the agents that take part; empty for all
    parts: tuple[Tensor, ...] = ()  # of a shuffle, one for each agent
    to: str = ""  # of a swap
    origin: str = ""


@dataclass
class MemoryTransport:
    """Collects the agents' calls, and computes the results.

    >>> transport = MemoryTransport()
    >>> transport.add_group(1, ("a", "b"))
    >>> transport.submit("a", PendingCollective(1, "total", torch.tensor([1.0])))
    >>> transport.submit("b", PendingCollective(1, "total", torch.tensor([2.0])))
    {'a': tensor([3.]), 'b': tensor([3.])}
    """

    _members: dict[int, tuple[str, ...]] = field(default_factory=dict)  # by group version
    _pending_calls: dict[tuple[int, str, tuple[str, ...]], dict[str, PendingCollective]] = field(
        default_factory=dict
    )

    def add_group(self, group_version: int, members: tuple[str, ...]) -> None:
        """Set the agents of a group."""
        self._members[group_version] = members

    def submit(self, member: str, call: PendingCollective) -> dict[str, Any] | None:
        """Add an agent's call. Once all agents have called, return each agent's result."""
        participants = self._participants(call)
        key = (call.group_version, call.op, participants)
        calls = self._pending_calls.setdefault(key, {})
        calls[member] = call
        if len(calls) < len(participants) or not all(each in calls for each in participants):
            return None
        del self._pending_calls[key]
        return _complete(call.op, {participant: calls[participant] for participant in participants})

    def withdraw(self, member: str) -> None:
        """Remove the call that an agent waits for, if any."""
        for calls in self._pending_calls.values():
            calls.pop(member, None)

    def _participants(self, call: PendingCollective) -> tuple[str, ...]:
        if call.op.startswith("pass:"):
            return tuple(call.op.split(":")[1:])
        members = self._members[call.group_version]
        among = frozenset(call.among)
        return tuple(m for m in members if m in among) if among else members


def _complete(op: str, calls: dict[str, PendingCollective]) -> dict[str, Any]:
    if op == "form":
        return dict.fromkeys(calls)
    if op.startswith("pass:"):
        sender, _ = op.split(":")[1:]
        vector_N = calls[sender].vector_N
        assert vector_N is not None
        return {member: vector_N.clone() for member in calls}
    if op == "shuffle":
        rows_MM = [call.parts for call in calls.values()]
        return {m: [row[j].clone() for row in rows_MM] for j, m in enumerate(calls)}
    vectors = {m: call.vector_N for m, call in calls.items() if call.vector_N is not None}
    if op == "swap":
        return {m: vectors[call.origin].clone() for m, call in calls.items()}
    rows_MN = torch.stack([vector_N.cpu() for vector_N in vectors.values()])
    if op == "total":
        total_N = reduce(torch.add, rows_MN)  # unlike torch.sum, it keeps the sign of zeros
        return {member: total_N.clone().to(vectors[member].device) for member in calls}
    if rows_MN.dtype == torch.int64:  # counts are only read; copies would take time for each pair
        return dict.fromkeys(calls, rows_MN.unbind())
    return {member: list(rows_MN.clone().unbind()) for member in calls}
