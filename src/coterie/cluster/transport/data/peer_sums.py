"""Sums a vector among the members of a channel.

Every value is added in the order of ranks, whichever method is chosen. The result is therefore
bitwise identical on all members, and does not depend on any measurement. If some members share a
machine, they first sum on its first member, so that they add no traffic between machines.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from concurrent.futures import Future
from itertools import pairwise
from typing import Any

import torch
from torch import Tensor

from coterie.all_reduce_cost import LOCAL_BYTES_PER_S, LOCAL_ROUND_TRIP_S, choose_all_reduce
from coterie.cluster.transport.data.peer_channel import RESULTS, PeerChannel
from coterie.cluster.transport.data.peer_tensors import (
    as_vector,
    bytes_of,
    combine_serially,
    receive_slices,
    slices_of,
)
from coterie.cluster.transport.data.shared_memory_sums import (
    AwaitPeer,
    SharedMemorySums,
    share_memory,
)
from coterie.cluster.transport.link_probe import LinkEstimate

FIGURES = struct.Struct("<dd")
UNMEASURED = LinkEstimate(round_trip_s=0.02, bytes_per_s=12.5e6)
ONE_MACHINE = LinkEstimate(LOCAL_ROUND_TRIP_S, LOCAL_BYTES_PER_S)
MIN_MEASURED_BYTES = 1 << 20
MAX_SUMS_PER_AGREEMENT = 64


class Sums:
    """Blocking sums, for one thread at a time. All members call them in the same order."""

    def __init__(self, channel: PeerChannel) -> None:
        self._channel = channel
        hosts = channel.hosts
        self._is_one_machine = len(set(hosts)) == 1
        firsts = {host: rank for rank, host in reversed(list(enumerate(hosts)))}
        leaders = list(range(channel.size)) if self._is_one_machine else sorted(firsts.values())
        self._leader = channel.rank if channel.rank in leaders else firsts[hosts[channel.rank]]
        own_machine = (rank for rank, host in enumerate(hosts) if host == hosts[channel.rank])
        self._followers = [rank for rank in own_machine if rank not in leaders]
        self._leaders = leaders
        self._others = [j for j in leaders if j != channel.rank]
        self._link = ONE_MACHINE if self._is_one_machine else UNMEASURED
        self._num_sums = 0
        self._may_share = self._is_one_machine and channel.size > 1
        self._shared: SharedMemorySums | None = None
        self._is_closed = False

    @property
    def shares_memory(self) -> bool:
        """Whether an earlier sum has set up shared memory."""
        return self._shared is not None

    def all_reduce(self, vector_N: Tensor, await_peer: AwaitPeer | None = None) -> None:
        """Sum the members' vectors in place. Only sums in shared memory call `await_peer`."""
        channel = self._channel
        memory = bytes_of(vector_N)
        dtype = vector_N.dtype
        if self._may_share:
            self._may_share, self._shared = False, share_memory(channel)
            if self._is_closed:
                self.close()
        if self._shared is not None:
            self._shared.all_reduce(memory, dtype, await_peer)
            return
        if self._leader != channel.rank:
            sends = [channel.send(self._leader, each) for each in slices_of(memory)]
            channel.wait([*sends, channel.receive(self._leader, memory, RESULTS)])
            return
        if self._followers:
            slices = slices_of(memory)
            received = receive_slices(channel, self._followers, [*map(len, slices)])
            for own, parts in zip(slices, received, strict=True):
                _add_in_order(own, 0, parts, dtype)
        if self._others:
            self._sum_among_leaders(memory, dtype)
        channel.wait([channel.send(rank, memory, RESULTS) for rank in self._followers])

    def close(self) -> None:
        """Fail the sums that do not use the channel. Any thread may call this."""
        self._is_closed = True
        if self._shared is not None:
            self._shared.close()

    def _sum_among_leaders(self, memory: memoryview, dtype: torch.dtype) -> None:
        channel = self._channel
        others = self._others
        is_direct = choose_all_reduce(len(memory), len(self._leaders), *self._link)[0] == "direct"
        figures = self._exchange_figures()
        shares = [memory] * len(self._leaders) if is_direct else self._split(memory, dtype.itemsize)
        slices = dict(zip(self._leaders, map(slices_of, shares), strict=True))
        sends = [[channel.send(j, each) for each in slices[j]] for j in others]
        pending: list[Future[Any]] = [*figures, *(each for row in sends for each in row)]
        if not is_direct:  # A peer returns a slice only after it has received that slice.
            pending += [channel.receive(j, each, RESULTS) for j in others for each in slices[j]]
        own_slices = slices[channel.rank]
        place = self._leaders.index(channel.rank)
        for number, parts in enumerate(receive_slices(channel, others, [*map(len, own_slices)])):
            if is_direct:
                channel.wait(row[number] for row in sends)
            _add_in_order(own_slices[number], place, parts, dtype)
            if not is_direct:
                pending += [channel.send(j, own_slices[number], RESULTS) for j in others]
        channel.wait(pending)
        if figures:
            rows = [self._own_figures, *(FIGURES.unpack(each.result()) for each in figures)]
            self._link = LinkEstimate(max(row[0] for row in rows), min(row[1] for row in rows))

    def _split(self, memory: memoryview, itemsize: int) -> list[memoryview]:
        numel = len(memory) // itemsize
        size = len(self._leaders)
        bounds = [numel * i // size * itemsize for i in range(size + 1)]
        return [memory[start:end] for start, end in pairwise(bounds)]

    def _exchange_figures(self) -> list[Future[memoryview]]:
        """Now and then, tell the others what this side has measured, so that all choose alike."""
        self._num_sums += 1
        is_due = self._num_sums.bit_count() == 1 or not self._num_sums % MAX_SUMS_PER_AGREEMENT
        if self._is_one_machine or not is_due:
            return []
        channel = self._channel
        links = self._channel.links
        round_trips_s = [links.round_trip_s(channel.contacts[j]) or 0.0 for j in self._others]
        num_bytes, seconds = links.transfers()
        is_measured = num_bytes >= MIN_MEASURED_BYTES and seconds > 0
        self._own_figures = (
            max(ONE_MACHINE.round_trip_s, *round_trips_s),
            num_bytes / seconds if is_measured else UNMEASURED.bytes_per_s,
        )
        for j in self._others:
            channel.send(j, memoryview(FIGURES.pack(*self._own_figures)))
        return [channel.receive(j, FIGURES.size) for j in self._others]


def _add_in_order(
    own: memoryview, place: int, others: Sequence[memoryview], dtype: torch.dtype
) -> None:
    """Overwrite `own` with the sum of all vectors, among which it has this place."""
    own_N = torch.frombuffer(own, dtype=dtype)
    parts = [as_vector(each, dtype) for each in others]
    if place:
        for part_N in parts[1:place]:
            combine_serially(Tensor.add_, parts[0], part_N)
        combine_serially(lambda own, total: torch.add(total, own, out=own), own_N, parts[0])
    for part_N in parts[place:]:
        combine_serially(Tensor.add_, own_N, part_N)
