from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

import pytest
import torch

from coterie.cluster.transport.control.messages import SERVER, Hello, Stop, WhoAreYou
from coterie.errors import JoinError, KnowledgeUpdateError
from coterie.knowledge.knowledge_update import Evidence, KnowledgeUpdate
from coterie.rounds.agents.runtime.effects import ReceiveAny, SendBytes, SendMessage
from coterie.separate.agents.update_store import (
    ANSWER_CHANNEL,
    PUBLISH,
    CentralUpdateStore,
    RemoteUpdateStore,
    TopicUpdateStore,
    UpdateRouting,
    serve_update_store,
    topic_of,
)


class Clock:
    def __init__(self) -> None:
        self.now_s = 0.0

    def __call__(self) -> float:
        return self.now_s


@dataclass
class Connection:
    """Messages between an agent and a central store; `deliver` delivers them."""

    store: CentralUpdateStore
    own_name: str
    lost_reason: str = ""
    sent: deque[bytes] = field(default_factory=deque)
    received: deque[bytes] = field(default_factory=deque)

    def send_message(self, to: str, channel: str, data: bytes) -> None:
        assert to == SERVER
        self.sent.append(data)

    def receive_message(self, channel: str) -> tuple[str, bytes]:
        return SERVER, self.received.popleft()

    def has_message(self, channel: str) -> bool:
        return channel == ANSWER_CHANNEL and bool(self.received)

    def discard(self, prefix: str) -> None:
        self.sent.clear()

    def deliver(self) -> None:
        while self.sent:
            if answer := self.store.handle_request(self.own_name, self.sent.popleft()):
                self.received.append(answer)


def update(teacher: str, num_steps: int = 1, currency: str = "labels") -> bytes:
    arrays = {"p": torch.full((3,), float(num_steps))}
    return KnowledgeUpdate(teacher, "t", currency, num_steps, arrays, Evidence(1)).to_bytes()


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def store(clock: Clock) -> CentralUpdateStore:
    return CentralUpdateStore(max_age_s=60.0, clock=clock)


def test_an_update_is_read_once_by_others_and_not_by_its_author(
    store: CentralUpdateStore,
) -> None:
    connections = [Connection(store, name) for name in ("ann", "bob")]
    ann, bob = (RemoteUpdateStore(connection) for connection in connections)
    ann.publish(b"greek")
    for copy, connection in zip((ann, bob), connections, strict=True):
        copy.since(0)
        connection.deliver()
    cursor, updates = bob.since(0)
    assert updates == (b"greek",)
    assert bob.since(cursor).lessons == ()
    assert ann.since(0).lessons == (b"greek",)  # from its own copy, for learners of the same agent
    assert (ann.received_bytes, bob.received_bytes) == (0, 5)


def test_a_newer_update_replaces_the_one_before(
    store: CentralUpdateStore,
) -> None:
    connection = Connection(store, "bob")
    bob = RemoteUpdateStore(connection)
    for num_steps in (1, 2, 3):
        store.handle_request("ann", PUBLISH + update("greek", num_steps))
    store.handle_request("ann", PUBLISH + update("greek", 3, "prototypes"))
    bob.since(0)
    connection.deliver()
    found = [KnowledgeUpdate.from_bytes(data) for data in bob.since(0).lessons]
    assert [(each.currency, each.num_steps) for each in found] == [("labels", 3), ("prototypes", 3)]


def test_old_updates_expire(store: CentralUpdateStore, clock: Clock) -> None:
    store.handle_request("ann", PUBLISH + b"greek")
    clock.now_s = 61.0
    connection = Connection(store, "bob")
    bob = RemoteUpdateStore(connection, clock=clock)
    bob.since(0)
    connection.deliver()
    assert bob.since(0).lessons == ()


def test_a_repeated_request_reads_an_update_once(store: CentralUpdateStore, clock: Clock) -> None:
    store.handle_request("ann", PUBLISH + b"greek")
    connection = Connection(store, "bob")
    bob = RemoteUpdateStore(connection, clock=clock)
    bob.since(0)
    clock.now_s = 5.0
    bob.since(0)  # no answer came for long
    assert len(connection.sent) == 2
    connection.deliver()
    assert bob.since(0).lessons == (b"greek",)


def test_a_restarted_store_is_read_from_its_beginning(clock: Clock) -> None:
    before, after = CentralUpdateStore(clock=clock), CentralUpdateStore(clock=clock)
    connection = Connection(before, "bob")
    bob = RemoteUpdateStore(connection, clock=clock)
    for _ in range(3):
        before.handle_request("ann", PUBLISH + b"old")
    bob.since(0)
    connection.deliver()
    cursor = bob.since(0).cursor
    after.handle_request("ann", PUBLISH + b"new")
    connection = Connection(after, "bob")
    bob.connect(connection)
    bob.since(cursor)
    connection.deliver()
    assert bob.since(cursor).lessons == (b"new",)


def test_a_silent_store_counts_as_lost(store: CentralUpdateStore, clock: Clock) -> None:
    connection = Connection(store, "bob")
    bob = RemoteUpdateStore(connection, clock=clock)
    bob.since(0)
    clock.now_s = 16.0
    bob.since(0)
    with pytest.raises(JoinError, match="has not answered for 16 s"):
        bob.publish(b"greek")
    assert not connection.sent  # outdated by the time it arrives
    connection.lost_reason = "the switch is gone"
    with pytest.raises(JoinError, match="the switch is gone"):
        bob.publish(b"greek")


def test_without_a_store_updates_reach_learners_of_the_same_agent() -> None:
    bob = RemoteUpdateStore()
    with pytest.raises(JoinError, match="there is no update store yet"):
        bob.publish(b"greek")
    assert bob.since(0).lessons == (b"greek",)


def test_updates_between_learners_of_one_agent_are_not_sent(
    store: CentralUpdateStore, clock: Clock
) -> None:
    connection = Connection(store, "ann")
    ann = RemoteUpdateStore(connection, clock=clock)
    ann.set_routing(UpdateRouting.of(["greek", "latin"], [("greek", "latin"), ("kata", "hira")]))
    ann.publish(update("greek"))
    assert len(ann.since(0).lessons) == 1  # at once
    assert not connection.sent  # not even a request
    clock.now_s = 60.0
    ann.set_routing(UpdateRouting.of(["greek"], [("greek", "latin")]))  # latin has moved
    ann.publish(update("greek", 2))  # without requests, the store does not count as lost
    ann.since(0)
    assert [data[:1] for data in connection.sent] == [PUBLISH, b"A"]


def test_only_updates_of_related_learners_are_received(store: CentralUpdateStore) -> None:
    for teacher in ("latin", "hira"):
        store.handle_request("bob", PUBLISH + update(teacher))
    store.handle_request("bob", PUBLISH + b"noise")
    connection = Connection(store, "ann")
    ann = RemoteUpdateStore(connection)
    ann.set_routing(UpdateRouting.of(["greek"], [("greek", "latin")]))
    ann.since(0)
    connection.deliver()
    assert [topic_of(data) for data in ann.since(0).lessons] == [("latin", "labels")]
    assert ann.received_bytes == len(update("latin"))
    connection.deliver()
    ann.set_routing(UpdateRouting())
    store.handle_request("bob", PUBLISH + update("kata"))
    ann.since(0)
    connection.deliver()
    assert [topic_of(data) for data in ann.since(1).lessons] == [("kata", "labels")]


@pytest.mark.parametrize("data", [b"", b"x" * 24 + b"\0\0\0\xffshort"])
def test_garbage_from_the_store_is_refused(store: CentralUpdateStore, data: bytes) -> None:
    connection = Connection(store, "bob")
    bob = RemoteUpdateStore(connection)
    if data:
        data = bytes(24) + data[24:]
    connection.received.append(data)
    with pytest.raises(KnowledgeUpdateError):
        bob.since(0)


@pytest.mark.parametrize("data", [b"", b"A", b"Ashort", b"?"])
def test_garbage_to_the_store_has_no_answer(store: CentralUpdateStore, data: bytes) -> None:
    assert store.handle_request("eve", data) == b""


@pytest.mark.parametrize("data", [b"", b"\xff" * 40, (8).to_bytes(8, "little") + b"[1,2,3] "])
def test_a_topic_of_other_bytes_is_none(data: bytes) -> None:
    assert topic_of(data) is None


def test_the_central_store_runs_until_told_to_stop(store: CentralUpdateStore) -> None:
    first = Hello(name=SERVER, pid=1, cores=1, memory_bytes=1, device="cpu", endpoint="x:1")
    run_loop = serve_update_store(first, store)
    assert isinstance(next(run_loop), ReceiveAny)
    assert isinstance(run_loop.send(("ann", PUBLISH + b"greek")), ReceiveAny)
    copy = RemoteUpdateStore(connection := Connection(store, "bob"))
    copy.since(0)
    answer = run_loop.send(("bob", connection.sent.popleft()))
    assert isinstance(answer, SendBytes)
    assert answer.to == "bob"
    assert isinstance(run_loop.send(None), ReceiveAny)
    assert run_loop.send(WhoAreYou()) == SendMessage(first)
    assert isinstance(run_loop.send(None), ReceiveAny)
    assert isinstance(run_loop.send(Stop(reason="done")), SendMessage)


def test_a_broker_topic_is_an_update_store() -> None:
    class Topic:
        def __init__(self) -> None:
            self.sent: list[bytes] = []
            self.received: list[bytes] = [b"latin"]

        def send(self, data: bytes) -> None:
            self.sent.append(data)

        def read(self) -> list[bytes]:
            received, self.received = self.received, []
            return received

    topic = Topic()
    copy = TopicUpdateStore(topic)
    copy.publish(b"greek")
    cursor, updates = copy.since(0)
    assert (topic.sent, updates) == ([b"greek"], (b"greek", b"latin"))
    assert copy.since(cursor).lessons == ()
    copy.set_routing(UpdateRouting.of(["greek"], [("greek", "hira")]))
    copy.publish(update("greek"))
    copy.set_routing(UpdateRouting.of(["greek", "hira"], [("greek", "hira")]))
    copy.publish(update("greek", 2))
    assert topic.sent[1:] == [update("greek")]
