"""Asks a run whether it would accept a key, and where else it listens, without joining it.

The channel responds by itself, so the run neither logs the request nor admits its sender. The
request and the fields of the response must keep their form in every release.
"""

from __future__ import annotations

import socket
import time
from enum import Enum, auto

import zmq
from pydantic import BaseModel, ValidationError, field_validator

from coterie.cluster.transport.connection import sockets, tcp
from coterie.cluster.transport.connection.channels import Channel
from coterie.cluster.transport.connection.handshake import Handshake, HandshakeMonitor
from coterie.cluster.transport.connection.silence import RUN_SILENCE_S, silence_limit_s
from coterie.errors import JobError
from coterie.machine.network.addresses import (
    dialable_host,
    parse_join_address,
    route_to,
    split_host_port,
)

PROBE_REQUEST = b'{"kind":"probe"}'
_CHANNEL = Channel("", max_frame_bytes=1 << 16)


class ProbeResponse(BaseModel, frozen=True):
    """What a run tells the holder of a key that it knows."""

    version: str  # of Coterie
    refusal: str = ""  # why the key is no longer valid
    is_federation: bool = False
    endpoints: tuple[str, ...] = ()  # at which the run listens
    machine_id: str = ""
    has_workspace: bool = False  # whether a machine must fetch files and variables before it joins
    name: str = ""  # for an agent that has asked for one

    @field_validator("endpoints")
    @classmethod
    def _check(cls, endpoints: tuple[str, ...]) -> tuple[str, ...]:
        try:
            for endpoint in endpoints:
                parse_join_address(endpoint)
        except JobError as error:
            raise ValueError(str(error)) from None
        return endpoints

    def encode(self) -> bytes:
        return self.model_dump_json().encode()


def probe(
    endpoint: str, key: sockets.ClientKey, timeout_s: float, request: bytes | None = PROBE_REQUEST
) -> ProbeResponse | Handshake:
    """Return the run's response, or how far the handshake got if there is none or no request."""
    context = zmq.Context()
    dealer = sockets.make_socket(context, zmq.DEALER, _CHANNEL)
    try:
        sockets.use_client_keys(dealer, key.server_public, key.agent_secret)
        handshakes, poller = HandshakeMonitor(dealer), zmq.Poller()
        for source in (dealer, handshakes.socket):
            poller.register(source, zmq.POLLIN)
        tcp.connect(dealer, endpoint)
        state, deadline_s = Handshake.PENDING, time.monotonic() + timeout_s
        while ready := dict(poller.poll(max(0, int(1000 * (deadline_s - time.monotonic()))))):
            if dealer in ready:
                return ProbeResponse.model_validate_json(dealer.recv())
            state = handshakes.read()
            if state is Handshake.ACCEPTED and request is not None:
                dealer.send(request, zmq.NOBLOCK)
            elif state not in (Handshake.PENDING, Handshake.DISCONNECTED):
                break
    except ValidationError, zmq.Again:
        return Handshake.DISCONNECTED
    finally:
        dealer.disable_monitor()
        context.destroy(linger=0)
    return state


class Finding(Enum):
    """What is at an endpoint."""

    RUN = auto()  # It has proved the run's key.
    REFUSED = auto()  # The machine is up, but its port is closed or belongs to another program.
    UNKNOWN = auto()


def look_at(endpoint: str, key: sockets.ClientKey | None) -> tuple[Finding, str]:
    """Return what is at an endpoint, and this machine's address on the way there."""
    host, port = split_host_port(endpoint)
    own_host = ""
    try:
        own_host, ip = route_to(dialable_host(host), port)
        began_s = time.monotonic()
        socket.create_connection((ip, port), RUN_SILENCE_S).close()
    except OSError as error:
        is_refused = isinstance(error, ConnectionRefusedError)
        return Finding.REFUSED if is_refused else Finding.UNKNOWN, own_host
    timeout_s = silence_limit_s(time.monotonic() - began_s, RUN_SILENCE_S)
    result = None if key is None else probe(endpoint, key, timeout_s, request=None)
    if result in (Handshake.ACCEPTED, Handshake.KEY_REFUSED):
        return Finding.RUN, own_host
    return Finding.REFUSED if result is Handshake.WRONG_LISTENER else Finding.UNKNOWN, own_host
