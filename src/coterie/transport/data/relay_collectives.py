"""Collective operations built on messages through the relay.

The coordinator imports this module without torch. The shape suffix N stands for a vector's values.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import TYPE_CHECKING

from coterie.errors import Aborted, TrainingError
from coterie.transport.control.channel import Inbox
from coterie.transport.data.relay_mailbox import Mailbox, group_channel

if TYPE_CHECKING:
    from torch import Tensor, dtype


class RelayCollectives(Mailbox):
    """Collective operations of a group, which all agents call in the same order.

    Messages between two agents are numbered within a group, so that one agent may run ahead.
    Results have the dtype and the device of the argument.
    """

    def __init__(self, me: str, inbox: Inbox) -> None:
        super().__init__(me, inbox)
        self._group_version = 0
        self._members: tuple[str, ...] = ()
        self._num_sent: Counter[str] = Counter()  # in this group, by agent
        self._num_received: Counter[str] = Counter()

    def form(
        self, group_version: int, members: tuple[str, ...], timeout_s: float | None = None
    ) -> None:
        """Wait for the agents of a new group. Raise Aborted if one is silent for `timeout_s`."""
        self._members = ()
        self._discard_older(group_version)
        self._group_version = group_version
        self._num_sent, self._num_received = Counter(), Counter()
        member_list = "\n".join(members).encode()
        others = [member for member in members if member != self.me]
        for member in others:
            self._send_bytes(member, member_list)
        for member in others:
            if self._receive_bytes(member, timeout_s) != member_list:
                raise Aborted(f"{member} has other agents in group {group_version}")
        self._members = members

    def all_reduce(self, vector_N: Tensor, among: tuple[str, ...] = ()) -> Tensor:
        """Sum the agents' vectors in a fixed order, so the result is bitwise identical on all.

        Every agent sends its vector to every other, so this suits only small vectors.
        """
        first_N, *rows = self.all_gather(vector_N, among)
        for row_N in rows:
            first_N += row_N
        return first_N

    def all_gather(self, vector_N: Tensor, among: tuple[str, ...] = ()) -> list[Tensor]:
        """Return the agents' vectors in the group's order. All have the same length and dtype."""
        members = self._participants(among)
        data = _bytes_of(vector_N)
        for member in members:
            self._send_bytes(member, data)
        return [self._receive_vector(member, vector_N) for member in members]

    def all_to_all(self, parts: Sequence[Tensor], among: tuple[str, ...] = ()) -> list[Tensor]:
        """Send part j to agent j, and return the parts for this agent in the group's order."""
        members = self._participants(among)
        for member, part_N in zip(members, parts, strict=True):
            self._send_bytes(member, _bytes_of(part_N))
        own_part_N = parts[members.index(self.me)]
        return [self._receive_vector(member, own_part_N) for member in members]

    def send_receive(self, to: str, origin: str, vector_N: Tensor) -> Tensor:
        """Send a vector to one agent, and receive one of the same length from another."""
        self.send(to, vector_N)
        return self._receive_vector(origin, vector_N)

    def send(self, peer: str, vector_N: Tensor) -> None:
        """Send a vector to one agent, without waiting for it to arrive."""
        self._participants()
        self._send_bytes(peer, _bytes_of(vector_N))

    def receive(self, peer: str, into_N: Tensor) -> Tensor:
        """Receive a vector of known length from one agent, in place."""
        self._participants()
        into_N.copy_(self._receive_vector(peer, into_N))
        return into_N

    def _participants(self, among: tuple[str, ...] = ()) -> list[str]:
        """Return the group's agents, or only those in `among`."""
        if not self._members:
            raise Aborted("there is no group")
        return [member for member in self._members if not among or member in among]

    def _send_bytes(self, member: str, data: bytes) -> None:
        self.send_message(member, group_channel(self._group_version, self._num_sent[member]), data)
        self._num_sent[member] += 1

    def _receive_bytes(self, member: str, timeout_s: float | None = None) -> bytes:
        channel = group_channel(self._group_version, self._num_received[member])
        _, data = self.receive_message(channel, member, timeout_s)
        self._num_received[member] += 1
        return data

    def _receive_vector(self, member: str, like_N: Tensor) -> Tensor:
        data = self._receive_bytes(member)
        row_N = like_N.detach().new_empty(like_N.shape, device="cpu")
        view = memoryview(row_N.view(_uint8_dtype(row_N)).numpy())  # type: ignore[arg-type]
        if len(data) != len(view):
            raise TrainingError(
                f"{member} sent {len(data)} bytes instead of {len(view)}. Start all agents with "
                "the same job and version."
            )
        view[:] = data
        return row_N.to(like_N.device)


def _bytes_of(vector_N: Tensor) -> bytes:
    flat_N = vector_N.detach().contiguous().cpu()
    return bytes(flat_N.view(_uint8_dtype(flat_N)).numpy().tobytes())


def _uint8_dtype(vector_N: Tensor) -> dtype:
    return vector_N[:0].byte().dtype  # `torch.uint8`, without importing torch
