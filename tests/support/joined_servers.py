"""Joins a server as another machine would."""

from __future__ import annotations

from coterie.cluster.transport.control.channel import ControlClient, make_identity
from coterie.rounds.agents.welcome import make_hello, receive_welcome

TIMEOUT_S = 30.0


def join(endpoint, key, name):
    client = ControlClient(endpoint, key, make_identity(name))
    try:
        return receive_welcome(client, make_hello(name, "", "cpu"), endpoint, TIMEOUT_S)
    finally:
        client.close()
