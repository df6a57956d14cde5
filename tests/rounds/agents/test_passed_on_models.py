"""Joined machines pass a model on to each other, and fall back to the first machine."""

from __future__ import annotations

import json
import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import psutil
import pytest

from coterie.cluster.offers.models import ModelOffer, ModelProvider
from coterie.cluster.received.models import ModelReceiver
from coterie.cluster.transport.fetch import peers
from coterie.cluster.transport.fetch.endpoint import FetchError
from coterie.cluster.transport.fetch.files import BLOCK_BYTES, block_hash
from coterie.cluster.transport.fetch.messages import MODEL_BLOCKS, MODEL_HOLDERS, ChainPlace
from coterie.data.pretrained import model_cache
from tests.support.fetch_channel import FetchChannel

pytestmark = pytest.mark.slow
NUM_BLOCKS = 24


class Machines(FetchChannel):
    """A run that counts the bytes that it sends, and machines with caches of their own."""

    def __init__(self, folder):
        super().__init__()
        self.folder = folder
        self.weights = os.urandom(NUM_BLOCKS * BLOCK_BYTES + 7)
        (folder / "base").mkdir()
        (folder / "base/config.json").write_text(json.dumps({"model_type": "gpt2"}))
        (folder / "base/model.safetensors").write_bytes(self.weights)
        self.provider = ModelProvider(self.broker, ModelOffer(folder, names={"base"}))
        self.broker.provide(MODEL_BLOCKS, self._send)
        self.num_copies = 0.0
        self.may_send = lambda: True
        self.thread = threading.local()

    def _send(self, agent, body):
        while not self.may_send():
            time.sleep(0.01)
        block = self.provider._blocks.respond(agent, body)
        self.num_copies += len(block) / len(self.weights)
        return block

    @property
    def holders(self):
        return [holder for each in self.provider._holders.values() for holder in each]

    def join(self, name):
        self.thread.cache = self.folder / name
        receiver = self.enter_context(closing(ModelReceiver(self.client(name))))
        received = (receiver.find("base", None, True) / "model.safetensors").read_bytes()
        assert block_hash(received) == block_hash(self.weights)
        return receiver


def listening():
    connections = psutil.Process().net_connections()
    return {each.laddr for each in connections if each.status == psutil.CONN_LISTEN}


@pytest.fixture
def machines(tmp_path, monkeypatch):
    monkeypatch.setattr(peers, "MAX_LAG_S", 60.0)
    with Machines(tmp_path) as opened:
        monkeypatch.setattr(model_cache, "cache_folder", lambda: opened.thread.cache)
        yield opened
        opened.may_send = lambda: True


@pytest.mark.parametrize("num_at_once", [7, 1])
def test_the_first_machine_sends_about_one_copy_for_seven_newcomers(machines, num_at_once):
    deadline_s = time.monotonic() + 60
    machines.may_send = lambda: (
        len(machines.holders) >= num_at_once or time.monotonic() > deadline_s
    )
    with ThreadPoolExecutor(num_at_once) as threads:
        list(threads.map(machines.join, "abcdefg"))
    assert machines.num_copies == pytest.approx(1 + 6 / NUM_BLOCKS, abs=0.01)


def test_a_model_from_an_earlier_run_is_passed_on(machines):
    machines.join("ann").close()
    machines.join("ann")
    machines.join("bob")
    assert machines.num_copies < 1.1


@pytest.mark.parametrize("fault", ["wrong", "silent", "slow", "lost", "cleared", "unreachable"])
def test_a_bad_holder_is_replaced_by_the_first_machine(machines, monkeypatch, capsys, fault):
    (chain,) = machines.join("ann")._chains
    is_over = threading.Event()
    machines.callback(is_over.set)
    requests = []

    def respond(agent, body):
        requests.append(body)
        if len(requests) > NUM_BLOCKS // 2:
            is_over.wait({"silent": 600, "slow": 0.4}.get(fault, 0))
            if fault == "wrong":
                return bytes(BLOCK_BYTES)
            if fault == "lost":
                chain.close()
            if fault == "cleared":
                (chain._folder / "model.safetensors").unlink(missing_ok=True)
        return chain._respond(agent, body)

    chain._broker.provide(MODEL_BLOCKS, respond)
    if fault == "unreachable":
        chain.close()
    with monkeypatch.context() as patch:
        if fault in ("silent", "slow"):
            patch.setattr(peers, "MAX_LAG_S", 0.0)
            patch.setattr(peers, "MAX_SLOWDOWN", 0.1)
        machines.join("bob")
    machines.join("cat")
    assert capsys.readouterr().err.count("the first machine sends the rest") == 1
    assert machines.num_copies < (1.7 if fault in ("wrong", "cleared") else 2.2)


def test_a_holder_serves_only_the_offer_and_only_with_the_key_from_the_run(machines):
    machines.join("ann")
    (holder,) = machines.holders
    offered = block_hash(machines.weights[:BLOCK_BYTES]).encode()
    with closing(peers._connect(holder, "bob")) as client:
        assert len(client.request(MODEL_BLOCKS, offered).result()) == BLOCK_BYTES
        with pytest.raises(FetchError, match="does not have"):  # This is the cache's file `.name`.
            client.request(MODEL_BLOCKS, block_hash(b"base").encode()).result()
    secret = machines.keys.join_key.agent_secret.decode()  # A key of the run may have expired.
    other = holder.model_copy(update={"key": holder.key[: -len(secret)] + secret})
    with closing(peers._connect(other, "bob")) as client, pytest.raises(FetchError, match="key"):
        client.request(MODEL_BLOCKS, offered).result()


def test_a_machine_behind_a_tunnel_is_not_named_to_others(machines, monkeypatch, capsys):
    for name in ("ann", "bob"):
        monkeypatch.setattr(peers, "machine_id", lambda name=name: name)
        machines.join(name)
    assert machines.num_copies == pytest.approx(2, abs=0.01)
    assert "sends the rest" not in capsys.readouterr().err


def test_a_holder_listens_on_loopback_if_its_run_does_and_only_until_it_leaves(machines):
    before = listening()
    receiver = machines.join("ann")
    assert {address.ip for address in listening() - before} == {"127.0.0.1"}
    receiver.close()
    assert ("127.0.0.1", machines.holders[0].port) not in listening()
    late = peers.ModelChain(machines.client("bob"), machines.folder, {})
    before = listening()
    late.close()  # Its download may still be waiting for the folder's lock.
    with closing(late):
        assert not list(late.receive([]))
        assert listening() <= before


def test_the_run_names_no_holder_of_a_model_that_it_has_not_offered(machines):
    machines.join("ann")
    for port in (1, 2):
        holder = machines.holders[0].model_copy(update={"model": "other", "port": port})
        response = machines.client("bob").request(MODEL_HOLDERS, holder.encode())
        assert ChainPlace.decode(response.result()).previous is None


def test_an_outage_of_the_run_does_not_extend_the_deadline_of_a_holder(machines, monkeypatch):
    (chain,) = machines.join("ann")._chains
    is_over = threading.Event()
    machines.callback(is_over.set)

    def stall(agent, body):
        is_over.wait(20)
        is_over.set()
        return chain._respond(agent, body)

    chain._broker.provide(MODEL_BLOCKS, stall)
    monkeypatch.setattr(peers, "MAX_LAG_S", 0.0)
    monkeypatch.setattr(peers, "MAX_BLOCK_S", 0.0)
    after_outage = property(lambda _: 600.0, lambda *_: None)
    monkeypatch.setattr(peers.ModelChain, "_run_block_s", after_outage, raising=False)
    machines.join("bob")
    assert not is_over.is_set()
