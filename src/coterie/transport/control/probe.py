"""Asks a run whether it would accept a key, without joining it.

The channel responds by itself, so the run neither logs the request nor admits its sender. The
request and the response must keep their form in every release.
"""

from __future__ import annotations

import time

import zmq
from pydantic import BaseModel, ValidationError

import coterie
from coterie.transport.control import tcp
from coterie.transport.control.handshake import Handshake, HandshakeMonitor
from coterie.transport.control.keys import JoinKey

PROBE_REQUEST = b'{"kind":"probe"}'
MAX_RESPONSE_BYTES = 1 << 16


class ProbeResponse(BaseModel, frozen=True):
    """What a run tells the holder of a key that it knows."""

    version: str = ""  # empty if the run's release does not know the request
    refusal: str = ""  # why the key is no longer valid
    is_federation: bool = False


def encode_response(refusal: str = "", is_federation: bool = False) -> bytes:
    """Encode the response to `PROBE_REQUEST`."""
    response = ProbeResponse(
        version=coterie.__version__, refusal=refusal, is_federation=is_federation
    )
    return response.model_dump_json().encode()


def probe(endpoint: str, key: JoinKey, timeout_s: float) -> ProbeResponse | Handshake:
    """Return the run's response, or how far the handshake got if there is none."""
    context = zmq.Context()
    try:
        dealer = context.socket(zmq.DEALER)
        dealer.curve_serverkey, dealer.maxmsgsize = key.server_public, MAX_RESPONSE_BYTES
        dealer.curve_publickey, dealer.curve_secretkey = key.agent_public, key.agent_secret
        handshakes, poller = HandshakeMonitor(dealer), zmq.Poller()
        for source in (dealer, handshakes.socket):
            poller.register(source, zmq.POLLIN)
        tcp.connect(dealer, endpoint)
        state, deadline_s = Handshake.PENDING, time.monotonic() + timeout_s
        while ready := dict(poller.poll(max(0, int(1000 * (deadline_s - time.monotonic()))))):
            if dealer in ready:
                return ProbeResponse.model_validate_json(dealer.recv())
            state = handshakes.read()
            if state is Handshake.ACCEPTED:
                dealer.send(PROBE_REQUEST, zmq.NOBLOCK)
            elif state in (Handshake.KEY_REFUSED, Handshake.WRONG_LISTENER):
                break
    except (ValidationError, zmq.Again):
        return Handshake.DISCONNECTED
    finally:
        dealer.disable_monitor()
        context.destroy(linger=0)
    return state
