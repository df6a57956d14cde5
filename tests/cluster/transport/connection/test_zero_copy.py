"""Threads that send their first large messages at once are all told that those have left."""

from __future__ import annotations

import subprocess
import sys

import pytest

SEND_FROM_TWO_THREADS = """
import os, threading, time, zmq
from zmq.utils.garbage import gc

from coterie.cluster.transport.control.channel import ControlClient, ControlServer
from coterie.cluster.transport.control.keys import CoordinatorKeys
from coterie.cluster.transport.control.messages import StateChunk


class SlowContext(zmq.Context):
    def socket(self, kind):
        kinds.append(kind)
        time.sleep(0.1)  # On Windows, a new socket takes long enough for a switch of threads.
        return super().socket(kind)


def send():
    barrier.wait()
    client.send_and_wait(StateChunk(ticket=1, file="a", index=0, total=1, blob=bytes(1000)))


kinds = []
gc.context = SlowContext()
keys = CoordinatorKeys.make()
server = ControlServer("127.0.0.1:0", keys)
client = ControlClient(server.endpoint, keys.join_key, "a")
barrier = threading.Barrier(2)
threads = [threading.Thread(target=send, daemon=True) for _ in range(2)]
for thread in threads:
    thread.start()
for thread in threads:
    thread.join(20)
print(kinds.count(zmq.PUSH), sum(thread.is_alive() for thread in threads), flush=True)
os._exit(0)
"""


@pytest.mark.processes
def test_two_threads_can_send_the_first_tracked_messages_of_a_process():
    done = subprocess.run([sys.executable, "-c", SEND_FROM_TWO_THREADS], capture_output=True)
    assert (done.returncode, done.stderr) == (0, b"")
    num_reporting_sockets, num_hanging = map(int, done.stdout.split())
    assert (num_reporting_sockets, num_hanging) == (1, 0)
