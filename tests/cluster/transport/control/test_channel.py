"""The control channel delivers all messages in order, between holders of the right keys only."""

from __future__ import annotations

import json
import math
import os
import re
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import Any

import psutil
import pytest
import zmq
import zmq.utils.monitor

import coterie
from coterie.cluster.transport.connection import dialer, handshake, sockets
from coterie.cluster.transport.connection.channels import CONTROL
from coterie.cluster.transport.control import channel
from coterie.cluster.transport.control.admission import Admission
from coterie.cluster.transport.control.channel import (
    ControlClient,
    ControlServer,
    Inbox,
    check_join_key,
)
from coterie.cluster.transport.control.encoding import MAX_FRAME_BYTES, BadMessage, encode
from coterie.cluster.transport.control.group_changes import as_change
from coterie.cluster.transport.control.keys import CoordinatorKeys, JoinKey
from coterie.cluster.transport.control.messages import (
    Goodbye,
    Heartbeat,
    Membership,
    RunFailed,
    SharedValue,
    StateChunk,
    Stop,
    WhoAreYou,
)
from coterie.cluster.transport.data.relay import RelayServer, ServerTransport
from coterie.errors import JobError, JoinError, TrainingError
from coterie.machine.limits.file_limit import TCP_NOTSENT_LOWAT

DEADLINE_S = 20.0  # bounds a test that hangs; none waits for it otherwise
KEYS, OTHER = CoordinatorKeys.make(), CoordinatorKeys.make()
HERE = "127.0.0.1:0"
Listen = Callable[..., ControlServer]
Dial = Callable[..., ControlClient]


@pytest.fixture
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    """Frequent heartbeats, and no lingering."""
    monkeypatch.setattr(channel, "HEARTBEAT_S", 0.01)
    monkeypatch.setattr(sockets, "LINGER_MS", 0)


@pytest.fixture
def wakeup() -> Iterator[socket.socket]:
    ours, theirs = socket.socketpair()
    with ours, theirs:
        yield ours


@pytest.fixture
def listen() -> Iterator[Listen]:
    """Makes servers that are closed at the end."""
    made: list[ControlServer] = []

    def make(address: str = HERE, keys: CoordinatorKeys = KEYS) -> ControlServer:
        made.append(ControlServer(address, keys))
        return made[-1]

    yield make
    for server in made:
        server.close()


@pytest.fixture
def dial() -> Iterator[Dial]:
    """Makes clients that are closed at the end."""
    made: list[ControlClient] = []

    def make(endpoint: str, key: JoinKey = KEYS.join_key, name: str = "ann") -> ControlClient:
        made.append(ControlClient(endpoint, key, name))
        return made[-1]

    yield make
    for client in made:
        client.close()


@pytest.fixture
def server(listen: Listen) -> ControlServer:
    return listen()


Receive = Callable[..., list[tuple[bytes, Any]]]


@pytest.fixture
def receive(wakeup: socket.socket) -> Receive:
    """Returns the next messages that a server receives, heartbeats only if requested."""

    def messages(server: ControlServer, num: int, kind: type = object) -> list[tuple[bytes, Any]]:
        received_messages: list[tuple[bytes, Any]] = []
        while len(received_messages) < num:
            received = server.receive()
            if received is None:
                server.wait(DEADLINE_S, wakeup)
                received = server.receive()
            assert received is not None, f"only {received_messages} within {DEADLINE_S} s"
            is_heartbeat = isinstance(received[1], Heartbeat)
            if isinstance(received[1], kind) and (kind is Heartbeat or not is_heartbeat):
                received_messages.append(received)
        return received_messages

    return messages


def test_a_change_counts_only_after_the_group_that_it_builds_on(server, dial, receive):
    first, second, lost, last = (
        Membership(version=version, members=names, contacts=names[::-1], agreeing=names[:2])
        for version, names in enumerate(map(tuple, ("abcd", "dabe", "dab", "da")), start=1)
    )
    client = dial(server.endpoint)
    ((identity, _),) = receive(server, 1, Heartbeat)
    for message in (first, as_change(second, first), as_change(last, lost), WhoAreYou(), last):
        server.send(identity, message)
    assert [client.inbox.get(DEADLINE_S) for _ in range(4)] == [first, second, WhoAreYou(), last]


def numbered(num: int) -> list[RunFailed]:
    return [RunFailed(reason=str(number)) for number in range(num)]


@contextmanager
def raw(kind: int, **options: Any) -> Iterator[zmq.Socket[bytes]]:
    """A plain ZeroMQ socket."""
    with zmq.Context() as context, context.socket(kind) as end:
        end.linger = 0
        end.rcvtimeo = int(1000 * DEADLINE_S)
        for name, value in options.items():
            setattr(end, name, value)
        yield end


def curve(key: JoinKey) -> dict[str, bytes]:
    return {
        "curve_serverkey": key.server_public,
        "curve_publickey": key.agent_public,
        "curve_secretkey": key.agent_secret,
    }


def free_port() -> str:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        return f"127.0.0.1:{taken.getsockname()[1]}"


# -- messages ---------------------------------------------------------------------------------


def test_messages_travel_in_both_directions(
    server: ControlServer, dial: Dial, receive: Receive
) -> None:
    client = dial(server.endpoint, name="ann:7")
    client.send(RunFailed(reason="é"))
    assert receive(server, 1) == [(b"ann:7", RunFailed(reason="é"))]
    server.send(b"ann:7", Stop(reason="done"))
    assert client.inbox.get(DEADLINE_S) == Stop(reason="done")
    assert client.disconnect_reason == ""


def test_messages_arrive_in_order(server: ControlServer, dial: Dial, receive: Receive) -> None:
    clients = {name: dial(server.endpoint, name=name) for name in ("ann", "bob")}
    for message in numbered(50):
        for client in clients.values():
            client.send(message)
    received = receive(server, 100)
    for name in clients:
        assert [m for identity, m in received if identity == name.encode()] == numbered(50)


def test_each_threads_messages_stay_in_order(
    server: ControlServer, dial: Dial, receive: Receive
) -> None:
    client, num = dial(server.endpoint), 200

    def send(thread: int) -> None:
        for number in range(num):
            client.send(StateChunk(ticket=thread, file="a", index=number, total=num, blob=b"x"))

    threads = [threading.Thread(target=send, args=(thread,)) for thread in range(4)]
    for thread in threads:
        thread.start()
    sent = [message for _, message in receive(server, 4 * num, StateChunk)]
    for ticket in range(4):
        assert [m.index for m in sent if m.ticket == ticket] == list(range(num))
    for thread in threads:
        thread.join()


def test_sending_after_close_does_nothing(server: ControlServer, dial: Dial) -> None:
    client = dial(server.endpoint)
    client.close()
    client.send(Goodbye())


def test_each_agent_receives_only_its_own_messages(
    server: ControlServer, dial: Dial, receive: Receive
) -> None:
    clients = {name: dial(server.endpoint, name=name) for name in ("ann", "bob")}
    for client in clients.values():
        client.send(Goodbye())
    receive(server, 2)
    for name in clients:
        server.send(name.encode(), Stop(reason=name))
    for name, client in clients.items():
        assert client.inbox.get(DEADLINE_S) == Stop(reason=name)
        assert client.inbox.get(0) is None


def test_a_slow_reader_loses_no_message(server: ControlServer, receive: Receive) -> None:
    """More messages than ZeroMQ queues by default."""
    num, blob = 1500, bytes(1 << 14)
    with raw(zmq.DEALER, identity=b"slow", rcvhwm=1, **curve(KEYS.join_key)) as slow:
        slow.connect(f"tcp://{server.endpoint}")
        slow.send_multipart(encode(Goodbye()))
        receive(server, 1)
        for index in range(num):
            chunk = StateChunk(ticket=0, file="f", index=index, total=num, blob=blob)
            server.send(b"slow", chunk)
        last, _ = encode(chunk)
        received = [slow.recv_multipart()[0] for _ in range(num)]
    assert received[-1] == last
    assert len(set(received)) == num


def test_sending_does_not_block_before_the_coordinator_listens(
    listen: Listen, dial: Dial, receive: Receive
) -> None:
    endpoint, num = free_port(), 3000
    client = dial(endpoint)
    sending = threading.Thread(target=lambda: [client.send(m) for m in numbered(num)], daemon=True)
    sending.start()
    sending.join(DEADLINE_S)
    assert not sending.is_alive(), "it waits for the coordinator"
    server = listen(endpoint)
    assert [message for _, message in receive(server, num)] == numbered(num)


def test_an_agent_reconnects_to_a_restarted_coordinator(
    server: ControlServer, listen: Listen, dial: Dial, receive: Receive, quick: None
) -> None:
    client, endpoint = dial(server.endpoint), server.endpoint
    client.send(RunFailed(reason="before"))
    receive(server, 1)
    server.close()
    again = listen(endpoint)
    receive(again, 1, Heartbeat)
    client.send(RunFailed(reason="after"))
    assert receive(again, 1)[0][1] == RunFailed(reason="after")


def test_heartbeats_are_sent_automatically(
    server: ControlServer, dial: Dial, receive: Receive, quick: None
) -> None:
    dial(server.endpoint)
    beats = receive(server, 3, Heartbeat)
    assert [(identity, beat.num_connections) for identity, beat in beats] == [(b"ann", 1)] * 3


def test_closing_a_client_delivers_queued_messages(
    server: ControlServer, dial: Dial, receive: Receive
) -> None:
    client = ControlClient(server.endpoint, KEYS.join_key, "ann")
    blob = bytes(1 << 18)
    chunks = [StateChunk(ticket=0, file="f", index=i, total=20, blob=blob) for i in range(20)]
    for message in (*chunks, Goodbye()):
        client.send(message)
    client.close()
    assert [message for _, message in receive(server, 21)] == [*chunks, Goodbye()]


def test_closing_a_server_delivers_queued_messages(
    server: ControlServer, dial: Dial, receive: Receive
) -> None:
    client = dial(server.endpoint)
    client.send(Goodbye())
    receive(server, 1)
    server.send(b"ann", Stop(reason="that was all"))
    server.close()
    assert client.inbox.get(DEADLINE_S) == Stop(reason="that was all")


def test_messages_to_unknown_agents_are_discarded(
    server: ControlServer, dial: Dial, receive: Receive
) -> None:
    server.send(b"nobody", Stop(reason="x"))
    client = dial(server.endpoint)
    client.send(Goodbye())
    assert receive(server, 1) == [(b"ann", Goodbye())]


def test_a_byte_on_the_wakeup_socket_ends_the_wait(server: ControlServer) -> None:
    ours, ringer = socket.socketpair()
    with ours, ringer:
        ringer.send(b"!")
        server.wait(DEADLINE_S, ours)
    assert server.receive() is None


# -- on arrival -------------------------------------------------------------------------------


def hello(name: str, **fields: object) -> list[bytes]:
    """What an agent of any version may say first."""
    figures = {"pid": 1, "cores": 1.0, "memory_bytes": 1, "device": "cpu", "endpoint": ""}
    text = json.dumps({"kind": "hello", "name": name, **figures, **fields}, separators=(",", ":"))
    return [text.encode()]


@pytest.mark.parametrize(
    ("frames", "reason"),
    [
        (
            hello("ann", version="99.1", colour="blue"),
            "uses Coterie .*, but the agent has 99.1. Install",
        ),
        (hello("hub", version=coterie.__version__), "is reserved"),
        (hello("agent-0", version=coterie.__version__), "already an agent named"),
        (hello("lab/../../box", version=coterie.__version__), "not a valid agent name"),
        (hello("", version=coterie.__version__), "not a valid agent name"),
    ],
)
def test_strangers_of_another_version_or_name_are_refused(
    frames: list[bytes], reason: str, receive: Receive
) -> None:
    admission = Admission(frozenset({KEYS.join_key.agent_public}), own_names=frozenset({"agent-0"}))
    server = ControlServer(HERE, KEYS, admission)
    try:
        with raw(zmq.DEALER, identity=b"new", **curve(KEYS.join_key)) as stranger:
            stranger.connect(f"tcp://{server.endpoint}")
            stranger.send_multipart(frames)
            ((_, refusal),) = receive(server, 1)
            assert isinstance(refusal, BadMessage)
            assert re.search(reason, str(refusal))
            server.refuse(b"new", str(refusal))
            (stop,) = stranger.recv_multipart()
        assert json.loads(stop) == {"kind": "stop", "reason": str(refusal), "at_once": True}
    finally:
        server.close()


def test_a_huge_message_is_not_received(
    server: ControlServer, dial: Dial, receive: Receive
) -> None:
    with raw(zmq.DEALER, identity=b"big", **curve(KEYS.join_key)) as stranger:
        stranger.connect(f"tcp://{server.endpoint}")
        events = stranger.get_monitor_socket(zmq.EVENT_DISCONNECTED)
        events.rcvtimeo = int(1000 * DEADLINE_S)
        stranger.send(bytes(MAX_FRAME_BYTES + (1 << 20)))
        event = zmq.utils.monitor.recv_monitor_message(events)["event"]
        assert event == zmq.EVENT_DISCONNECTED
        stranger.disable_monitor()
    dial(server.endpoint).send(Goodbye())
    assert receive(server, 1) == [(b"ann", Goodbye())]


# -- keys and protocols -----------------------------------------------------------------------


def assert_only_heartbeat(server, identity):
    if received := server.receive():
        assert (received[0], type(received[1])) == (identity, Heartbeat)


def assert_given_up(client: ControlClient, why: str) -> None:
    stop = client.inbox.get(DEADLINE_S)
    assert isinstance(stop, Stop)
    assert stop.at_once, "it aborts whatever the agent waits for"
    assert why in stop.reason
    assert client.disconnect_reason == stop.reason


@pytest.mark.parametrize(
    ("key", "why"),
    [
        (
            JoinKey(KEYS.join_key.server_public, OTHER.join_key.agent_secret),
            "refused this agent's key",
        ),
        (
            JoinKey(OTHER.join_key.server_public, KEYS.join_key.agent_secret),
            "Another run or another program",
        ),
        (OTHER.join_key, "Another run or another program"),
    ],
    ids=["other-agent", "other-coordinator", "other-run"],
)
def test_a_wrong_key_is_refused_with_a_reason(
    server: ControlServer, dial: Dial, receive: Receive, quick: None, key: JoinKey, why: str
) -> None:
    intruder = dial(server.endpoint, key, name="intruder")
    intruder.send(RunFailed(reason="hello"))
    assert_given_up(intruder, why)
    member = dial(server.endpoint)
    member.send(Goodbye())
    assert receive(server, 1) == [(b"ann", Goodbye())]
    assert_only_heartbeat(server, b"ann")


def test_a_refused_client_closes_without_lingering(
    server: ControlServer, quick: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sockets, "LINGER_MS", int(10_000 * DEADLINE_S))
    intruder = ControlClient(server.endpoint, OTHER.join_key, "intruder")
    assert_given_up(intruder, "Another run or another program")
    leaving = threading.Thread(target=intruder.close, daemon=True)
    leaving.start()
    leaving.join(DEADLINE_S)
    assert not leaving.is_alive()


def test_an_expired_guest_key_admits_only_earlier_guests(
    dial: Dial, receive: Receive, quick: None
) -> None:
    guest = JoinKey.for_same_server(KEYS.join_key)
    admission = Admission(frozenset({KEYS.join_key.agent_public}), guest.agent_public)
    server = ControlServer(HERE, KEYS, admission)
    try:
        dial(server.endpoint, guest, name="early").send(RunFailed(reason="in time"))
        assert receive(server, 1) == [(b"early", RunFailed(reason="in time"))]
        admission.guest_until_s = -1.0
        late = dial(server.endpoint, guest, name="late")
        late.send(RunFailed(reason="hello"))
        until_s = time.monotonic() + DEADLINE_S
        while (stop := late.inbox.get(0.01)) is None and time.monotonic() < until_s:
            assert_only_heartbeat(server, b"early")
        assert isinstance(stop, Stop)
        again = [dial(server.endpoint, guest, name="early"), dial(server.endpoint, name="own")]
        for client in again:
            client.send(Goodbye())
        came = set[bytes]()
        while came != {b"early", b"own"} and time.monotonic() < until_s:
            received = server.receive()  # the late guest is refused with each heartbeat
            if received is not None and received[1] == Goodbye():
                came.add(received[0])
        assert came == {b"early", b"own"}
        assert stop.reason.startswith("The temporary key expired")
    finally:
        server.close()


@pytest.mark.parametrize("until_s", [math.inf, -1.0])
def test_checking_a_key_reports_whether_it_is_valid(
    quick: None, wakeup: socket.socket, until_s: float
) -> None:
    guest = JoinKey.for_same_server(KEYS.join_key)
    server = ControlServer(HERE, KEYS, Admission(frozenset(), guest.agent_public, until_s))
    outcome: list[str] = []

    def check() -> None:
        try:
            check_join_key(server.endpoint, guest, "ann", DEADLINE_S)
            outcome.append("")
        except JoinError as error:
            outcome.append(str(error))

    checking = threading.Thread(target=check)
    try:
        checking.start()
        while checking.is_alive():
            server.wait(0.01, wakeup)
            if (received := server.receive()) is not None:
                server.send(received[0], WhoAreYou())
    finally:
        server.close()
    assert ("expired" in outcome[0]) == (until_s < 0)


def test_checking_a_key_fails_without_a_coordinator() -> None:
    with pytest.raises(JoinError, match="Run `coterie doctor 127"):
        check_join_key(free_port(), CoordinatorKeys.make().join_key, "ann", timeout_s=0.01)


def test_a_connected_coordinator_may_answer_late(
    server: ControlServer, dial: Dial, receive: Receive, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It may be busy, while ZeroMQ's own thread keeps the connection."""
    client = dial(server.endpoint)
    ((identity, _),) = receive(server, 1, Heartbeat)
    server.send(identity, WhoAreYou())
    assert client.next_message(DEADLINE_S) == WhoAreYou()  # it knows that it is connected
    get, num_waits = client.inbox.get, 0

    def hurried(timeout_s: float | None = None) -> Any:
        nonlocal num_waits
        num_waits += 1
        if num_waits == 3:
            server.send(identity, Stop(reason="busy until now"))
            return get(DEADLINE_S)
        return get(0.0)

    monkeypatch.setattr(client.inbox, "get", hurried)
    assert client.next_message(timeout_s=0.0) == Stop(reason="busy until now")


def test_a_wrong_key_is_noticed_within_two_seconds() -> None:
    assert handshake.MAX_FAILURES * dialer.RECONNECT_MS < 2000


@pytest.mark.parametrize("kind", [zmq.DEALER, zmq.REQ, zmq.ROUTER])
def test_unencrypted_clients_are_disconnected(
    server: ControlServer, dial: Dial, receive: Receive, kind: int
) -> None:
    with raw(kind) as plain:
        refused = plain.get_monitor_socket(zmq.EVENT_DISCONNECTED | zmq.EVENT_HANDSHAKE_SUCCEEDED)
        plain.connect(f"tcp://{server.endpoint}")
        if kind != zmq.ROUTER:
            plain.send_multipart(encode(Goodbye()))
        assert refused.poll(int(1000 * DEADLINE_S))
        event = zmq.utils.monitor.recv_monitor_message(refused)["event"]
        plain.disable_monitor()
    assert event == zmq.EVENT_DISCONNECTED
    member = dial(server.endpoint)
    member.send(RunFailed(reason="received"))
    assert receive(server, 1) == [(b"ann", RunFailed(reason="received"))]


def test_other_protocols_are_ignored(server: ControlServer, dial: Dial, receive: Receive) -> None:
    host, _, port = server.endpoint.rpartition(":")
    with socket.create_connection((host, int(port)), DEADLINE_S) as intruder:
        intruder.sendall(b"GET / HTTP/1.1\r\nHost: here\r\n\r\n" * 10)
        with suppress(ConnectionResetError):
            while intruder.recv(4096):
                continue
    dial(server.endpoint).send(Goodbye())
    assert receive(server, 1) == [(b"ann", Goodbye())]


def test_invalid_messages_are_reported_and_later_ones_received(
    server: ControlServer, dial: Dial, receive: Receive
) -> None:
    with raw(zmq.DEALER, identity=b"odd", **curve(KEYS.join_key)) as odd:
        odd.connect(f"tcp://{server.endpoint}")
        for frames in (
            [b"nonsense"],
            encode(Stop(reason="only for coordinators")),
            encode(Goodbye()),
        ):
            odd.send_multipart(frames)
        received = receive(server, 3)
    assert [type(message) for _, message in received] == [BadMessage, BadMessage, Goodbye]
    assert {identity for identity, _ in received} == {b"odd"}


def test_an_invalid_message_from_the_coordinator_ends_the_connection(dial: Dial) -> None:
    with raw(zmq.ROUTER, curve_server=True, curve_secretkey=KEYS.server_secret) as odd:
        port = odd.bind_to_random_port("tcp://127.0.0.1")
        client = dial(f"127.0.0.1:{port}")
        identity, *_ = odd.recv_multipart()
        odd.send_multipart([identity, b"nonsense"])
        assert_given_up(client, "A message is invalid")


def test_a_port_that_keeps_refusing_is_given_up(
    dial: Dial, quick: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(channel, "CONTROL", replace(CONTROL, refused_s=0.05))
    endpoint = free_port()
    assert_given_up(
        dial(endpoint, CoordinatorKeys.make().join_key), f"The run at {endpoint} has ended"
    )


def test_heartbeats_of_the_coordinator_stay_out_of_the_inbox(
    server: ControlServer, dial: Dial, receive: Receive
) -> None:
    client = dial(server.endpoint)
    receive(server, 1, Heartbeat)
    for message in (Heartbeat(), Heartbeat(), Stop(reason="done")):
        server.send(b"ann", message)
    assert client.inbox.get(DEADLINE_S) == Stop(reason="done")


# -- addresses --------------------------------------------------------------------------------


def test_port_zero_is_any_free_port(listen: Listen) -> None:
    one, other = listen(HERE), listen(HERE)
    ports = [int(server.endpoint.rpartition(":")[2]) for server in (one, other)]
    assert 0 not in ports
    assert ports[0] != ports[1]


def test_only_the_given_address_is_used(listen: Listen) -> None:
    host, _, port = listen("127.0.0.2:0").endpoint.rpartition(":")
    assert host == "127.0.0.2"
    with socket.socket() as other:
        assert other.connect_ex(("127.0.0.1", int(port))) != 0


@pytest.mark.parametrize("address", ["taken", "203.0.113.1:0"])
def test_an_unavailable_address_is_refused(
    server: ControlServer, listen: Listen, address: str
) -> None:
    address = server.endpoint if address == "taken" else address
    with pytest.raises(JobError, match=rf"Cannot listen on {address}: .+ Choose"):
        listen(address)


def test_a_port_is_free_again_after_closing(server: ControlServer, listen: Listen) -> None:
    endpoint = server.endpoint
    server.close()
    assert listen(endpoint).endpoint == endpoint


def test_the_parameter_server_shares_the_port(server: ControlServer, dial: Dial) -> None:
    relay = RelayServer([KEYS.join_key.agent_public], Inbox())
    server.port_forwarder.forward_to_server("nonsense")
    client = dial(server.endpoint)
    transport = ServerTransport(
        relay.address, KEYS.join_key, "ann", client.inbox, forwarder=server.endpoint
    )
    try:
        transport.send_message("hub", "c", b"waits")
        server.port_forwarder.forward_to_server(relay.address)
        assert relay.receive_message("c", timeout_s=DEADLINE_S) == ("ann", b"waits")
    finally:
        transport.close()
        relay.close()


# -- the inbox --------------------------------------------------------------------------------


def test_an_inbox_keeps_messages_in_order() -> None:
    inbox = Inbox()
    for message in numbered(3):
        inbox.put(message)
    assert [inbox.get(0) for _ in range(4)] == [*numbered(3), None]


def test_a_message_wakes_a_waiting_thread() -> None:
    inbox = Inbox()
    threading.Thread(target=inbox.put, args=(Goodbye(),)).start()
    assert inbox.get(DEADLINE_S) == Goodbye()


@pytest.mark.parametrize(
    ("message", "urgent"),
    [(Stop(reason="x", at_once=True), True), (Stop(reason="x"), False), (Goodbye(), False)],
)
def test_only_messages_with_at_once_are_urgent(message: Any, urgent: bool) -> None:
    inbox = Inbox()
    inbox.put(Goodbye())
    inbox.put(message)
    assert inbox.has_urgent() is urgent
    assert inbox.get(0) == Goodbye(), "checking removes nothing"


def test_a_wait_ends_when_done_or_when_a_message_is_urgent() -> None:
    inbox, done = Inbox(), threading.Event()

    def finish() -> None:
        done.set()
        inbox.notify()

    threading.Thread(target=finish).start()
    assert inbox.wait(done.is_set, DEADLINE_S)
    inbox.put(Stop(reason="x", at_once=True))
    assert not inbox.wait(lambda: False, DEADLINE_S)
    assert inbox.wait(lambda: True, DEADLINE_S), "the condition comes before urgent messages"


def test_a_shared_value_reaches_a_thread_that_waits_for_it(
    server: ControlServer, dial: Dial, receive: Receive
) -> None:
    client, values = dial(server.endpoint), list[str]()
    own = SharedValue(key="1.0", value="1")
    waiting = threading.Thread(target=lambda: values.append(client.share_value(own)))
    waiting.start()
    ((identity, message),) = receive(server, 1)
    assert message == own
    server.send(identity, SharedValue(key="1.0", value="2"))
    waiting.join(5)
    assert values == ["2"]
    assert not client.inbox.has_message()
    server.send(identity, Stop(reason="the run failed", at_once=True))
    with pytest.raises(TrainingError, match="the run failed"):
        client.share_value(SharedValue(key="2.0", value="1"))


def test_a_sender_can_wait_until_its_message_has_left(listen, dial, receive):
    endpoint, message = free_port(), RunFailed(reason="x" * 100)
    sender = threading.Thread(target=dial(endpoint).send_and_wait, args=(message,), daemon=True)
    sender.start()
    sender.join(0.05)
    assert sender.is_alive()  # nobody listens yet
    assert receive(listen(endpoint), 1) == [(b"ann", message)]
    sender.join(DEADLINE_S)
    assert not sender.is_alive()


@pytest.mark.skipif(TCP_NOTSENT_LOWAT is None, reason="the system has no such limit")
def test_the_kernel_queues_little_in_front_of_a_report(server, dial):
    dial(server.endpoint).send_and_wait(RunFailed(reason="x" * 100))
    port = int(server.endpoint.rpartition(":")[2])
    (own,) = (c for c in psutil.Process().net_connections() if c.raddr and c.raddr.port == port)
    with socket.socket(fileno=os.dup(own.fd)) as connection:
        limit_bytes = connection.getsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT)
    assert limit_bytes == CONTROL.max_unsent_bytes
