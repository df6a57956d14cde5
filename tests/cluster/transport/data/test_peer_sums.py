"""Collective operations among agents on several machines, for which loopback addresses stand."""

from contextlib import ExitStack, contextmanager
from itertools import count

import pytest
import torch

from coterie.cluster.transport.data import peer_link, peer_sums, shared_memory_sums
from coterie.cluster.transport.data.peer_links import PeerLinks
from coterie.cluster.transport.data.peer_tensors import SLICE_BYTES
from coterie.errors import Aborted, PeerUnreachable
from tests.support.peer_links import Gate, behind_nat, connect_all
from tests.support.process_groups import Peer, form, results


@contextmanager
def closing_peers(numbers, forms=True):
    peers = [Peer(f"127.0.0.{number}", f"agent-{i}") for i, number in enumerate(numbers)]
    try:
        if forms:
            form(peers)
        yield peers
    finally:
        for peer in peers:
            peer.close()


@pytest.fixture(params=["12", "112", "11234"])
def hosts(request):
    with closing_peers(request.param) as peers:
        yield peers


@pytest.mark.slow
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.int64])
def test_sums_are_right_at_every_size(hosts, dtype):
    generator = torch.Generator().manual_seed(0)
    for size in (0, 1, 4097, SLICE_BYTES // 2 + 7):
        columns_NM = torch.randint(9, (size, len(hosts)), generator=generator).to(dtype)
        expected_N = columns_NM.sum(1)
        results([p.begin(p.transport.all_reduce, columns_NM[:, i]) for i, p in enumerate(hosts)])
        assert all(torch.equal(total_N, expected_N) for total_N in columns_NM.T)


def test_small_and_large_parts_can_be_exchanged_together(hosts):
    sizes = (3, 300_000, 0, 4096, 4097)[: len(hosts)]
    parts = [tuple(torch.arange(n) + 0.125 * i for n in sizes) for i in range(len(hosts))]
    received = results([p.begin(p.transport.all_to_all, parts[i]) for i, p in enumerate(hosts)])
    torch.testing.assert_close(received, [*zip(*parts, strict=True)], rtol=0, atol=0)


def test_a_direct_message_passes_a_waiting_sum(hosts):
    first, *others = hosts
    work = first.transport.start_all_reduce(total := torch.ones(1))
    first.begin(first.transport.send, others[0].name, torch.tensor([7.0]))
    assert others[0].transport.receive(first.name, torch.zeros(1)) == 7
    results([p.begin(p.transport.all_reduce, torch.ones(1)) for p in others])
    first.transport.wait(work)
    assert total == len(hosts)


def test_vectors_of_different_lengths_abort(hosts):
    begun = [p.begin(p.transport.all_reduce, torch.ones(1 + i)) for i, p in enumerate(hosts)]
    assert all(isinstance(work.exception(60), Aborted) for work in begun)


def test_every_method_gives_the_sum_in_the_order_of_ranks(hosts, monkeypatch):
    rows_MN = torch.randn(len(hosts), 400_001, generator=torch.Generator().manual_seed(0))
    for method in ("direct", "scatter"):
        monkeypatch.setattr(peer_sums, "choose_all_reduce", lambda *_, m=method: (m, 0.0))
        sums = [p.begin(p.transport.all_reduce, rows_MN[i].clone()) for i, p in enumerate(hosts)]
        assert all(torch.equal(total_N, sum(rows_MN[1:], rows_MN[0])) for total_N in results(sums))


def test_members_that_measure_different_links_choose_alike(hosts, monkeypatch):
    monkeypatch.setattr(hosts[0].transport.links, "round_trip_s", lambda contact: 10.0)
    for _ in range(3):
        sums = results([p.begin(p.transport.all_reduce, torch.ones(100_000)) for p in hosts])
        assert all(total_N.eq(len(hosts)).all() for total_N in sums)


@pytest.mark.parametrize(
    ("method", "delays"), [("direct", [12 * 100_016]), ("scatter", [12 * 25_016, 12 * 25_000])]
)
def test_a_sum_among_four_machines_takes_at_most_one_round_trip(monkeypatch, method, delays):
    """Each of the 12 first messages comes with 16 bytes about the link."""
    monkeypatch.setattr(peer_sums, "choose_all_reduce", lambda *_: (method, 0.0))
    with closing_peers("1234") as peers:
        connect_all([peer.transport.links for peer in peers])
        gate = Gate(monkeypatch)
        sums = [p.begin(p.transport.all_reduce, torch.ones(25_000)) for p in peers]
        for payload_bytes in delays:
            gate.pass_one_delay(payload_bytes)
        assert all(total_N.eq(4).all() for total_N in results(sums))


@pytest.mark.parametrize("can_share", [True, False])
@pytest.mark.parametrize("size", [2, 4])
def test_sums_on_one_machine_share_memory_if_all_members_can(monkeypatch, size, can_share):
    if not can_share:
        paths, local_path = count(), shared_memory_sums.local_path
        monkeypatch.setattr(
            shared_memory_sums,
            "local_path",
            lambda key: None if next(paths) == 1 else local_path(key),
        )
    with closing_peers("1" * size) as peers:
        for numel in (0, 1, 3, 70_001, 600_001):
            rows_MN = torch.randn(size, numel, generator=torch.Generator().manual_seed(0))
            sums = [
                p.begin(p.transport.all_reduce, rows_MN[i].clone()) for i, p in enumerate(peers)
            ]
            assert all(torch.equal(each, sum(rows_MN[1:], rows_MN[0])) for each in results(sums))
        assert all((p.transport.links.moved_bytes < 1000) == can_share for p in peers)
        *staying, leaving = peers
        begun = [p.begin_and_wait(p.transport.all_reduce, torch.ones(9)) for p in staying]
        leaving.transport.leave()
        assert all(isinstance(work.exception(60), Aborted) for work in begun)


def test_vectors_of_different_lengths_abort_in_shared_memory():
    with closing_peers("111") as peers:
        begun = [
            p.begin(p.transport.all_reduce, torch.ones(1 + i // 2)) for i, p in enumerate(peers)
        ]
        assert all(isinstance(work.exception(60), Aborted) for work in begun)


def test_agents_that_share_a_machine_add_no_traffic_between_machines():
    with closing_peers("11122") as peers:
        results([p.begin(p.transport.all_reduce, torch.ones(100_000)) for p in peers])
        assert [p.transport.links.moved_bytes for p in peers[1:3]] == [2 * 400_000] * 2
        assert peers[0].transport.links.moved_bytes < 2 * 400_000 * 3 + 100


def test_an_unreachable_agent_is_named_by_every_later_operation(monkeypatch):
    monkeypatch.setattr(peer_link, "CONNECT_S", 0.1)
    monkeypatch.setattr(PeerLinks.__init__, "__defaults__", (True, "", 0.0))
    with closing_peers("12", forms=False) as (ann, bob), ExitStack() as stack:
        contacts = ann.transport.contact, behind_nat(bob.transport.links, stack)
        ann.transport.form(1, (ann.name, bob.name), ann.name, contacts)
        for operation in (ann.transport.all_reduce, ann.transport.all_gather):
            with pytest.raises(PeerUnreachable) as caught:
                operation(torch.ones(1))
            assert caught.value.peer == bob.name
