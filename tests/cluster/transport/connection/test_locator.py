"""When a client waits for its run, where it looks, and when it concludes that the run is gone."""

import socket
from contextlib import ExitStack, closing

import pytest

import coterie
from coterie.cluster.transport.connection import listen_addresses, locator
from coterie.cluster.transport.connection.locator import Locator, Outage
from coterie.cluster.transport.connection.probe import Finding, ProbeResponse
from coterie.cluster.transport.control import channel
from coterie.cluster.transport.control.channel import ControlClient, ControlServer
from coterie.cluster.transport.control.keys import CoordinatorKeys
from coterie.cluster.transport.control.messages import Goodbye, WhoAreYou
from coterie.errors import JoinError
from coterie.machine.network.interfaces import InterfaceAddress


@pytest.fixture
def keys():
    return CoordinatorKeys.make()


def receive(server, wanted=Goodbye):
    wakeup, other = socket.socketpair()
    with wakeup, other:
        for _ in range(600):
            while received := server.receive():
                if isinstance(received[1], wanted):
                    return received[0]
            server.wait(0.1, wakeup)
    pytest.fail("Nothing has arrived.")


def test_only_an_unbroken_refusal_counts():
    outage = Outage()
    for is_refusing, elapsed_s in [(True, 50), (False, 86_400), (True, 20)]:
        outage.is_refusing = is_refusing
        outage.advance(elapsed_s)
    assert outage.refused_s == 20


@pytest.mark.parametrize(
    ("finding", "own_host", "gone_after_s"),
    [
        (Finding.UNKNOWN, "10.0.0.2", None),
        (Finding.REFUSED, "10.0.0.2", 60.0),
        (Finding.REFUSED, "192.168.1.2", locator.DOUBTFUL_REFUSED_S),
    ],
)
def test_silence_is_never_the_end_of_a_run(keys, monkeypatch, finding, own_host, gone_after_s):
    monkeypatch.setattr(locator, "look_at", lambda endpoint, key: (finding, own_host))
    found, told = Locator("192.0.2.7:7000", keys.join_key), []
    found.tell, found._start = told.append, lambda name, search: search()
    found.refused_limit_s = 60.0
    found.record_contact("10.0.0.2")
    ended_s = None
    for now_s in range(5, 10_000, 5):
        found._continue_outage(5.0)
        ended_s = ended_s or (now_s if found.is_gone else None)
    assert ended_s == (gone_after_s and pytest.approx(gone_after_s, abs=10))
    assert len(told) == 1


def test_a_client_follows_the_runs_key_and_hands_the_address_on(keys, monkeypatch):
    monkeypatch.setattr(locator, "POLL_S", 0.02)
    monkeypatch.setattr(locator, "SEARCH_S", 0.02)
    with ExitStack() as stack:
        first, second, stranger = (
            stack.enter_context(closing(ControlServer("127.0.0.1:0", each)))
            for each in (keys, keys, CoordinatorKeys.make())
        )
        client = stack.enter_context(closing(ControlClient(first.endpoint, keys.join_key, "ann")))
        client.send(Goodbye())
        first.send(receive(first), WhoAreYou())
        assert client.inbox.get(60) == WhoAreYou()
        Locator.of(first.endpoint, keys.join_key)._told = [stranger.endpoint, second.endpoint]
        first.close()
        assert receive(second, object) == b"ann"
        assert (client.endpoint, client.num_connections) == (second.endpoint, 2)
    assert locator.current_endpoint(first.endpoint) == second.endpoint
    monkeypatch.setenv(*next(iter(locator.addresses_environment().items())))
    assert Locator(first.endpoint, keys.join_key).endpoint == second.endpoint
    assert Locator(first.endpoint, CoordinatorKeys.make().join_key).endpoint == first.endpoint


def test_a_run_cannot_name_anything_but_endpoints():
    with pytest.raises(ValueError, match="not HOST:PORT"):
        ProbeResponse(version="1.0", endpoints=("192.0.2.7:1 other",))


def test_a_restarted_coordinator_listens_on_the_same_interface(monkeypatch):
    monkeypatch.setenv(listen_addresses.INTERFACES_VARIABLE, "")
    for host in ("10.8.0.2", "10.8.0.3"):
        now = [InterfaceAddress("eth0", "192.168.1.9"), InterfaceAddress("Work VPN", host)]
        monkeypatch.setattr(listen_addresses, "own_addresses", now.copy)
        listen_addresses.remember_interfaces()
    moved = [listen_addresses.moved_host(host) for host in ("10.8.0.2", "127.0.0.1", "")]
    assert moved == ["10.8.0.3", "127.0.0.1", ""]


def test_a_run_of_another_release_is_refused_before_anything_is_fetched(keys, monkeypatch):
    monkeypatch.setattr(coterie, "__version__", "0.9.0")
    monkeypatch.setattr(channel, "_await_reply", lambda *_: None)
    monkeypatch.setattr(channel, "probe", lambda *_: ProbeResponse(version="0.8.0"))
    for may_rename in (False, True):
        with pytest.raises(JoinError, match=r"uses Coterie 0\.8\.0, but the agent has 0\.9\.0"):
            channel.check_join_key("127.0.0.1:1", keys.join_key, "ann", 1.0, may_rename)
