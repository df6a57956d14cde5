"""Sums a vector in shared memory, among the members of a group that are all on one machine.

Messages on the links pass through three threads, which would slow down the steps of small models.
Here, the members copy their vectors into one region, and wait for each other on Unix sockets that
lead to the first member. That these sockets can be opened proves that the machine is the same.
"""

from __future__ import annotations

import mmap
import os
import secrets
import socket
import struct
import tempfile
import weakref
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress

import torch
from torch import Tensor

from coterie.cluster.transport.data.peer_channel import PeerChannel
from coterie.cluster.transport.data.peer_contacts import KEY_BYTES
from coterie.cluster.transport.data.peer_streams import PeerLost
from coterie.cluster.transport.data.peer_tensors import combine_serially
from coterie.machine.files.open_files import memory_file
from coterie.machine.network.local_sockets import (
    local_path,
    local_socket,
    receive_descriptor,
    send_descriptor,
)

MIN_BLOCK_BYTES = 1 << 16
MAX_BLOCK_BYTES = 1 << 20
REGION_BYTES = 1 << 25
MAX_REPEATED_BYTES = 1 << 18  # Adding up this much on every member is cheaper than another wait.
SIZE = struct.Struct("<Q")
YES = memoryview(b"1")
NO = memoryview(b"")

AwaitPeer = Callable[[socket.socket], None]  # returns once the socket can be read


class SharedMemorySums:
    """Blocking sums in the order of ranks. `sockets` lead to the first member, or from it."""

    def __init__(self, rank: int, size: int, sockets: Sequence[socket.socket], file: int) -> None:
        self._rank = rank
        self._size = size
        self._sockets = sockets
        self._block_bytes = block_bytes = _block_bytes(size)
        region = memoryview(mmap.mmap(file, 2 * size * block_bytes))
        blocks = [region[start:][:block_bytes] for start in range(0, len(region), block_bytes)]
        # The members alternate between two sets, because others may still read the previous one.
        self._blocks = blocks[:size]
        self._spare_blocks = blocks[size:]
        # Closing a descriptor while a thread uses it could send data to an unrelated file.
        weakref.finalize(self, _close_all, sockets).atexit = False

    def all_reduce(
        self, memory: memoryview, dtype: torch.dtype, await_peer: AwaitPeer | None = None
    ) -> None:
        """Sum the members' vectors in place."""
        for start in range(0, len(memory), self._block_bytes):
            own = memory[start : start + self._block_bytes]
            self._blocks, self._spare_blocks = self._spare_blocks, self._blocks
            blocks = [block[: len(own)] for block in self._blocks]
            blocks[self._rank][:] = own
            self._wait_for_all(len(memory), await_peer)
            if (self._size - 2) * len(own) <= MAX_REPEATED_BYTES:
                if self._rank:
                    own[:] = blocks[0]
                _add(own, blocks[1:], dtype)
                continue
            numel = len(own) // dtype.itemsize
            first, end = (numel * (self._rank + i) // self._size * dtype.itemsize for i in (0, 1))
            _add(blocks[0][first:end], [block[first:end] for block in blocks[1:]], dtype)
            self._wait_for_all(len(memory), await_peer)
            own[:] = blocks[0]

    def close(self) -> None:
        """Fail the waits of all members. Any thread may call this."""
        for each in self._sockets:
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)

    def _wait_for_all(self, num_bytes: int, await_peer: AwaitPeer | None) -> None:
        *others, last = self._sockets
        message = SIZE.pack(num_bytes)
        for each in others:
            _expect(each, message, await_peer)
        last.sendall(message)  # The last member only needs to know that all others have arrived.
        _expect(last, message, await_peer)
        for each in others:
            each.sendall(message)


def share_memory(channel: PeerChannel) -> SharedMemorySums | None:
    """Wait for all members, and return None on all of them if any cannot share the memory."""
    with ExitStack() as temporary:
        sockets, file = (_attach if channel.rank else _offer)(channel, temporary)
        return SharedMemorySums(channel.rank, channel.size, sockets, file) if sockets else None


def _offer(channel: PeerChannel, temporary: ExitStack) -> tuple[list[socket.socket], int]:
    others = range(1, channel.size)
    key = secrets.token_bytes(KEY_BYTES)
    file = -1
    if (path := local_path(key)) is not None:
        with suppress(OSError):
            file = _make_file(2 * channel.size * _block_bytes(channel.size), temporary)
            listener = temporary.enter_context(local_socket())
            listener.bind(str(path))
            temporary.callback(path.unlink, missing_ok=True)
            listener.listen(channel.size)
    sends = [channel.send(rank, memoryview(key)) for rank in others]
    channel.wait([*sends, *(answers := [channel.receive(rank) for rank in others])])
    is_possible = all(answer.result() == YES for answer in answers)
    sockets = [listener.accept()[0] for _ in others] if is_possible else []
    for each in sockets:
        each.setblocking(True)
        send_descriptor(each, file)
    channel.wait([channel.send(rank, YES if is_possible else NO) for rank in others])
    return sockets, file


def _attach(channel: PeerChannel, temporary: ExitStack) -> tuple[list[socket.socket], int]:
    channel.wait([key := channel.receive(0, KEY_BYTES)])
    answer = NO
    if (path := local_path(bytes(key.result()))) is not None:
        connection = temporary.enter_context(local_socket())
        connection.setblocking(False)
        answer = NO if connection.connect_ex(str(path)) else YES
    channel.wait([channel.send(0, answer), decision := channel.receive(0)])
    if decision.result() != YES:
        return [], -1
    connection.setblocking(True)
    if (file := receive_descriptor(connection)) is None:
        raise PeerLost("the first member has left the group")
    temporary.callback(os.close, file)
    return [connection.dup()], file


def _make_file(num_bytes: int, temporary: ExitStack) -> int:
    """Return the descriptor of a file without a name."""
    # A file in memory does not count against a container's small /dev/shm.
    opened = memory_file("coterie-sums") or tempfile.TemporaryFile()  # noqa: SIM115
    file = temporary.enter_context(opened).fileno()
    os.ftruncate(file, num_bytes)
    return file


def _block_bytes(size: int) -> int:
    num_units = REGION_BYTES // (2 * size * MIN_BLOCK_BYTES)
    return min(max(1, num_units) * MIN_BLOCK_BYTES, MAX_BLOCK_BYTES)


def _add(total: memoryview, parts: Sequence[memoryview], dtype: torch.dtype) -> None:
    if len(total):
        vector = torch.frombuffer(total, dtype=dtype)
        for part in parts:
            combine_serially(Tensor.add_, vector, torch.frombuffer(part, dtype=dtype))


def _expect(connection: socket.socket, message: bytes, await_peer: AwaitPeer | None) -> None:
    if await_peer is not None:
        await_peer(connection)
    if len(received := connection.recv(len(message), socket.MSG_WAITALL)) < len(message):
        raise PeerLost("a member on this machine has left the group")
    if received != message:
        raise PeerLost("the members' vectors differ in size")


def _close_all(sockets: Sequence[socket.socket]) -> None:
    for each in sockets:
        each.close()
