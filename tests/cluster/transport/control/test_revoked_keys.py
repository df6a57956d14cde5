"""A revoked pairing ends on every channel of a run, even for a machine that does not leave."""

import asyncio
import socket
import time
from contextlib import closing

import pytest

from coterie.cluster.transport.control import paired_keys
from coterie.cluster.transport.control.admission import REVOKED, Admission
from coterie.cluster.transport.control.channel import (
    ControlClient,
    ControlServer,
    Inbox,
    make_identity,
)
from coterie.cluster.transport.control.encoding import BadMessage
from coterie.cluster.transport.control.keys import CoordinatorKeys, JoinKey
from coterie.cluster.transport.control.messages import Heartbeat
from coterie.cluster.transport.control.run_port import RunPort
from coterie.cluster.transport.data.calls import CallAnswerer, CallLost, CallServer
from coterie.cluster.transport.data.relay import RelayServer, ServerTransport
from coterie.cluster.transport.fetch.broker import FetchBroker
from coterie.cluster.transport.fetch.client import FetchClient
from coterie.cluster.transport.fetch.endpoint import FetchError
from coterie.cluster.transport.pairing.exchange import Identity
from coterie.cluster.transport.pairing.store import PairingStore, StoredPairing
from coterie.cluster.transport.pairing.tls import OwnKey, PinnedKeys

KEYS = CoordinatorKeys.make()


@pytest.fixture(autouse=True)
def _own_store(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setattr(paired_keys, "RECHECK_S", -1.0)


def pair(name, key=KEYS.join_key):
    keys = PinnedKeys(own=OwnKey.make(is_run=True), peer_certificate="00")
    peer = Identity(name=name, machine_id=name.encode().hex())
    pairing = StoredPairing(id=name.encode().hex(), keys=keys, peer=peer, role="agent")
    PairingStore().add(pairing)
    return paired_keys.paired_key(key, pairing)


def admission():
    return Admission(frozenset({KEYS.join_key.agent_public}))


def test_only_the_revoked_machines_key_is_refused():
    admitted, keys = admission(), [pair("ann"), pair("bob"), KEYS.join_key]
    assert all(admitted.is_known(each.agent_public) for each in keys)
    PairingStore().revoke("ann")
    assert [admitted.refusal(b"x", each.agent_public, 0.0) for each in keys] == [REVOKED, "", ""]
    assert not admitted.is_known(pair("eve", CoordinatorKeys.make().join_key).agent_public)


def test_a_paired_key_expires_with_the_temporary_key():
    temporary = JoinKey.for_same_server(KEYS.join_key)
    admitted = Admission(frozenset(), temporary.agent_public, guest_until_s=100.0)
    key = pair("ann", temporary).agent_public
    assert not admitted.refusal(b"first", key, 99.0)
    assert "expired" in admitted.refusal(b"second", key, 101.0)


def test_open_connections_get_no_more_files():
    key = pair("ann")
    with (
        closing(server := ControlServer("127.0.0.1:0", KEYS)),
        closing(broker := FetchBroker(server.port_forwarder, KEYS, admission())),
        closing(client := FetchClient(server.endpoint, key, "ann")),
    ):
        broker.provide("samples", lambda name, body: b"sample")
        assert client.request("samples", b"").result() == b"sample"
        PairingStore().revoke("ann")
        with pytest.raises(FetchError, match="revoked"):
            client.request("samples", b"").result()


def test_the_coordinator_evicts_a_connected_agent():
    key = pair("ann")
    wakeup, other_end = socket.socketpair()

    def receive():
        while (received := server.receive()) is None:
            server.wait(0.1, wakeup)
        return received[1]

    with (
        wakeup,
        other_end,
        closing(server := ControlServer("127.0.0.1:0", KEYS)),
        closing(agent := ControlClient(server.endpoint, key, make_identity("ann"))),
    ):
        assert isinstance(receive(), Heartbeat)
        PairingStore().revoke("ann")
        agent.send(Heartbeat())
        assert isinstance(receive(), BadMessage)
        assert agent.next_message().reason == REVOKED


def test_a_replica_or_stage_gets_no_more_requests():
    seen = []

    async def answer(frames):
        seen.append(bytes(frames[0]))
        return [b"done"]

    async def call():
        key, is_ready = pair("ann"), asyncio.Event()
        server = CallServer(admission(), lambda *_: is_ready.set(), keys=KEYS)
        replica = asyncio.create_task(CallAnswerer(server.address, key, "ann").run(answer))
        await is_ready.wait()
        await server.call("ann", [b"first"])
        PairingStore().revoke("ann")
        with pytest.raises(CallLost):
            await server.call("ann", [b"second"])
        await replica
        await server.close()

    asyncio.run(call())
    assert seen == [b"first"]


def test_the_coordinator_evicts_an_agent_that_has_fallen_silent(monkeypatch):
    key = pair("ann")
    with (
        closing(server := ControlServer("127.0.0.1:0", KEYS)),
        closing(ControlClient(server.endpoint, key, identity := make_identity("ann"))),
    ):
        while server.receive() is None:
            time.sleep(0.01)
        monkeypatch.setattr(RunPort, "receive", lambda _: None)
        assert server.receive() is None
        PairingStore().revoke("ann")
        sender, message = server.receive()
        assert (sender, str(message), server.receive()) == (identity.encode(), REVOKED, None)


def test_an_open_connection_to_the_parameter_server_carries_nothing_more():
    key, other_key = pair("ann"), pair("bob")
    with (
        closing(server := RelayServer([KEYS.join_key.agent_public], Inbox())),
        closing(ann := ServerTransport(server.address, key, "ann", Inbox())),
        closing(bob := ServerTransport(server.address, other_key, "bob", Inbox())),
    ):
        for peer in (ann, bob):
            peer.send_message("hub", "update", b"first")
            assert server.receive_message("update") == (peer.me, b"first")
        PairingStore().revoke("ann")
        before_bytes = ann.received_bytes
        server.send_message("ann", "weights", bytes(10_000))
        ann.send_message("hub", "update", b"second")
        time.sleep(0.2)
        bob.send_message("hub", "update", b"second")
        assert server.receive_message("update") == ("bob", b"second")
        assert ann.received_bytes < before_bytes + 10_000
