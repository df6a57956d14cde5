"""The parameter-server transport delivers messages complete and in order, despite failures.

Peers are threads of one process, each with its own transport; sockets and keys are real. Legend: N
values of a vector, M members.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from typing import Any

import pytest
import torch
import zmq
from torch import Tensor

from coterie.cluster.transport.control.channel import ControlClient, ControlServer, Inbox
from coterie.cluster.transport.control.keys import CoordinatorKeys, JoinKey
from coterie.cluster.transport.control.messages import Heartbeat, Membership
from coterie.cluster.transport.data import relay
from coterie.cluster.transport.data.relay import RelayServer, ServerTransport
from coterie.cluster.transport.data.relay_chunks import (
    ACK,
    CHUNK,
    CHUNK_BYTES,
    HEADER,
    HELLO,
    PEER_JOINED,
    MessageChunk,
)
from coterie.cluster.transport.data.relay_window import MAX_WINDOW, WINDOW
from coterie.errors import Aborted, JoinError, TrainingError
from tests.support.process_checks import wait_until
from tests.support.warm_start import OWN_FOLDERS

DEADLINE_S = 30.0  # bounds a test that hangs; none waits for it otherwise
KEYS, OTHER = CoordinatorKeys.make(), CoordinatorKeys.make()
NEWS = Membership(version=9, members=("ann",), at_once=True)
NAMES = ("ann", "bob", "cid", "dan")
DTYPES = [torch.float32, torch.float64, torch.float16, torch.bfloat16, torch.int64, torch.uint8]


class Network:
    """A server and its peers."""

    def __init__(self, stack: contextlib.ExitStack) -> None:
        self._stack = stack
        self.rejections: list[tuple[str, str]] = []
        self.server = RelayServer(
            [KEYS.join_key.agent_public],
            Inbox(),
            lambda *rejection: self.rejections.append(rejection),
        )
        stack.callback(self.server.close)

    def peer(self, name: str, key: JoinKey = KEYS.join_key, address: str = "") -> ServerTransport:
        made = ServerTransport(address or self.server.address, key, name, Inbox())
        self._stack.callback(made.close)
        return made

    def peers(self, num: int) -> list[ServerTransport]:
        return [self.peer(name) for name in NAMES[:num]]

    def each(self, peers: list[ServerTransport], act: Callable[..., Any]) -> list[Any]:
        """Calls a function with each peer and its rank, all at once; returns the results."""
        with ThreadPoolExecutor(len(peers)) as pool:
            begun = [pool.submit(act, peer, rank) for rank, peer in enumerate(peers)]
            return [future.result(DEADLINE_S) for future in begun]

    def form(self, peers: list[ServerTransport], number: int = 1) -> None:
        names = tuple(peer.me for peer in peers)
        self.each(peers, lambda peer, _: peer.form(number, names, DEADLINE_S))

    def plain_socket(self, name: bytes = b"odd") -> zmq.Socket[bytes]:
        """A plain ZeroMQ socket with the right key."""
        end = self._stack.enter_context(zmq.Context()).socket(zmq.DEALER)
        self._stack.callback(end.close)
        endpoint, server_public = relay.split_address(self.server.address)
        end.linger, end.rcvtimeo = 0, int(1000 * DEADLINE_S)
        end.identity, end.curve_serverkey = name, server_public
        end.curve_publickey, end.curve_secretkey = (
            KEYS.join_key.agent_public,
            KEYS.join_key.agent_secret,
        )
        end.connect(f"tcp://{endpoint}")
        return end


@pytest.fixture
def network() -> Iterator[Network]:
    with contextlib.ExitStack() as stack:
        yield Network(stack)


def rows_of(num: int, dtype: torch.dtype, length: int = 5) -> list[Tensor]:
    rng = torch.Generator().manual_seed(0)
    return [(torch.rand(length, generator=rng) * 100).to(dtype) for _ in range(num)]


# -- messages -----------------------------------------------------------------------------------


@pytest.mark.parametrize("size", [0, 1, CHUNK_BYTES, CHUNK_BYTES + 1, 20 * CHUNK_BYTES])
def test_messages_arrive_complete_between_all_peers(network: Network, size: int) -> None:
    ann, bob = network.peers(2)
    data = os.urandom(size)
    ends = {"hub": network.server, "ann": ann, "bob": bob}
    for to in ends:
        for origin, end in ends.items():
            end.send_message(to, origin, data)
    for end in ends.values():
        for origin in ends:
            assert end.receive_message(origin) == (origin, data)


def test_the_sender_may_change_its_buffer_at_once(network: Network) -> None:
    (ann,) = network.peers(1)
    data = bytearray(b"before")
    ann.send_message("hub", "c", memoryview(data))
    data[:] = b"after!"
    assert network.server.receive_message("c") == ("ann", b"before")


def test_order_is_kept_per_channel_and_pair(network: Network) -> None:
    ann, bob = network.peers(2)
    sizes = [3 * CHUNK_BYTES, 1, 2 * CHUNK_BYTES, 0, 5]
    sent = [bytes([number]) * size for number, size in enumerate(sizes)] * 4
    for data in sent:
        ann.send_message("bob", "c", data)
        network.server.send_message("bob", "c", data)
    assert [bob.receive_message("c", "ann")[1] for _ in sent] == sent
    assert [bob.receive_message("c", "hub")[1] for _ in sent] == sent


def test_messages_from_any_peer_come_in_order_of_arrival(network: Network) -> None:
    ann, bob = network.peers(2)
    for origin in (bob, ann, bob):
        origin.send_message("hub", "c", origin.me.encode())
        origin.send_message("hub", "done", b"")
        network.server.receive_message("done", origin.me)
    assert [network.server.receive_message("c")[0] for _ in range(3)] == ["bob", "ann", "bob"]


def test_a_small_message_overtakes_a_large_one(network: Network) -> None:
    ann, bob = network.peers(2)
    ann.send_message("bob", "large", bytes(30 << 20))
    ann.send_message("bob", "small", b"!")
    assert bob.receive_message("small") == ("ann", b"!")
    assert not bob.has_message("large")
    assert len(bob.receive_message("large")[1]) == 30 << 20


def test_a_peer_that_never_answers_does_not_delay_others(network: Network) -> None:
    """At most a window of chunks is on the way to it."""
    ann, bob = network.peers(2)
    mute = network.plain_socket(b"mute")
    mute.send_multipart(MessageChunk(HELLO, "mute").frames())
    mute.recv_multipart()
    # Ann would resend her window if she learned of the new peer only after she has begun.
    network.server.send_message("ann", "c", b"")
    ann.receive_message("c")
    ann.send_message("mute", "large", bytes(40 * CHUNK_BYTES))
    ann.send_message("bob", "large", bytes(40 * CHUNK_BYTES))
    assert len(bob.receive_message("large")[1]) == 40 * CHUNK_BYTES
    queue = network.server._peers["mute"]
    assert len(queue.in_flight) + queue.chunks.count("ann") <= WINDOW


def test_messages_wait_for_a_peer_that_connects_later(network: Network) -> None:
    (ann,) = network.peers(1)
    ann.send_message("bob", "c", bytes(20 * CHUNK_BYTES))
    ann.send_message("hub", "c", b"")
    network.server.receive_message("c")
    sent = [bytes([number]) for number in range(3 * WINDOW)]
    for data in sent:
        ann.send_message("bob", "c", data)
    bob = network.peer("bob")
    assert bob.receive_message("c") == ("ann", bytes(20 * CHUNK_BYTES))
    assert [bob.receive_message("c")[1] for _ in sent] == sent


def test_discarded_messages_never_arrive(network: Network) -> None:
    ann, bob = network.peers(2)
    for channel in ("old/1", "new/1"):
        network.server.send_message("bob", channel, b"x")
    bob.receive_message("new/1")
    ann.send_message("ann", "old/1", b"x")
    ann.send_message("cid", "old/1", bytes(20 * CHUNK_BYTES))
    for end in (ann, bob):
        end.discard("old")
    assert not ann.has_message("old/1")
    assert not bob.has_message("old/1")
    ann.send_message("cid", "new/1", b"y")
    cid = network.peer("cid")
    assert cid.receive_message("new/1") == ("ann", b"y")
    assert not cid.has_message("old/1")


def test_bytes_are_counted_with_their_headers(network: Network) -> None:
    ann, bob = network.peers(2)
    network.form([ann, bob])
    ann.send_message("bob", "round", b"")
    bob.receive_message("round")
    bob.send_message("ann", "round", b"")  # now ann has sent all acknowledgements
    ann.receive_message("round")
    before = ann.sent_bytes
    ann.send_message("bob", "c", bytes(2 * CHUNK_BYTES + 7))
    bob.receive_message("c")
    head = HEADER.size + len("bob") + len("c")
    late_ack = len(MessageChunk(ACK, "bob").frames()[0])
    expected = before + 2 * CHUNK_BYTES + 7 + 3 * head
    wait_until(lambda: ann.sent_bytes >= expected)  # A chunk may arrive before it is counted.
    assert ann.sent_bytes - expected in (0, late_ack)
    assert bob.received_bytes > 2 * CHUNK_BYTES + 7


# -- aborting -----------------------------------------------------------------------------------


def test_an_urgent_message_aborts_the_wait(network: Network) -> None:
    (ann,) = network.peers(1)
    with ThreadPoolExecutor(1) as pool:
        begun = pool.submit(ann.receive_message, "c", "", DEADLINE_S)
        ann._inbox.put(NEWS)
        with pytest.raises(Aborted, match="the membership has changed"):
            begun.result(DEADLINE_S)


def test_silence_aborts_a_collective_operation(network: Network) -> None:
    ann, bob = network.peers(2)
    with pytest.raises(Aborted, match="no message from bob on c"):
        ann.receive_message("c", "bob", timeout_s=0.01)
    with pytest.raises(Aborted, match="no message from bob"):
        ann.form(1, ("ann", "bob"), timeout_s=0.01)
    with pytest.raises(Aborted, match="there is no group"):
        ann.all_reduce(torch.ones(1))
    bob.send_message("ann", "c", b"late")
    assert ann.receive_message("c", "bob") == ("bob", b"late")


def test_an_unreachable_server_aborts_the_wait(
    network: Network, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(relay, "SERVER_TIMEOUT_S", 0.0)
    nobody = f"127.0.0.1:1#{network.server.address[-40:]}"
    with pytest.raises(Aborted, match="has not responded"):
        network.peer("ann", address=nobody).receive_message("c", timeout_s=DEADLINE_S)


@pytest.mark.parametrize("whose", ["agent", "server"])
def test_a_wrong_key_is_refused_with_a_reason(network: Network, whose: str) -> None:
    address = network.server.address
    if whose == "agent":
        intruder = network.peer("odd", OTHER.join_key)
    else:
        intruder = network.peer(
            "odd", address=address[:-40] + OTHER.join_key.server_public.decode()
        )
    intruder.send_message("hub", "c", b"hello")
    with pytest.raises(Aborted, match=r"refused this agent's key|another server"):
        intruder.receive_message("c", timeout_s=DEADLINE_S)
    (ann,) = network.peers(1)
    ann.send_message("hub", "c", b"me")
    assert network.server.receive_message("c") == ("ann", b"me")


@pytest.mark.parametrize("address", ["", "host:1", "host:1#short", "#" + "0" * 40, "é#" + "é" * 40])
def test_invalid_addresses_are_refused(address: str) -> None:
    with pytest.raises(JoinError, match="host:port#key"):
        ServerTransport(address, KEYS.join_key, "ann", Inbox())


# -- broken connections ---------------------------------------------------------------------------


def proxy(to: str) -> tuple[str, Callable[[], None], Callable[[], None]]:
    """A TCP proxy: its address, a function that cuts its connections, and one that closes it."""
    import socket

    host, _, port = to.rpartition(":")
    listener = socket.create_server(("127.0.0.1", 0))
    ends: list[socket.socket] = []

    def pump(source: socket.socket, sink: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 16):
                sink.sendall(data)
        with contextlib.suppress(OSError):
            sink.shutdown(socket.SHUT_RDWR)

    def serve() -> None:
        with contextlib.suppress(OSError):
            while True:
                here, _ = listener.accept()
                there = socket.create_connection((host, int(port)))
                ends.extend((here, there))
                for pair in ((here, there), (there, here)):
                    threading.Thread(target=pump, args=pair, daemon=True).start()

    def cut() -> None:
        while ends:
            with contextlib.suppress(OSError):
                ends.pop().shutdown(socket.SHUT_RDWR)

    def close() -> None:
        with contextlib.suppress(OSError):
            listener.shutdown(socket.SHUT_RDWR)
        listener.close()
        cut()

    threading.Thread(target=serve, daemon=True).start()
    return f"127.0.0.1:{listener.getsockname()[1]}", cut, close


@pytest.mark.slow
@pytest.mark.parametrize("broken", ["sender", "receiver"])
def test_a_short_disconnection_loses_nothing(network: Network, broken: str) -> None:
    address, key = network.server.address[:-41], network.server.address[-41:]
    through, cut, close = proxy(address)
    try:
        ann = network.peer("ann", address=through + key if broken == "sender" else "")
        bob = network.peer("bob", address=through + key if broken == "receiver" else "")
        sent = [os.urandom(size) for size in (100, 40 * CHUNK_BYTES, 3, 90 * CHUNK_BYTES)]
        for number, data in enumerate(sent):
            ann.send_message("bob", "c", data)
            ann.send_message("bob", f"c{number}", data)
        for number, data in enumerate(sent):
            assert bob.receive_message("c") == ("ann", data)
            cut()
            assert bob.receive_message(f"c{number}") == ("ann", data)
        assert not bob.has_message("c")
        assert network.rejections == []
    finally:
        close()


def test_a_new_process_can_take_over_a_name(network: Network) -> None:
    """An incomplete message of the old process is not mixed with those of the new one."""
    bob = network.peer("bob")
    bob.send_message("hub", "here", b"")
    network.server.receive_message("here")
    old = network.plain_socket(b"cid")
    old.send_multipart(MessageChunk(HELLO, "cid", message_id=1 << 32).frames())
    half = MessageChunk(CHUNK, "bob", "c", (1 << 32) + 1, 0, 2 * CHUNK_BYTES, 0, b"o" * CHUNK_BYTES)
    old.send_multipart(half.frames())
    while ACK not in [frame[2] for frame in old.recv_multipart()[:1]]:
        continue
    old.close()
    cid = network.peer("cid")
    cid.send_message("bob", "c", b"new")
    assert bob.receive_message("c", "cid") == ("cid", b"new")
    assert bob._incoming._partial == {}
    bob.send_message("cid", "c", b"welcome")
    assert cid.receive_message("c") == ("bob", b"welcome")


# -- bad frames -----------------------------------------------------------------------------------

GOOD = MessageChunk(CHUNK, "hub", "c", 1, 0, 5, 0, b"hello")
BAD = {
    "nothing": [b""],
    "one frame": GOOD.frames()[:1],
    "three frames": [*GOOD.frames(), b""],
    "noise": [b"\xff" * 40, b"x"],
    "a short header": [GOOD.frames()[0][:10], b"hello"],
    "a longer name than announced": [GOOD.frames()[0] + b"x", b"hello"],
    "a short payload": GOOD._replace(payload=b"hell").frames(),
    "a long payload": GOOD._replace(payload=b"hello!").frames(),
    "a chunk beyond the end": GOOD._replace(chunk_number=1).frames(),
    "a too large message": GOOD._replace(total_bytes=1 << 60).frames(),
    "no peer": GOOD._replace(peer="").frames(),
    "an unknown kind": GOOD._replace(kind=99).frames(),
    "a frame of the server": MessageChunk(PEER_JOINED, "ann").frames(),
    "a name that is not UTF-8": [GOOD.frames()[0][:-4] + b"\xff\xff\xffc", b"hello"],
}


def test_invalid_frames_are_reported_and_later_ones_received(network: Network) -> None:
    odd = network.plain_socket()
    odd.send_multipart(GOOD.frames())  # before its greeting
    odd.send_multipart(MessageChunk(HELLO, "odd").frames())
    for frames in BAD.values():
        odd.send_multipart(frames)
    odd.send_multipart(GOOD.frames())
    assert network.server.receive_message("c") == ("odd", b"hello")
    assert [origin for origin, _ in network.rejections] == ["odd"] * (1 + len(BAD))
    assert "before its HELLO" in network.rejections[0][1]
    assert not network.server.has_message("c")


def test_the_number_of_reported_rejections_is_limited(
    network: Network, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(relay, "MAX_REPORTED_REJECTIONS", 2)
    odd = network.plain_socket()
    odd.send_multipart(MessageChunk(HELLO, "odd").frames())
    for frames in (*BAD.values(), GOOD.frames()):
        odd.send_multipart(frames)
    assert network.server.receive_message("c") == ("odd", b"hello")
    assert len(network.rejections) == 2


def test_no_peer_can_use_the_servers_name(network: Network) -> None:
    false = network.plain_socket(b"hub")
    false.send_multipart(MessageChunk(HELLO, "hub").frames())
    (ann,) = network.peers(1)
    ann.send_message("hub", "c", b"x")
    assert network.server.receive_message("c") == ("ann", b"x")
    while not network.rejections:
        time.sleep(0.001)
    assert "only the server may send" in network.rejections[0][1]


def test_a_peer_that_ignores_the_window_is_limited(network: Network) -> None:
    mute, greedy = network.plain_socket(b"mute"), network.plain_socket(b"greedy")
    mute.send_multipart(MessageChunk(HELLO, "mute").frames())
    mute.recv_multipart()
    greedy.send_multipart(MessageChunk(HELLO, "greedy").frames())
    for number in range(5 * MAX_WINDOW):
        greedy.send_multipart(MessageChunk(CHUNK, "mute", "c", number, 0, 1, 0, b"x").frames())
    greedy.send_multipart(GOOD.frames())
    network.server.receive_message("c")
    assert network.server._peers["mute"].chunks.count("greedy") <= 2 * MAX_WINDOW
    assert "unacknowledged" in network.rejections[0][1]


# -- collectives ----------------------------------------------------------------------------------


@pytest.mark.parametrize("dtype", DTYPES, ids=str)
@pytest.mark.parametrize("num", [1, 2, 3, 4])
def test_collective_operations_equal_torch(network: Network, num: int, dtype: torch.dtype) -> None:
    peers, rows = network.peers(num), rows_of(num, dtype)
    network.form(peers)
    total_N = rows[0].clone()
    for row_N in rows[1:]:
        total_N += row_N

    def synchronise(peer: ServerTransport, rank: int) -> None:
        assert torch.equal(peer.all_reduce(rows[rank]), total_N)
        gathered = peer.all_gather(rows[rank])
        assert torch.equal(torch.stack(gathered), torch.stack(rows))
        assert gathered[0].dtype == dtype
        parts = [rows[rank][: 1 + j] + j for j in range(num)]
        for row_N, part_N in zip(rows, peer.all_to_all(parts), strict=True):
            assert torch.equal(part_N, row_N[: 1 + rank] + rank)
        to, origin = NAMES[(rank + 1) % num], NAMES[(rank - 1) % num]
        assert torch.equal(peer.send_receive(to, origin, rows[rank]), rows[rank - 1])

    network.each(peers, synchronise)


def test_empty_and_strided_vectors_are_supported(network: Network) -> None:
    peers = network.peers(2)
    network.form(peers)

    def synchronise(peer: ServerTransport, rank: int) -> None:
        assert peer.all_reduce(torch.ones(0)).shape == (0,)
        assert torch.equal(peer.all_reduce(torch.arange(6.0)[::2]), torch.tensor([0.0, 4.0, 8.0]))
        assert torch.equal(
            peer.all_reduce(torch.ones(2, requires_grad=True)), torch.full((2,), 2.0)
        )

    network.each(peers, synchronise)


def test_bytes_keep_the_order_of_their_topic_also_after_a_time_out(network: Network) -> None:
    ann, bob = peers = network.peers(2)
    network.form(peers)
    assert bob.receive_from(ann.me, 0, timeout_s=0.0) is None
    for topic, data in ((1, b"other"), (0, b"first"), (0, b"second")):
        ann.send_to_others(topic, data)
    network.each(peers, lambda peer, rank: peer.all_reduce(torch.ones(1)))
    found = [bob.receive_from(ann.me, topic) for topic in (0, 0, 1)]
    assert found == [b"first", b"second", b"other"]


def test_arguments_are_not_changed(network: Network) -> None:
    peers = network.peers(2)
    network.form(peers)
    rows = rows_of(2, torch.float32)
    kept = [row_N.clone() for row_N in rows]
    network.each(peers, lambda peer, rank: peer.all_reduce(rows[rank]))
    assert torch.equal(torch.stack(rows), torch.stack(kept))


def test_some_members_can_synchronise_in_the_groups_order(network: Network) -> None:
    peers, rows = network.peers(3), rows_of(3, torch.float32)
    network.form(peers)
    among = ("cid", "ann")

    def synchronise(peer: ServerTransport, rank: int) -> None:
        if peer.me in among:
            assert torch.equal(
                torch.stack(peer.all_gather(rows[rank], among)), torch.stack(rows[::2])
            )
        assert torch.equal(torch.stack(peer.all_gather(rows[rank])), torch.stack(rows))

    network.each(peers, synchronise)


def test_a_member_may_run_ahead(network: Network) -> None:
    ann, bob = network.peers(2)
    network.form([ann, bob])
    for value in range(5):
        ann.send("bob", torch.tensor([value]))
    into_N = torch.zeros(1, dtype=torch.int64)
    received = [bob.receive("ann", into_N).item() for _ in range(5)]
    assert received == [0, 1, 2, 3, 4]
    assert into_N.item() == 4


def test_a_vector_of_another_length_is_refused(network: Network) -> None:
    ann, bob = network.peers(2)
    network.form([ann, bob])
    ann.send("bob", torch.ones(3))
    with pytest.raises(TrainingError, match="ann sent 12 bytes instead of 8"):
        bob.receive("ann", torch.ones(2))


def test_messages_of_an_older_group_are_discarded(network: Network) -> None:
    ann, bob = network.peers(2)
    network.form([ann, bob], 3)
    ann.send("bob", torch.ones(1))
    ann.send_message("bob", "group-30/9", b"of a later group")
    bob.receive_message("group-30/9")
    ann.send_message("bob", "group-30/9", b"of a later group")
    network.form([ann, bob], 4)
    for channel in ("group-3/2", "group-30/10"):
        ann.send_message("bob", channel, b"")
    bob.receive_message("group-30/10")
    assert bob.has_message("group-30/9")
    assert not bob.has_message("group-3/1")
    assert not bob.has_message("group-3/2")


def test_groups_with_different_members_are_aborted(network: Network) -> None:
    ann, bob = network.peers(2)
    bob.send_message("ann", "group-1/0", b"ann\nbob\ncid")
    with pytest.raises(Aborted, match="bob has other agents"):
        ann.form(1, ("ann", "bob"))
    network.form([ann, bob], 2)


# -- a slow link ----------------------------------------------------------------------------------

MESSAGE_BYTES = 5_000_000
SERVER_IP, AGENT_IP = "10.213.77.1", "10.213.77.2"


def run(*words: str) -> None:
    subprocess.run(words, check=True, capture_output=True, timeout=DEADLINE_S)


@contextlib.contextmanager
def slow_link(rate: str) -> Iterator[tuple[str, str]]:
    """Two network namespaces with one link of a rate each way between them."""
    spaces = (f"cth{os.getpid()}", f"cta{os.getpid()}")
    try:
        for space in spaces:
            run("ip", "netns", "add", space)
        server, agent = spaces
        veth = ("ip", "link", "add", "name", "eth0", "netns", server, "type", "veth")
        run(*veth, "peer", "name", "eth0", "netns", agent)
        for space, ip in ((server, SERVER_IP), (agent, AGENT_IP)):
            run("ip", "-n", space, "addr", "add", f"{ip}/24", "dev", "eth0")
            for device in ("lo", "eth0"):
                run("ip", "-n", space, "link", "set", device, "up")
            bucket = ("tbf", "rate", rate, "burst", "64kb", "latency", "50ms")
            run("tc", "-n", space, "qdisc", "add", "dev", "eth0", "root", *bucket)
        yield server, agent
    finally:
        for space in spaces:
            subprocess.run(["ip", "netns", "del", space], check=False, capture_output=True)


@contextlib.contextmanager
def inside(space: str, *words: str) -> Iterator[subprocess.Popen[str]]:
    """Run this file in a network namespace."""
    process = subprocess.Popen(
        ["ip", "netns", "exec", space, sys.executable, __file__, *words],
        env={**os.environ, "PYTHONPATH": os.pathsep.join(OWN_FOLDERS)},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    try:
        yield process
    finally:
        process.kill()
        process.communicate()


@pytest.mark.processes
@pytest.mark.slow
def test_heartbeats_pass_large_messages() -> None:
    if os.geteuid() or not (shutil.which("ip") and shutil.which("tc")):
        pytest.skip("needs root, ip and tc to make a slow link")
    with slow_link("10mbit") as (host, agent_host), inside(host, "server") as server:
        assert server.stdout is not None
        text = server.stdout.readline().strip()
        with inside(agent_host, "agent", text):
            found = json.loads(server.stdout.readline())
    assert found["seconds"] > 2 * 0.9 * MESSAGE_BYTES * 8 / 10e6 * 0.8, "the link was not slow"
    assert found["num_beats"] > 5
    assert found["silence_s"] < 2.0


def run_server() -> None:
    """Return a large message, and print the longest pause between heartbeats meanwhile."""
    import socket

    keys = CoordinatorKeys.make()
    server = ControlServer(f"{SERVER_IP}:0", keys)
    relay_server = RelayServer([keys.join_key.agent_public], Inbox())
    server.port_forwarder.forward_to_server(relay_server.address)
    print(json.dumps([server.endpoint, relay_server.address, keys.join_key.text()]), flush=True)
    wakeup, waker = socket.socketpair()
    done = threading.Event()

    def carry() -> None:
        _, data = relay_server.receive_message("large")
        relay_server.send_message("ann", "large", data)
        relay_server.receive_message("thanks")
        done.set()
        waker.send(b"!")

    threading.Thread(target=carry, daemon=True).start()
    while server.receive() is None:
        server.wait(DEADLINE_S, wakeup)
    beats = [time.monotonic()]
    while not done.is_set():
        server.wait(DEADLINE_S, wakeup)
        while (received := server.receive()) is not None:
            if isinstance(received[1], Heartbeat):
                beats.append(time.monotonic())
    gaps = [after - before for before, after in pairwise(beats)]
    print(
        json.dumps(
            {
                "num_beats": len(gaps),
                "silence_s": max(gaps),
                "seconds": time.monotonic() - beats[0],
            }
        ),
        flush=True,
    )


def run_agent(text: str) -> None:
    endpoint, address, key = json.loads(text)
    join = JoinKey.parse(key)
    client = ControlClient(endpoint, join, "ann")
    transport = ServerTransport(address, join, "ann", client.inbox, forwarder=endpoint)
    transport.send_message("hub", "large", os.urandom(MESSAGE_BYTES))
    transport.receive_message("large")
    transport.send_message("hub", "thanks", b"")
    sys.stdin.read()


if __name__ == "__main__":
    run_server() if sys.argv[1] == "server" else run_agent(sys.argv[2])
