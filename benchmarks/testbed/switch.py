"""A switch that copies Ethernet frames among tap devices, and delays, limits and drops them.

It stands in for netem, which many kernels lack. It runs as a script, and uses only the standard
library. The settings and counters of its ports are in shared memory, so they can change as it runs.
"""

from __future__ import annotations

import ctypes
import heapq
import itertools
import mmap
import os
import random
import select
import sys
import time
from collections.abc import Iterator, Sequence

HEADER_BYTES = 10  # the offload header that precedes each frame
MAX_FRAME_BYTES = 66_000
FRAMES_PER_TURN = 64
SEGMENT_BYTES, SEGMENT_HEADER_BYTES = 1448, 66


class Port(ctypes.Structure):
    """The settings and counters of one link. Each setting applies in both directions."""

    _fields_ = (
        ("seconds_per_byte", ctypes.c_double),
        ("delay_s", ctypes.c_double),
        ("jitter_s", ctypes.c_double),
        ("loss", ctypes.c_double),
        ("queue_s", ctypes.c_double),
        ("is_cut", ctypes.c_int64),
        ("sent_bytes", ctypes.c_int64),
        ("received_bytes", ctypes.c_int64),
    )


def shared_ports(descriptor: int, num_ports: int) -> list[Port]:
    """Map the ports that are stored in a memory file."""
    return list((Port * num_ports).from_buffer(mmap.mmap(descriptor, 0)))


def mac_address(index: int) -> bytes:
    """Return the MAC address of the device on a port.

    >>> mac_address(3).hex(":")
    '02:c0:7e:00:00:03'
    """
    return b"\x02\xc0\x7e\x00\x00" + bytes([index])


def wire_bytes(frame: bytes) -> int:
    """Return the size of a frame, with headers for each of the TCP segments that it stands for.

    >>> wire_bytes(bytes(HEADER_BYTES + 1514)), wire_bytes(bytes(HEADER_BYTES + 1515))
    (1514, 1581)
    """
    num_bytes = len(frame) - HEADER_BYTES
    num_further = max(0, num_bytes - SEGMENT_HEADER_BYTES - 1) // SEGMENT_BYTES
    return num_bytes + num_further * SEGMENT_HEADER_BYTES


class Switch:
    """Decides when and where frames arrive. It reads no clock and no device.

    A frame waits in the sender's queue, crosses both links, and waits in the receiver's queue.
    Jitter never reorders the frames between two ports, as on Wi-Fi.

    >>> switch = Switch([Port(delay_s=0.25), Port(delay_s=0.5)])
    >>> switch.accept(0.0, 0, bytes(HEADER_BYTES) + mac_address(1))
    >>> switch.next_s(), [port for port, _ in switch.arrivals(0.75)]
    (0.75, [1])
    """

    def __init__(self, ports: Sequence[Port], seed: int = 0) -> None:
        self._ports = ports
        self._random = random.Random(seed).random
        self._by_mac = {mac_address(index): (index,) for index in range(len(ports))}
        self._up_free_s = [0.0] * len(ports)
        self._down_free_s = [0.0] * len(ports)
        self._last_arrival_s: dict[tuple[int, int], float] = {}
        self._order = itertools.count()
        self._due: list[tuple[float, int, int, bool, bytes]] = []

    def accept(self, now_s: float, source: int, frame: bytes) -> None:
        """Take a frame that a host has sent."""
        port, num_bytes = self._ports[source], wire_bytes(frame)
        start_s = max(now_s, self._up_free_s[source])
        if start_s - now_s > port.queue_s or self._is_lost(port):
            return
        sent_s = self._up_free_s[source] = start_s + num_bytes * port.seconds_per_byte
        port.sent_bytes += num_bytes
        mac = frame[HEADER_BYTES : HEADER_BYTES + 6]
        for target in self._by_mac.get(mac) or range(len(self._ports)):
            if target != source:
                self._schedule(self._arrival_s(sent_s, source, target), target, False, frame)

    def next_s(self) -> float | None:
        """Return the time at which `arrivals` must be called next, or None."""
        return self._due[0][0] if self._due else None

    def arrivals(self, now_s: float) -> Iterator[tuple[int, bytes]]:
        """Yield the frames that have arrived, each with the number of its port."""
        while self._due and self._due[0][0] <= now_s:
            at_s, _, target, has_queued, frame = heapq.heappop(self._due)
            port, num_bytes = self._ports[target], wire_bytes(frame)
            if not has_queued:
                # An idle link passes a frame at once, which saves the switch a second wake-up.
                end_s = max(at_s, self._down_free_s[target] + num_bytes * port.seconds_per_byte)
                if self._down_free_s[target] - at_s <= port.queue_s and not self._is_lost(port):
                    self._down_free_s[target] = end_s
                    self._schedule(end_s, target, True, frame)
            elif not port.is_cut:
                port.received_bytes += num_bytes
                yield target, frame

    def _is_lost(self, port: Port) -> bool:
        return bool(port.is_cut or (port.loss and self._random() < port.loss))

    def _arrival_s(self, sent_s: float, source: int, target: int) -> float:
        near, far = self._ports[source], self._ports[target]
        jitter_s = self._random() * (near.jitter_s + far.jitter_s)
        earliest_s = self._last_arrival_s.get((source, target), 0.0)
        arrival_s = max(earliest_s, sent_s + near.delay_s + far.delay_s + jitter_s)
        self._last_arrival_s[source, target] = arrival_s
        return arrival_s

    def _schedule(self, at_s: float, target: int, has_queued: bool, frame: bytes) -> None:
        heapq.heappush(self._due, (at_s, next(self._order), target, has_queued, frame))


def run(taps: Sequence[int], ports: Sequence[Port]) -> None:
    """Copy frames until the process is killed."""
    switch, index_of = Switch(ports), {tap: index for index, tap in enumerate(taps)}
    while True:
        next_s = switch.next_s()
        timeout_s = None if next_s is None else max(0.0, next_s - time.monotonic())
        for tap in select.select(taps, (), (), timeout_s)[0]:
            now_s = time.monotonic()
            try:
                for _ in range(FRAMES_PER_TURN):
                    switch.accept(now_s, index_of[tap], os.read(tap, MAX_FRAME_BYTES))
            except OSError:  # No frame is left, or the device is down.
                pass
        for target, frame in switch.arrivals(time.monotonic()):
            try:  # noqa: SIM105 (`suppress` is slower.)
                os.write(taps[target], frame)
            except OSError:
                pass


if __name__ == "__main__":
    memory, *descriptors = map(int, sys.argv[1:])
    run(descriptors, shared_ports(memory, len(descriptors)))
