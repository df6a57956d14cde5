"""The operations of Coterie's backend. Threads are the ranks, and loopback addresses the hosts."""

import gc
import weakref
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from torch.distributed import ReduceOp

from coterie.cluster.transport.data.peer_channel import PeerChannel
from coterie.cluster.transport.data.peer_links import PeerLinks
from coterie.scripts.ranks.backend import staging
from coterie.scripts.ranks.backend.group import CoterieGroup
from coterie.scripts.ranks.backend.session import Session

SOON, PATIENT = timedelta(milliseconds=20), timedelta(minutes=1)


def on_all(items, call):
    with ThreadPoolExecutor(len(items)) as threads:
        return list(threads.map(call, range(len(items)), items))


@pytest.fixture
def connect():
    opened, all_links = [], []

    def connect(hosts):
        def create(rank, host):
            all_links.append(links := PeerLinks(f"127.0.0.{host}"))
            return CoterieGroup(Session(links, store, rank, len(hosts), PATIENT), store)

        store = dist.HashStore()
        opened.extend(groups := on_all(hosts, create))
        return groups

    yield connect
    for group in opened:
        group.abort()
    for links in all_links:
        links.close(delivers=False)


def rooted(root, op=ReduceOp.SUM):
    return SimpleNamespace(rootRank=root, reduceOp=op)


@pytest.mark.slow
@pytest.mark.parametrize("hosts", ["1", "111", "12", "12132"])
@pytest.mark.parametrize(("length", "stride"), [(0, 1), (1, 2), (5, 1), (5001, 2), (270_001, 1)])
def test_collectives(connect, hosts, length, stride):
    size, root = len(hosts), len(hosts) - 1
    values_RRN = torch.randint(99, (size, size, length))
    total_RN = values_RRN.sum(0)

    def run(rank, group):
        def own():
            return torch.empty(size, length, stride).long()[..., 0].copy_(values_RRN[rank])

        def check(work, actual, expected):
            work.wait()
            assert torch.equal(actual, expected)

        x = own()
        check(group.allreduce([y := own()]), y, total_RN)
        check(group.allreduce_coalesced([*(y := own())]), y, total_RN)
        check(group.broadcast([y := own()], rooted(root)), y, values_RRN[root])
        check(group.reduce([y := own()], rooted(root)), y, total_RN if rank == root else x)
        check(group.allgather([[*(y := own())]], [x[0]]), y, values_RRN[:, 0])
        check(group._allgather_base(y := own(), y[rank]), y, values_RRN.diagonal().T)
        check(group.reduce_scatter([y[0]], [[*x]]), y[0], total_RN[rank])
        check(group._reduce_scatter_base((y := own())[0], y), y[0], total_RN[rank])
        check(group.alltoall([*y], [*x]), y, values_RRN[:, rank])
        check(group.all_to_all_single(y := own(), y, [], [1] * size), y, values_RRN[:, rank])
        check(group.scatter([y[0]], [[*x]], rooted(root)), y[0], values_RRN[root, rank])
        gathering = group.gather([[*(y := own())]], [x[0]], rooted(root))
        check(gathering, y, values_RRN[:, 0] if rank == root else x)
        check(group.barrier(), x, values_RRN[rank])

    on_all(connect(hosts), run)


@pytest.mark.slow
@pytest.mark.parametrize("length", [2, 20_000])
def test_reduce_operations_and_dtypes(connect, length):
    common = {"SUM": 12, "AVG": 4, "PRODUCT": 48, "MIN": 2, "MAX": 6}
    floats = (torch.half, torch.bfloat16, torch.float, torch.double, torch.float8_e4m3fn)
    cases = dict.fromkeys(floats, common) | {torch.bool: {"SUM": 1, "MIN": 1, "BXOR": 1}}
    for dtype in (torch.int8, torch.uint8, torch.int16, torch.int32, torch.uint32, torch.int64):
        cases[dtype] = common | {"BAND": 0, "BOR": 6, "BXOR": 0}

    def run(rank, group):
        for dtype, results in cases.items():
            for name, expected in results.items():
                tensor = torch.full((length,), 2 + 2 * rank).to(dtype)
                group.allreduce(tensor, getattr(ReduceOp, name)).wait()
                assert tensor.double().eq(expected).all(), (dtype, name)
        op = dist._make_nccl_premul_sum(float(1 + rank))
        assert group.allreduce(torch.ones(length), op).result()[0].eq(6).all()
        assert group.allreduce(torch.full((length,), 1j).conj()).result()[0].eq(-3j).all()

    on_all(connect("112"), run)


def test_tensors_keep_their_properties(connect):
    def run(rank, group):
        group.allreduce(weight := torch.ones(9000, requires_grad=True)).wait()
        assert (weight[0], weight._version) == (2, 0)
        weight.untyped_storage().resize_(0)
        with torch.inference_mode():
            metric = torch.ones(2, 2)
            group.allreduce(metric.T).wait()
        assert group.allreduce(metric).result()[0].eq(4).all()

    on_all(connect("12"), run)


def test_a_device_without_thread_safety_is_written_by_the_caller(connect, monkeypatch):
    monkeypatch.setattr(staging, "THREAD_SAFE_DEVICES", ())

    def run(rank, group):
        group.allreduce(tensor := torch.ones(2, 2).T)
        assert tensor.eq(2).all()
        work = group.recv([tensor], 1 - rank)
        group.send([tensor + 1], 1 - rank).wait()
        group.barrier().wait()
        assert tensor.eq(2).all()
        assert work.get_future().wait()[0].eq(3).all()

    on_all(connect("12"), run)


def test_a_collective_sees_the_staged_output_of_an_unfinished_one(connect):
    def run(rank, group):
        tensor = torch.ones(2, 2).T
        works = [group.allreduce(tensor) for _ in range(5)]
        assert works[-1].result()[0].eq(32).all()

    on_all(connect("12"), run)


@pytest.mark.parametrize("length", [1, 100_000])
def test_messages_are_matched_by_tag_and_sender(connect, length):
    first, second, third = connect("112")
    tags = (5, 5, 6)
    sends = [first.send([torch.full((length,), i)], 2, tag) for i, tag in enumerate(tags)]
    target = torch.zeros(length).long()
    assert [int(third.recv([target], 0, tag).result()[0][-1]) for tag in tags[::-1]] == [2, 0, 1]
    assert all(work.wait() for work in sends)
    first.shutdown()
    work = third.recv_anysource([target], 5)
    second.send([target + 8], 2, 5).wait()
    assert (work.wait(), work._source_rank(), target[0]) == (True, 1, 9)


@pytest.mark.parametrize(
    "odd",
    [
        lambda group: group.barrier(),
        lambda group: group.allreduce(torch.ones(1 << 20)),
        lambda group: group.allreduce(torch.ones(4).int()),
        lambda group: group.allreduce(torch.ones(4), ReduceOp.MAX),
        lambda group: group.broadcast(torch.ones(4), 1),
        lambda group: group.allreduce_coalesced([*torch.ones(50)]),
    ],
)
def test_a_mismatch_raises_on_every_rank_and_ever_after(connect, odd):
    def run(rank, group):
        work = odd(group) if rank == 1 else group.allreduce(torch.ones(4))
        for wait in (work.get_future().wait, work.wait, work.is_completed, group.barrier().wait):
            with pytest.raises(RuntimeError, match=r"called all_reduce\(float32\[4\], SUM\)"):
                wait()
        assert not isinstance(work.exception(), dist.DistError)

    on_all(connect("112"), run)


def test_parts_and_messages_of_the_wrong_size_raise(connect):
    def run(rank, group):
        with pytest.raises(RuntimeError, match="rank 0 sends 4 bytes, but rank 1 expects 8"):
            group.alltoall([*torch.ones(2, 1 + rank)], [*torch.ones(2, 1 + rank)]).wait()

    on_all(connect("12"), run)
    first, second = connect("12")
    sending = first.send([torch.ones(2)], 1)
    with pytest.raises(RuntimeError, match="sent 8 bytes"):
        second.recv([torch.ones(3)], 0).wait()
    with pytest.raises(RuntimeError, match="Another rank has failed"):
        sending.wait()


@pytest.mark.parametrize("is_lost", [True, False])
@pytest.mark.parametrize(
    "start",
    [
        lambda group: group.allreduce(torch.ones(1)),
        lambda group: group.send([torch.ones(9000)], 1),
        lambda group: group.recv_anysource([torch.ones(1)]),
    ],
)
def test_a_lost_or_absent_rank_raises(connect, start, is_lost):
    first, second = connect("12")
    first.set_timeout(PATIENT if is_lost else SOON)
    work = start(first)
    if is_lost:
        second.abort()
    with pytest.raises(dist.DistBackendError, match="Another rank" if is_lost else "time-out"):
        work.wait()


def test_a_monitored_barrier_names_the_missing_ranks(connect):
    with pytest.raises(RuntimeError, match=r"the ranks \[1, 2\] did not arrive"):
        connect("112")[0].monitored_barrier(SOON)


@pytest.mark.parametrize(("length", "num_messages"), [(1, 2), (100_000, 6)])
def test_further_ranks_add_no_messages_between_hosts(connect, monkeypatch, length, num_messages):
    crossings, send = [], PeerChannel.send

    def counted(channel, peer, *args):
        crossings.append(channel.hosts[peer] != channel.hosts[channel.rank])
        return send(channel, peer, *args)

    monkeypatch.setattr(PeerChannel, "send", counted)
    on_all(connect("11122"), lambda _, group: group.allreduce(torch.ones(length)).wait())
    assert sum(crossings) == num_messages


def test_tensors_are_released_without_the_garbage_collector(connect, request):
    def run(rank, group):
        group.allreduce(tensor := torch.ones(9000)).get_future().wait()
        (group.recv if rank else group.send)([tensor], 1 - rank).wait()
        group.shutdown()
        return weakref.ref(tensor)

    gc.disable()
    request.addfinalizer(gc.enable)
    assert [ref() for ref in on_all(connect("12"), run)] == [None, None]
