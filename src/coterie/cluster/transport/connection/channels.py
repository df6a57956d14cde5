"""The channels that share a run's port, and the few settings in which they differ."""

from __future__ import annotations

from dataclasses import dataclass

from coterie.cluster.transport.connection.silence import RUN_SILENCE_S


@dataclass(frozen=True)
class Channel:
    """The settings of both ends of a connection."""

    # The name by which a client asks the run's port for it. Without one, it gets the main socket.
    service: str
    max_frame_bytes: int
    # The run drops a client whose machine is silent for this long, plus some round trips.
    silence_s: float = RUN_SILENCE_S
    # How long no whole frame may arrive, not even a response to a ping. This finds a suspended
    # process, a dead tunnel, and a dead link on a system whose kernel does not report silence.
    unresponsive_s: float = 30.0
    # The same within one machine. It can be shorter, because no Python thread forwards the pings,
    # so a call that holds the interpreter lock does not delay them.
    local_unresponsive_s: float = 30.0
    # A client concludes that its run has ended once the run's port has refused for this long.
    refused_s: float = 60.0
    # How much the kernel may queue in front of an urgent message. Unlike a small send buffer,
    # this does not limit the bytes in flight, so it costs no throughput.
    max_unsent_bytes: int = 1 << 17


CONTROL = Channel("", 8 << 20, max_unsent_bytes=1 << 14)  # A message may carry 4 MB of code.
GUEST = Channel("", 1 << 16, refused_s=3600.0)  # Its owner may resume a stopped federation.
FETCH = Channel("fetch", 1 << 19)
RELAY = Channel("relay", 1 << 20)
# A whole pipeline waits for a lost callee, and can go on without it. A restarted server may load
# its model before it listens.
CALLS = Channel("calls", 1 << 19, silence_s=2.5, local_unresponsive_s=10.0, refused_s=120.0)

SERVICES = {channel.service: channel for channel in (FETCH, RELAY, CALLS)}
