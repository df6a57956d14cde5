"""The first bytes of a ZeroMQ connection show its target: this fails if ZeroMQ changes them."""

from __future__ import annotations

import socket

import pytest
import zmq

from coterie.transport.control.keys import CoordinatorKeys
from coterie.transport.control.port_forwarder import (
    MAX_IDENTITY_BYTES,
    SIGNATURE_BYTES,
    is_for_server,
    is_zmtp_prefix,
    name_of_identity,
    padded_identity,
    server_port,
)

KEYS = CoordinatorKeys.make()


@pytest.mark.parametrize("num_bytes", [1, 17, 64, 254, 255])
def test_zeromq_starts_connections_with_the_length_of_the_identity(num_bytes: int) -> None:
    listener = socket.create_server(("127.0.0.1", 0))
    with listener, zmq.Context() as context, context.socket(zmq.DEALER) as dealer:
        dealer.linger, dealer.identity = 0, b"x" * num_bytes
        dealer.curve_serverkey = KEYS.join_key.server_public
        dealer.curve_publickey = KEYS.join_key.agent_public
        dealer.curve_secretkey = KEYS.join_key.agent_secret
        dealer.connect(f"tcp://127.0.0.1:{listener.getsockname()[1]}")
        with listener.accept()[0] as connection:
            received = connection.recv(SIGNATURE_BYTES, socket.MSG_WAITALL)
        assert is_zmtp_prefix(received)
        assert is_for_server(received) == (num_bytes == MAX_IDENTITY_BYTES)


@pytest.mark.parametrize("name", ["", "ann", "é" * 32, "hub"])
def test_names_survive_padding(name: str) -> None:
    assert name_of_identity(padded_identity(name)) == name


@pytest.mark.parametrize("address", ["", "h", "h:1", "h:99999999#k", ":#", "h:x#k", "#:1#"])
def test_invalid_server_addresses_have_port_zero(address: str) -> None:
    assert server_port(address) == 0


@pytest.mark.parametrize("received", [b"\x05\x01", b"GET", b"\xff" + bytes(9), bytes(10)])
def test_other_protocols_are_recognised(received: bytes) -> None:
    assert not is_zmtp_prefix(received)
    assert is_zmtp_prefix(b"")
