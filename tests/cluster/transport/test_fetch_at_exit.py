"""A script's last files are sent from an exit handler, after pyzmq has run its own."""

import subprocess
import sys

import pytest

from tests.support.fetch_channel import FetchChannel

CLIENT = """
import atexit, sys
from coterie.cluster.transport.control.keys import JoinKey
from coterie.cluster.transport.fetch.client import FetchClient

def send():
    print(client.request("size", bytes(1 << 20)).result(30).decode())

client = FetchClient(sys.argv[1], JoinKey.parse(sys.argv[2]), "laptop")
atexit.register(send)
send()
"""


@pytest.mark.processes
@pytest.mark.cold
def test_an_exit_handler_can_send_a_large_request():
    with FetchChannel() as channel:
        channel.broker.provide("size", lambda agent, body: b"%d" % len(body))
        command = [sys.executable, "-c", CLIENT, channel.endpoint, channel.keys.join_key.text()]
        assert subprocess.check_output(command).split() == [b"1048576"] * 2
