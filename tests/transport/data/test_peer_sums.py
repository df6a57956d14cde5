"""Collective operations among agents on several machines, for which loopback addresses stand."""

import pytest
import torch

from coterie.errors import Aborted
from coterie.transport.data import peer_sums
from coterie.transport.data.peer_tensors import SLICE_BYTES
from tests.transport.data.test_process_group import Peer, form, results


@pytest.fixture(params=[2, 3, 5])
def hosts(request):
    """The first two agents share a machine, unless there are only two."""
    numbers = (1, 2) if request.param == 2 else (1, *range(1, request.param))
    peers = [Peer(f"127.0.0.{number}", f"agent-{i}") for i, number in enumerate(numbers)]
    form(peers)
    yield peers
    for peer in peers:
        peer.close()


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
