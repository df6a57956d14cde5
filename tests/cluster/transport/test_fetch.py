"""The channel by which agents request bytes from the coordinator."""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator

import pytest

from coterie.cluster.transport.control.keys import JoinKey
from coterie.cluster.transport.fetch.endpoint import FetchError, ProviderUnavailable
from coterie.errors import JobError
from tests.support.fetch_channel import FetchChannel


@pytest.fixture
def channel() -> Iterator[FetchChannel]:
    with FetchChannel() as opened:
        yield opened


def echo(name: str, body: bytes) -> bytes:
    if body == b"bad":
        raise JobError("There is no such sample.")
    return name.encode() + body


def test_concurrent_requests_get_their_own_responses(channel: FetchChannel) -> None:
    channel.broker.provide("echo", echo)
    ann, bodies = channel.client("ann"), [os.urandom(size) for size in (0, 3_000_000, 1, 1 << 18)]
    bad, *responses = [ann.request("echo", body) for body in (b"bad", *bodies)]
    assert [response.result(60) for response in responses] == [b"ann" + body for body in bodies]
    with pytest.raises(FetchError, match="no such sample"):
        bad.result(60)


def test_an_open_request_survives_a_new_coordinator(channel: FetchChannel) -> None:
    has_started, may_end = threading.Event(), threading.Event()

    def slow_echo(name: str, body: bytes) -> bytes:
        has_started.set()
        may_end.wait(60)
        return echo(name, body)

    channel.broker.provide("echo", slow_echo)
    response = channel.client("ann").request("echo", b"!")
    assert has_started.wait(60)
    channel.stop()
    channel.start()
    channel.broker.provide("echo", echo)
    may_end.set()
    assert response.result(60) == b"ann!"


def test_requests_without_a_provider_fail(channel: FetchChannel) -> None:
    ann = channel.client("ann")
    assert isinstance(ann.request("echo", b"", wait_s=0.3).exception(60), ProviderUnavailable)
    waiting = ann.request("echo", b"")
    ann.close()
    for response in (waiting, ann.request("echo", b"")):
        assert "has left" in str(response.exception(60))


def test_only_admitted_agents_get_responses(channel: FetchChannel) -> None:
    channel.broker.provide("echo", echo)
    unknown, temporary = (JoinKey.for_same_server(channel.keys.join_key) for _ in range(2))
    channel.admission.guest_key = temporary.agent_public
    assert channel.client("ann", temporary).request("echo", b"").result(60) == b"ann"
    channel.admission.guest_until_s = 0
    assert channel.client("ann", temporary).request("echo", b"").result(60) == b"ann"
    assert "expired" in str(channel.client("bob", temporary).request("echo", b"").exception(60))
    assert "refused" in str(channel.client("cy", unknown).request("echo", b"").exception(60))


def test_clients_can_be_closed_while_the_port_refuses(channel: FetchChannel) -> None:
    """With ZeroMQ's own SOCKS client, this aborted the process."""
    channel.stop()
    for _ in range(3):
        ann = channel.client("ann")
        assert ann.request("echo", b"", wait_s=0.0).exception(60)
        ann.close()
    channel.start()
