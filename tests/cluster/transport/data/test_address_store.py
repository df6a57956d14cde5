"""An address store answers holders of its key, and nobody else."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta

import pytest
import torch.distributed as dist
import zmq

from coterie.cluster.transport.control.keys import CoordinatorKeys, JoinKey
from coterie.cluster.transport.data.address_store import AddressStore, AddressStoreServer

HERE = "127.0.0.1"
SOON = timedelta(milliseconds=20)


@pytest.fixture(scope="module")
def endpoint() -> str:
    return AddressStoreServer(HERE).endpoint


def test_values_are_shared_through_torchs_own_interface(endpoint: str) -> None:
    stores = AddressStore(endpoint), AddressStore(endpoint)  # which torch does not keep alive
    ann, bob = (dist.PrefixStore("group-1", store) for store in stores)
    ann.set("ann", "here")
    bob.wait(["ann"])
    assert (bob.get("ann"), bob.check(["ann"]), bob.check(["ann", "cy"])) == (b"here", True, False)
    assert [ann.add("count", 2), bob.add("count", 3)] == [2, 5]
    assert bob.compare_set("ann", "there", "gone") == b"here"
    assert bob.compare_set("ann", "here", "there") == ann.get("ann") == b"there"
    assert (bob.delete_key("ann"), bob.delete_key("ann"), bob.num_keys()) == (True, False, 1)


def test_a_value_that_does_not_come_is_given_up(endpoint: str) -> None:
    store = AddressStore(endpoint)
    with pytest.raises(dist.DistStoreError, match="no such value yet"):
        store.wait(["late"], SOON)
    store.set("late", b"1")
    assert store.get("late") == b"1"  # and not the answer to the call before


def test_a_request_that_makes_no_sense_costs_only_who_sent_it(endpoint: str) -> None:
    odd, other = AddressStore(endpoint), AddressStore(endpoint)
    odd.set("text", b"here")
    with pytest.raises(IndexError):
        odd.add("text", 1)
    assert other.get("text") == b"here"


def test_strangers_neither_read_nor_write(endpoint: str) -> None:
    AddressStore(endpoint).set("ann", b"here")
    address, _, key = endpoint.partition("#")
    known = JoinKey.parse(bytes.fromhex(key).decode())
    for other in (JoinKey.for_same_server(known), CoordinatorKeys.make().join_key):
        stranger = AddressStore(f"{address}#{other.text().encode().hex()}")
        stranger._socket.poll(50)  # After a refusal, a blocking send would never return.
        with pytest.raises(dist.DistNetworkError, match="another key"):
            stranger.set("ann", b"elsewhere")
    with zmq.Context() as context, context.socket(zmq.DEALER) as plain:
        plain.linger = 0
        plain.connect(f"tcp://{address}")
        with suppress(zmq.Again):  # It has been refused already.
            plain.send_multipart([b"1", b"set", b"ann", b"elsewhere"], zmq.NOBLOCK)
        assert not plain.poll(50)
    assert AddressStore(endpoint).get("ann") == b"here"


def test_a_waiting_client_needs_no_further_request_to_get_its_value() -> None:
    server = AddressStoreServer(HERE)
    reader, writer = (AddressStore(server.endpoint, timedelta(seconds=30)) for _ in range(2))
    with ThreadPoolExecutor(1) as threads:
        value = threads.submit(reader.get, "key")
        while not (server._waiting or value.done()):
            time.sleep(0.001)
        writer.set("key", b"value")
        assert value.result() == b"value"


def test_an_earlier_key_opens_nothing_after_a_renewal() -> None:
    server = AddressStoreServer(HERE)
    connected = AddressStore(earlier := server.endpoint, timedelta(seconds=30))
    connected.set("ann", b"here")
    server.renew()
    current = AddressStore(server.endpoint)
    assert not current.check(["ann"])
    current.set("bob", b"here")
    with pytest.raises(dist.DistStoreError):
        connected.wait(["bob"], 10 * SOON)
    with pytest.raises(dist.DistNetworkError, match="another key"):
        AddressStore(earlier).set("bob", b"elsewhere")


def test_dropping_a_store_during_its_handshake_does_not_block_later_stores(endpoint: str) -> None:
    for number in range(100):
        dropped = AddressStore(endpoint)
        time.sleep(number * 2e-5)  # Each store is dropped at another point of its handshake.
        del dropped
        assert AddressStore(endpoint, timedelta(seconds=30)).add("drops", 1) == number + 1
