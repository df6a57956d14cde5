"""Checked collectives for groups that may have several ranks on each machine.

Every collective starts with the same exchange, in which the ranks tell each other what they have
called. It detects a mismatch, takes one network delay, and carries small tensors. Larger tensors
pass through one leader on each machine, so that further ranks on a machine add no network traffic.
All tensors are contiguous vectors in main memory.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Mapping, Sequence
from concurrent.futures import Future
from typing import Any

import torch
from torch import Tensor

from coterie.cluster.transport.data.peer_channel import PeerChannel
from coterie.cluster.transport.data.peer_tensors import (
    Combine,
    as_vector,
    bytes_of,
    combine_serially,
    receive_slices,
    slices_of,
)

SMALL_BYTES = 1 << 14  # that a machine may add to the first exchange
MAX_CALL_BYTES = 128
ENTRY = struct.Struct("<III")  # a rank, and the sizes of its call's description and of its payload

Parts = Mapping[int, Sequence[Tensor]]  # by peer


class MismatchError(RuntimeError):
    """The ranks have called operations that do not fit together."""


class Collectives:
    """Blocking collectives, for one thread at a time.

    The argument `call` describes an operation, and must be equal on all ranks.
    """

    def __init__(self, channel: PeerChannel) -> None:
        self._channel = channel
        self._rank = channel.rank
        self._ranks = range(channel.size)
        hosts = channel.hosts
        self._machines: dict[int, list[int]] = {}  # the ranks of each leader's machine
        for rank, host in enumerate(hosts):
            self._machines.setdefault(hosts.index(host), []).append(rank)
        self._leader = hosts.index(hosts[self._rank])
        self._followers = self._machines[self._leader][1:]
        self._other_leaders = [rank for rank in self._machines if rank != self._leader]
        most = max(map(len, self._machines.values()))
        self._small_bytes = SMALL_BYTES - most * (ENTRY.size + MAX_CALL_BYTES)
        self._small_share_bytes = self._small_bytes // most

    def agree(self, call: str, payload: bytes | memoryview = b"") -> list[memoryview]:
        """Wait for all ranks and return their small payloads, or raise MismatchError."""
        own = call.encode()
        if len(own) > MAX_CALL_BYTES:
            own = own[: MAX_CALL_BYTES - 20] + b"... " + _digest(own)
        rest = self._share(ENTRY.pack(self._rank, len(own), len(payload)) + own + payload)
        payloads = {}
        while rest:
            rank, call_bytes, payload_bytes = ENTRY.unpack_from(rest)
            start = ENTRY.size + call_bytes
            if (other := bytes(rest[ENTRY.size : start])) != own:
                raise MismatchError(
                    f"rank {self._rank} called {own.decode()}, but rank {rank} called "
                    f"{other.decode(errors='replace')}"
                )
            payloads[rank], rest = rest[start:][:payload_bytes], rest[start + payload_bytes :]
        return [payloads[rank] for rank in self._ranks]

    def all_reduce(self, call: str, vector: Tensor, combine: Combine) -> None:
        """Reduce in place. The result is bitwise identical on all ranks."""
        if 0 < vector.nbytes <= self._small_share_bytes:
            first, *others = self.agree(call, memory := bytes_of(vector))
            memory[:] = first
            for other in others:  # The copy aligns the values.
                combine(vector, torch.frombuffer(bytearray(other), dtype=vector.dtype))
            return
        self.agree(call)
        if self._rank != self._leader:
            self._ask_leader([vector], [vector])
            return
        local = {rank: [vector] for rank in self._followers}
        self._receive(local, combine)
        chunks = dict(zip(self._machines, vector.tensor_split(len(self._machines)), strict=True))
        theirs = {rank: [chunks[rank]] for rank in self._other_leaders}
        own = {rank: [chunks[self._rank]] for rank in self._other_leaders}
        self._exchange(theirs, own, combine)
        self._exchange(own, theirs)
        self._send(local)

    def reduce_scatter(
        self, call: str, output: Tensor, parts: Sequence[Tensor], combine: Combine
    ) -> None:
        """Reduce `parts[j]` of all ranks into the output of rank j."""
        self.agree(call)
        if self._rank != self._leader:
            self._ask_leader(parts, [output])
            return
        totals = [
            part.clone() if self._followers or rank == self._rank else part
            for rank, part in enumerate(parts)
        ]
        self._receive(dict.fromkeys(self._followers, totals), combine)
        own, theirs = self._by_machine(totals)
        self._exchange(theirs, own, combine)
        self._send({rank: [totals[rank]] for rank in self._followers})
        _copy(output, totals[self._rank])

    def all_gather(self, call: str, outputs: Sequence[Tensor], vector: Tensor) -> None:
        """Fill `outputs[j]` with the vector of rank j. The lengths may differ."""
        if all(output.nbytes <= self._small_share_bytes for output in outputs):
            for output, payload in zip(outputs, self.agree(call, bytes_of(vector)), strict=True):
                bytes_of(output)[:] = payload
            return
        self.agree(call)
        if self._rank != self._leader:
            self._ask_leader([vector], outputs)
            return
        _copy(outputs[self._rank], vector)
        self._receive({rank: [outputs[rank]] for rank in self._followers})
        self._exchange(*self._by_machine(outputs))
        self._send(dict.fromkeys(self._followers, outputs))

    def broadcast(self, call: str, vector: Tensor, root: int) -> None:
        """Overwrite the vector with that of the root."""
        if vector.nbytes <= self._small_bytes:
            payloads = self.agree(call, bytes_of(vector) if self._rank == root else b"")
            if self._rank != root:
                bytes_of(vector)[:] = payloads[root]
            return
        self.agree(call)
        parent, children = self._tree(vector, root)
        self._receive(parent)
        self._send(children)

    def reduce(self, call: str, vector: Tensor, root: int, combine: Combine) -> None:
        """Reduce into the root's vector, and leave the other vectors unchanged."""
        self.agree(call)
        parent, children = self._tree(vector if self._rank == root else vector.clone(), root)
        self._receive(children, combine)
        self._send(parent)

    def all_to_all(
        self, call: str, outputs: Mapping[int, Tensor], inputs: Mapping[int, Tensor]
    ) -> None:
        """Send `inputs[j]` to rank j, and fill `outputs[j]` from it. Ranks may be left out."""
        size = len(self._ranks)
        layout = f"<{2 * len(self._ranks)}Q"
        own = [
            side[j].nbytes if j in side else 0 for side in (inputs, outputs) for j in self._ranks
        ]
        sizes = [struct.unpack(layout, row) for row in self.agree(call, struct.pack(layout, *own))]
        for i in self._ranks:
            for j in self._ranks:
                if (sent := sizes[i][j]) != (expected := sizes[j][size + i]):
                    raise MismatchError(
                        f"rank {i} sends {sent} bytes, but rank {j} expects {expected} bytes"
                    )
        if self._rank in inputs and self._rank in outputs:
            _copy(outputs[self._rank], inputs[self._rank])
        outgoing, incoming = (
            {j: [part] for j, part in side.items() if j != self._rank} for side in (inputs, outputs)
        )
        self._exchange(outgoing, incoming)

    def _share(self, entry: bytes) -> memoryview:
        """Return the concatenated entries of all ranks."""
        channel = self._channel
        known = memoryview(entry)
        if self._rank != self._leader:
            channel.wait(
                [channel.send(self._leader, known), reply := channel.receive(self._leader)]
            )
            return reply.result()
        near = self._followers
        far = self._other_leaders
        for sources, targets in ((near, far), (far, near)):
            channel.wait(receives := [channel.receive(j) for j in sources])
            known = memoryview(b"".join([known, *(each.result() for each in receives)]))
            channel.wait([channel.send(j, known) for j in targets])
        return known

    def _by_machine(self, parts: Sequence[Tensor]) -> tuple[Parts, Parts]:
        """Return for each other leader the parts of this machine, and those of its own machine."""
        theirs = {leader: [parts[j] for j in ranks] for leader, ranks in self._machines.items()}
        return dict.fromkeys(self._other_leaders, theirs.pop(self._leader)), theirs

    def _tree(self, vector: Tensor, root: int) -> tuple[Parts, Parts]:
        """Return this rank's parent and children in a tree that enters each machine once."""
        parents = {
            rank: root if root in ranks or rank == leader else leader
            for leader, ranks in self._machines.items()
            for rank in ranks
            if rank != root
        }
        children = {rank: [vector] for rank, parent in parents.items() if parent == self._rank}
        return {} if self._rank == root else {parents[self._rank]: [vector]}, children

    def _ask_leader(self, inputs: Sequence[Tensor], outputs: Sequence[Tensor]) -> None:
        self._send({self._leader: inputs})
        self._receive({self._leader: outputs})

    def _exchange(self, outgoing: Parts, incoming: Parts, combine: Combine | None = None) -> None:
        """Send and receive at once. With `combine`, all peers' parts go into the same vectors."""
        channel = self._channel
        size = len(self._ranks)
        pending: list[Future[Any]] = [
            channel.send(j, each)
            for j in sorted(outgoing, key=lambda j: (j - self._rank) % size)
            for each in _slices(outgoing[j])
        ]
        sources = sorted(incoming, key=lambda j: (self._rank - j) % size)
        if combine is None:
            pending += [channel.receive(j, each) for j in sources for each in _slices(incoming[j])]
        elif sources:
            totals = _slices(incoming[sources[0]])
            dtype = incoming[sources[0]][0].dtype
            received = receive_slices(channel, sources, [*map(len, totals)])
            for total, parts in zip(totals, received, strict=True):
                vector = torch.frombuffer(total, dtype=dtype)
                for part in parts:
                    combine_serially(combine, vector, as_vector(part, dtype))
        channel.wait(pending)

    def _send(self, outgoing: Parts) -> None:
        self._exchange(outgoing, {})

    def _receive(self, incoming: Parts, combine: Combine | None = None) -> None:
        self._exchange({}, incoming, combine)


def _slices(parts: Sequence[Tensor]) -> list[memoryview]:
    return [each for part in parts for each in slices_of(bytes_of(part))]


def _copy(target: Tensor, source: Tensor) -> None:
    bytes_of(target)[:] = bytes_of(source)  # Unlike `copy_`, this allows the two to overlap.


def _digest(text: bytes) -> bytes:
    return hashlib.blake2b(text, digest_size=8).hexdigest().encode()
