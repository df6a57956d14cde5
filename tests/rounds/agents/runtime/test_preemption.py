from __future__ import annotations

import signal
import subprocess
import sys
import threading
from types import SimpleNamespace
from typing import Any

import pytest

from coterie.cluster.transport.control.messages import LeaveRequest
from coterie.rounds.agents.runtime import preemption

AGENT = """
import multiprocessing, os, signal, threading, time, types
from coterie.rounds.agents.runtime.preemption import leave_on_sigterm

def echo(pipe):
    while True:
        pipe.send(pipe.recv())

client = types.SimpleNamespace(dismissed=threading.Event(), is_connected=True)
asked = threading.Event()
client.send = lambda message: asked.set()
leave_on_sigterm(client)
ours, theirs = multiprocessing.Pipe()
child = multiprocessing.get_context("fork").Process(target=echo, args=(theirs,))
child.start()
theirs.close()
ours.send("started")
ours.recv()

if not (scheduler := os.fork()):
    for pid in (child.pid, os.getppid(), os.getppid()):
        os.kill(pid, signal.SIGTERM)
    os._exit(0)
os.waitpid(scheduler, 0)
asked.wait()
ours.send("the child works on")
print(ours.recv(), flush=True)
while child.is_alive():  # A signal merges with the scheduler's one if that is still pending.
    child.terminate()
    child.join(0.1)
print("and ends with", child.exitcode, flush=True)
client.dismissed.set()
time.sleep(600)
"""


@pytest.mark.skipif(not hasattr(signal, "sigtimedwait"), reason="needs sigtimedwait")
def test_an_agent_and_its_children_work_until_it_is_dismissed() -> None:
    done = subprocess.run([sys.executable, "-c", AGENT], capture_output=True, text=True)
    assert (done.stdout, done.returncode) == ("the child works on\nand ends with 0\n", 143)


def test_the_request_is_repeated_until_the_coordinator_is_gone(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(preemption, "REPEAT_S", 0.0)
    sent: list[object] = []

    def send(message: object) -> None:
        sent.append(message)
        client.is_connected = len(sent) < 2

    client: Any = SimpleNamespace(
        dismissed=threading.Event(), is_connected=True, last_received_s=float("-inf"), send=send
    )
    preemption.wait_for_dismissal(client)
    assert sent == [LeaveRequest(), LeaveRequest()]
