"""Strangers are refused on arrival, and nobody speaks for others."""

from __future__ import annotations

from collections import deque
from types import SimpleNamespace
from typing import Any

import pytest

from coterie.cluster.transport.control.admission import name_is_taken
from coterie.cluster.transport.control.encoding import BadMessage
from coterie.cluster.transport.control.messages import Goodbye, Heartbeat, Hello, Stop, WhoAreYou
from coterie.launch.processes import agent_connections
from coterie.launch.processes.agent_connections import MAX_LOGGED_REFUSALS, AgentConnections


class FakeServer:
    """Holds what was received, and records what is sent."""

    def __init__(self) -> None:
        self.received: deque[tuple[bytes, Any]] = deque()
        self.sent: list[tuple[bytes, Any]] = []

    def receive(self) -> tuple[bytes, Any] | None:
        return self.received.popleft() if self.received else None

    def send(self, identity: bytes, message: Any) -> None:
        self.sent.append((identity, message))

    def refuse(self, identity: bytes, reason: str) -> None:
        self.sent.append((identity, reason))


class Door:
    """The connections of a run that has a group of agents."""

    def __init__(self, harness: Any) -> None:
        self.h, self.server, self.events = harness(3), FakeServer(), list[dict[str, Any]]()
        self.connections = AgentConnections(
            self.server,  # type: ignore[arg-type]
            self.h.run,
            lambda event: self.events.append({"kind": event.kind, **event.fields()}),
        )

    def hello(self, name: str, **fields: Any) -> Hello:
        return self.h.hello(name).model_copy(update=fields)

    def arrive(self, identity: bytes, message: Any) -> list[tuple[str, Any]]:
        """What is passed on to the coordinator, which then handles it."""
        self.server.received.append((identity, message))
        passed_on = []
        for name, received in self.connections.receive():
            self.h.send(name, received)
            passed_on.append((name, received))
        return passed_on


@pytest.fixture
def door(harness: Any) -> Door:
    return Door(harness)


def test_agents_are_known_once_they_have_introduced_themselves(door: Door) -> None:
    assert door.arrive(b"1", Heartbeat()) == []
    assert door.server.sent == [(b"1", WhoAreYou())]
    assert door.arrive(b"1", door.hello("a")) == [("a", door.hello("a"))]
    assert door.arrive(b"1", Heartbeat()) == [("a", Heartbeat())]
    door.connections.send("a", Stop(reason="done"))
    assert door.server.sent[-1] == (b"1", Stop(reason="done"))
    door.connections.forget("a")
    assert door.arrive(b"1", Goodbye()) == []


def test_a_second_agent_of_a_name_is_refused(door: Door) -> None:
    door.arrive(b"1", door.hello("a"))
    assert door.arrive(b"2", door.hello("a")) == []
    assert door.server.sent == [(b"2", name_is_taken("a"))]
    assert door.arrive(b"1", Heartbeat()) == [("a", Heartbeat())]


def test_an_agent_may_say_later_where_it_listens(door: Door) -> None:
    door.arrive(b"1", door.hello("a", endpoint="lab:0"))
    assert door.arrive(b"1", door.hello("a", endpoint="lab:0")) == []  # it was asked twice
    assert len(door.arrive(b"1", door.hello("a", endpoint="lab:4123"))) == 1
    assert door.h.run.membership.members["a"].hello.endpoint == "lab:4123"
    assert door.server.sent == []
    assert len(door.h.events_of("agent", state="joined")) == 1


def test_what_a_stranger_sends_is_refused_and_logged_a_few_times(door: Door) -> None:
    for _ in range(MAX_LOGGED_REFUSALS + 5):
        assert door.arrive(b"1", BadMessage("expected Coterie 0.1, found 0.3")) == []
    assert door.server.sent == [(b"1", "expected Coterie 0.1, found 0.3")] * len(door.server.sent)
    assert len(door.server.sent) == MAX_LOGGED_REFUSALS + 5
    assert len(door.events) == MAX_LOGGED_REFUSALS
    assert door.events[0]["text"] == "An agent was refused: expected Coterie 0.1, found 0.3"


def test_what_a_member_sends_is_passed_on(door: Door) -> None:
    door.arrive(b"1", door.hello("a"))
    error = BadMessage("no message")
    door.server.received.append((b"1", error))
    assert list(door.connections.receive()) == [("a", error)]


def test_unknown_agents_are_not_asked_with_every_message(
    door: Door, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = SimpleNamespace(monotonic=lambda: 7.0)
    monkeypatch.setattr(agent_connections, "time", clock)
    for _ in range(3):
        door.arrive(b"1", Heartbeat())
    assert door.server.sent == [(b"1", WhoAreYou())]


def test_a_restarted_container_takes_over_its_silent_name(door, monkeypatch):
    clock = SimpleNamespace(monotonic=lambda: door.h.run.now_s)
    monkeypatch.setattr(agent_connections, "time", clock)
    door.h.run.own_agents = ()
    hello = door.hello("a")  # in containers even the process numbers are equal
    door.arrive(b"1", hello)
    assert door.arrive(b"2", hello) == []
    clock.monotonic = lambda: door.h.run.now_s + 30
    assert door.arrive(b"1", hello) == []
    door.arrive(b"3", hello)
    assert [e["state"] for e in door.h.events_of("agent")] == ["joined", "lost", "returned"]
    assert door.arrive(b"1", Heartbeat()) == []
    assert door.arrive(b"3", Heartbeat()) == [("a", Heartbeat())]


def test_a_coordinator_that_has_lost_the_model_leaves_newcomers_to_its_successor(door):
    door.h.run.is_model_lost = door.h.run.is_done = True
    assert door.arrive(b"1", door.hello("a")) == []
    assert door.server.sent == []
