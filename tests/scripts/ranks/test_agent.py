import queue
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch.distributed as dist

from coterie.cluster.transport.connection.locator import Locator
from coterie.cluster.transport.control import messages
from coterie.cluster.transport.control.keys import CoordinatorKeys
from coterie.cluster.transport.control.rank_messages import RankOrder, RankSlot
from coterie.cluster.transport.data.address_store import AddressStore
from coterie.launch.start.choose_trainer import script_job
from coterie.scripts.ranks import agent, rank_main
from coterie.scripts.ranks.contract import RunAccess

OLD, NEW, OWN = "192.0.2.1", "192.0.2.2", "192.0.2.9"
SLOT = RankSlot(rank=1, local_rank=0, local_world_size=1, node=1)


class BlockedRank:
    """A rank that waits in a collective forever."""

    rank, exit, is_failing = 1, None, False

    def __init__(self, *_):
        self.kill = self.close = lambda: None
        self.poll = list


def make_job(encrypt=True):
    return script_job(Path(__file__), [], {"ranks": 2, "encrypt": encrypt})


@pytest.mark.parametrize(
    ("encrypt", "store_host", "new_host", "faults"),
    [
        (False, "0.0.0.0", NEW, ["machine"]),
        (False, OLD, NEW, ["machine"]),
        (False, "0.0.0.0", OLD, []),  # Gloo survives an outage.
        (False, OWN, NEW, []),  # The first machine runs no rank.
        (True, "0.0.0.0", NEW, []),  # Coterie's backend reconnects.
    ],
)
def test_gloo_ranks_end_when_the_first_machine_moves(
    monkeypatch, encrypt, store_host, new_host, faults
):
    sent, orders = [], queue.SimpleQueue()
    client = SimpleNamespace(
        endpoint=f"{OLD}:7391", num_connections=1, send=sent.append, send_and_wait=sent.append
    )

    def receive(_):
        if (order := orders.get()) is None:
            client.endpoint, client.num_connections = f"{new_host}:7391", 2
        return order

    client.inbox = SimpleNamespace(get=receive)
    order = RankOrder(
        attempt=1, slots=(SLOT,), store_endpoint=f"{store_host}:1", is_one_machine=False
    )
    for each in (order, None, order, messages.Stop(reason="done")):
        orders.put(each)
    store = SimpleNamespace(endpoint=f"{OWN}:1")
    monkeypatch.setattr(agent, "AddressStoreServer", lambda _: store)
    monkeypatch.setattr(agent, "measure_flops", lambda *_: 1.0)
    monkeypatch.setattr(agent, "RankProcess", BlockedRank)
    monkeypatch.setattr(agent, "address_towards", lambda _: OWN)
    hello = messages.Hello.model_construct(name="laptop", device="cpu", endpoint=f"{OWN}:0")
    access = RunAccess(client.endpoint, "", "laptop")
    hosting = agent.RankHosting(make_job(encrypt), hello, access=access)
    agent.RankAgent(hosting, client).run()
    assert [end.fault for end in sent[-1].exits.values()] == faults


def test_a_machine_that_has_left_has_no_key_to_the_next_attempts_store(monkeypatch):
    sent = []
    orders = iter([RankOrder(attempt=1), RankOrder(attempt=0), messages.Stop(reason="done")])
    inbox = SimpleNamespace(get=lambda _: next(orders))
    client = SimpleNamespace(inbox=inbox, num_connections=1, send=sent.append, send_and_wait=None)
    monkeypatch.setattr(agent, "measure_flops", lambda *_: 1.0)
    hello = messages.Hello.model_construct(name="desk", device="cpu", endpoint="127.0.0.1:0")
    agent.RankAgent(agent.RankHosting(make_job(), hello), client).run()
    first, running, idle = (status.store_endpoint for status in sent)
    assert first == running
    AddressStore(idle).set("rank 0", b"here")
    with pytest.raises(dist.DistNetworkError, match="another key"):
        AddressStore(first).get("rank 0")


def test_a_rank_does_not_report_outages_as_output_of_the_script(monkeypatch, capsys):
    monkeypatch.setattr(Locator, "_shared", {})
    monkeypatch.setattr("coterie.cluster.received.run_files.RunFiles", lambda *_: memoryview(b""))
    key = CoordinatorKeys.make().join_key
    access = RunAccess("127.0.0.1:1", key.text(), "laptop")
    with rank_main._fetching(make_job(), access, SimpleNamespace(warn=print)):
        Locator.of(access.endpoint, key).tell("The run does not respond.")
    assert not capsys.readouterr().err
