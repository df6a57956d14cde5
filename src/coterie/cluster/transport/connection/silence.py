"""Decides when a connection counts as silent.

The kernel acknowledges data even while its process is busy, and it sees every packet of a message
that crawls through a deep queue. Its view of a connection therefore measures silence, not load.
"""

from __future__ import annotations

import socket
import struct
from typing import NamedTuple

from coterie.machine.network.interfaces import tcp_info

PING_S = 1.0  # Both ends ping, so a healthy connection is never idle for longer.
MIN_SILENCE_S, MAX_SILENCE_S = 3.0, 60.0
SILENT_ROUND_TRIPS = 8  # TCP needs seven to send a lost packet three more times.
# A broken connection to the run loses messages, so it has to outlast a short outage.
RUN_SILENCE_S = 6.0

# The fields last_data_recv (ms), last_ack_recv (ms) and rtt (µs) of Linux's `struct tcp_info`.
_TCP_INFO = struct.Struct("=52xII8xI")


def silence_limit_s(round_trip_s: float, floor_s: float = MIN_SILENCE_S) -> float:
    """Return how long another machine may be silent before it counts as unreachable.

    >>> silence_limit_s(0.0), silence_limit_s(0.25), silence_limit_s(30.0)
    (3.0, 5.0, 60.0)
    """
    return min(floor_s + SILENT_ROUND_TRIPS * round_trip_s, max(floor_s, MAX_SILENCE_S))


class TcpState(NamedTuple):
    """What the kernel knows about a connection."""

    silent_s: float  # since the last data or acknowledgement has arrived
    round_trip_s: float  # including the time in queues

    def remaining_s(self, floor_s: float = MIN_SILENCE_S) -> float:
        """Return the time until the limit of silence, which is negative once that has passed."""
        return silence_limit_s(self.round_trip_s, floor_s) - self.silent_s


def read_tcp_state(connection: socket.socket) -> TcpState | None:
    """Return the state of a connection, or None if it is closed or the system does not tell."""
    try:
        info = tcp_info(connection, _TCP_INFO.size)
        data_ms, ack_ms, round_trip_us = _TCP_INFO.unpack(info)
    except OSError, struct.error:
        return None
    return TcpState(min(data_ms, ack_ms) / 1e3, round_trip_us / 1e6)
