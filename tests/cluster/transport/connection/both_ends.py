"""A run or an agent that uses every channel. The agent prints a line for each response."""

import asyncio
import ctypes
import json
import signal
import socket
import sys
import threading
import time
from contextlib import suppress

from coterie.cluster.transport.connection.channels import CALLS, RELAY
from coterie.cluster.transport.control.admission import Admission
from coterie.cluster.transport.control.channel import (
    ControlClient,
    ControlServer,
    Inbox,
    check_join_key,
    make_identity,
)
from coterie.cluster.transport.control.keys import CoordinatorKeys, JoinKey
from coterie.cluster.transport.control.messages import Stop, WhoAreYou
from coterie.cluster.transport.data.calls import CallAnswerer, CallLost, CallServer
from coterie.cluster.transport.data.relay import RelayServer, ServerTransport
from coterie.cluster.transport.fetch.broker import FetchBroker
from coterie.cluster.transport.fetch.client import FetchClient
from coterie.errors import Aborted, JoinError

CHANNELS = ("control", "fetch", "relay", "calls")
PAUSE_S, BUSY_S = 0.2, 14


def say(text):
    sys.stdout.write(f"{text}\n")


def forever(step):
    def repeat():
        while True:
            step()

    threading.Thread(target=repeat, daemon=True).start()


async def run(listen):
    keys, names, (wakeup, _) = CoordinatorKeys.make(), set(), socket.socketpair()
    admission = Admission(frozenset({keys.join_key.agent_public}))
    control = ControlServer(listen, keys, admission)
    FetchBroker(control.port_forwarder, keys, admission).provide("echo", lambda name, body: body)
    relay = RelayServer([keys.join_key.agent_public], Inbox())
    calls = CallServer(admission, lambda name, _: names.add(name), lambda n: say(f"lost {n}"))
    control.port_forwarder.forward(RELAY, relay.address)
    control.port_forwarder.forward(CALLS, calls.forwarded_address)

    def respond():
        control.wait(1.0, wakeup)
        while received := control.receive():
            control.send(received[0], WhoAreYou())

    forever(respond)
    forever(lambda: relay.send_message(relay.receive_message("ping")[0], "pong", b""))
    say("offer " + json.dumps([keys.join_key.text(), relay.address, calls.address]))
    while True:
        for name in list(names):
            with suppress(CallLost):
                await calls.call(name, [b""])
        await asyncio.sleep(PAUSE_S)


async def agent(endpoint, text, relay_address, calls_address):
    key = JoinKey.parse(text)
    name = check_join_key(endpoint, key, "pi", 5.0, may_rename=True)
    say(f"named {name}")
    control = ControlClient(endpoint, key, make_identity(name))
    fetch = FetchClient(endpoint, key, name)
    relay = ServerTransport(relay_address, key, name, Inbox(), endpoint)

    def use_control():
        message = control.inbox.get()
        say(message.reason if isinstance(message, Stop) else f"control {control.num_connections}")

    def use_fetch():
        with suppress(Exception):
            say(fetch.request("echo", b"fetch").result().decode())
        time.sleep(PAUSE_S)

    def use_relay():
        relay.send_message("hub", "ping", b"")
        with suppress(Aborted):
            relay.receive_message("pong")
            say("relay")
        time.sleep(PAUSE_S)

    async def answer(frames):
        say("calls")
        return [b""]

    for step in (use_control, use_fetch, use_relay):
        forever(step)
    await CallAnswerer(calls_address, key, name, forwarder=endpoint).run(answer)


def hold_the_interpreter_lock(number, frame):
    ctypes.PyDLL(None).sleep(BUSY_S)
    say("idle")


if __name__ == "__main__":
    signal.signal(signal.SIGUSR1, hold_the_interpreter_lock)
    try:
        asyncio.run({"run": run, "agent": agent}[sys.argv[1]](*sys.argv[2:]))
    except JoinError as error:
        sys.exit(str(error))
