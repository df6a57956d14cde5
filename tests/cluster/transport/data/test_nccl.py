"""Which sums NCCL is given, and what happens where it fails: NCCL and CUDA are stand-ins here.

Members are threads of one process, each with its own transport; Gloo and its sockets are real.
"""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from types import SimpleNamespace
from typing import Any, ClassVar

import pytest
import torch
import torch.distributed as dist
from torch import Tensor

from coterie.cluster.transport.data.nccl import NcclGroup
from coterie.errors import Aborted
from tests.support.process_groups import DEADLINE_S, NEWS, Peer, results

OWN = ("cuda 1", "cuda 2")


class OnGpu(Tensor):
    """A tensor that says it is on the second GPU, while Gloo finds its values in main memory."""

    is_cuda = True
    is_cpu = False
    device = torch.device("cuda", 1)


class Nccl:
    """One member of a group that sums by Gloo."""

    made: ClassVar[list[Nccl]] = []
    summed: ClassVar[list[int]] = []
    broken_ranks: ClassVar[set[int]] = set()

    class Options:
        config = SimpleNamespace(blocking=1)

    def __init__(self, store: Any, rank: int, size: int, options: Any) -> None:
        assert not options.config.blocking
        assert options._timeout.days, "A slow agent may take hours."
        if rank in self.broken_ranks:
            raise RuntimeError("ncclSystemError")
        gloo_options = dist.ProcessGroupGloo._Options()
        gloo_options._devices = [dist.ProcessGroupGloo.create_device(hostname="127.0.0.1")]
        self.gloo = dist.ProcessGroupGloo(store, rank, size, gloo_options)
        self.was_aborted = threading.Event()
        self.made.append(self)

    def eager_connect_single_device(self, device: torch.device) -> None:
        assert device == OnGpu.device

    def allreduce(self, tensors: list[Tensor]) -> Any:
        assert isinstance(tensors[0], OnGpu)
        self.summed.append(tensors[0].numel())
        work, done = self.gloo.allreduce(tensors), threading.Event()

        def finish() -> None:
            with suppress(RuntimeError):  # The other member may never take part.
                work.wait()
                done.set()

        threading.Thread(target=finish, daemon=True).start()
        return SimpleNamespace(wait=lambda: setattr(Streams.current, "last", (done, self)))

    def abort(self) -> None:
        self.was_aborted.set()


class Event:
    """Comes after a sum, or after its group was aborted."""

    def __init__(self, done: threading.Event, group: Nccl) -> None:
        self.done, self.group = done, group

    def query(self) -> bool:
        return self.done.is_set()

    def synchronize(self) -> None:
        while not self.done.wait(0.01) and not self.group.was_aborted.is_set():
            continue


class Streams:
    """CUDA's streams, each of which waits for the last sum it was told of."""

    current = threading.local()

    def __init__(self, device: torch.device | None = None) -> None:
        assert (device or torch.device("cuda", torch.cuda.current_device())) == OnGpu.device

    def record_event(self) -> Event:
        return Event(*self.current.last)

    @staticmethod
    @contextmanager
    def use(_: Any) -> Iterator[None]:
        yield


@pytest.fixture(autouse=True)
def _cuda(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dist, "is_nccl_available", lambda: True)
    monkeypatch.setattr(dist, "ProcessGroupNCCL", Nccl, raising=False)
    chosen = threading.local()  # As in CUDA, each new thread starts on the first GPU.
    monkeypatch.setattr(torch.cuda, "current_device", lambda: getattr(chosen, "index", 0))
    monkeypatch.setattr(torch.cuda, "set_device", lambda gpu: setattr(chosen, "index", gpu.index))
    monkeypatch.setattr(torch.cuda, "Stream", Streams)
    monkeypatch.setattr(torch.cuda, "stream", Streams.use)
    for name in ("NCCL_SOCKET_IFNAME", *NCCL_SETTINGS):
        monkeypatch.delenv(name, raising=False)
    for recorded in (Nccl.made, Nccl.summed, Nccl.broken_ranks):
        recorded.clear()


NCCL_SETTINGS = ("TORCH_NCCL_ASYNC_ERROR_HANDLING", "TORCH_NCCL_NONBLOCKING_TIMEOUT")


@pytest.fixture
def pair() -> Iterator[list[Peer]]:
    peers = [Peer(name="ann"), Peer(name="bob")]
    yield peers
    for peer in peers:
        peer.close()


def form(pair: list[Peer], devices: tuple[str, ...], number: int = 1) -> None:
    contacts = tuple(peer.transport.contact for peer in pair)
    names = ("ann", "bob")
    results([p.begin(p.transport.form, number, names, p.name, contacts, devices) for p in pair])


def total(pair: list[Peer], size: int = 3) -> list[list[float]]:
    vectors = [torch.ones(size).as_subclass(OnGpu) for _ in pair]
    sums = [p.begin(p.transport.all_reduce, v) for p, v in zip(pair, vectors, strict=True)]
    assert all(a is b for a, b in zip(results(sums), vectors, strict=True)), "in place"
    return [vector_N.tolist() for vector_N in vectors]


def test_gpus_are_summed_by_nccl_and_all_else_in_main_memory(pair: list[Peer]) -> None:
    form(pair, OWN)
    assert total(pair) == [[2.0] * 3] * 2
    assert sorted(Nccl.summed) == [1, 1, 3, 3], "a probe comes first"
    results([p.begin(p.transport.all_reduce, torch.ones(5)) for p in pair])
    assert 5 not in Nccl.summed


@pytest.mark.skipif(sys.platform != "linux", reason="Only Linux has several loopback addresses.")
@pytest.mark.parametrize("encrypts", [True, False])
def test_nccl_joins_two_machines_only_without_encryption(
    encrypts: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("coterie.cluster.transport.data.nccl.interface_of", lambda address: "lo")
    pair = [Peer("127.0.0.1", "ann", encrypts), Peer("127.0.0.2", "bob", encrypts)]
    with closing(pair[0]), closing(pair[1]):
        form(pair, OWN)
        assert total(pair) == [[2.0] * 3] * 2
    assert bool(Nccl.summed) != encrypts


def test_nccl_listens_on_the_agents_interface_alone(pair: list[Peer]) -> None:
    form(pair, OWN)
    total(pair)
    assert os.environ["NCCL_SOCKET_IFNAME"] == "=lo"


@pytest.mark.parametrize("devices", [("cuda 1", "cuda 1"), ("cuda 1", "cpu"), ()])
def test_gpus_that_are_shared_or_missing_are_summed_in_main_memory(
    pair: list[Peer], devices: tuple[str, ...]
) -> None:
    form(pair, devices)
    assert total(pair) == [[2.0] * 3] * 2
    assert not Nccl.made


def test_streamed_gradients_are_summed_by_nccl(pair: list[Peer]) -> None:
    form(pair, OWN)

    def stream(peer: Peer) -> list[Tensor]:
        sums = peer.transport.stream_all_reduce()
        for size in (4, 2):
            sums.add(torch.ones(size).as_subclass(OnGpu))
        return sums.finish()

    for summed in results([p.begin(stream, p) for p in pair]):
        assert [part.tolist() for part in summed] == [[2.0] * 4, [2.0] * 2]
    assert {4, 2} < set(Nccl.summed)


def test_where_nccl_fails_on_one_member_all_use_main_memory_from_then_on(
    pair: list[Peer], capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("coterie.cluster.transport.data.nccl.CONNECT_TIMEOUT_S", 0.1)
    Nccl.broken_ranks.add(1)
    form(pair, OWN)
    assert total(pair) == [[2.0] * 3] * 2
    assert "NCCL failed, so GPUs use main memory: " in capfd.readouterr().err
    Nccl.broken_ranks.clear()
    Nccl.made.clear()
    form(pair, OWN, number=2)
    assert total(pair) == [[2.0] * 3] * 2
    assert not Nccl.made


def test_an_urgent_message_ends_a_sum_and_frees_the_gpu(pair: list[Peer]) -> None:
    ann, bob = pair
    form(pair, OWN)
    total(pair)
    waits = ann.begin_and_wait(ann.transport.all_reduce, torch.ones(3).as_subclass(OnGpu))
    ann.inbox.put(NEWS)
    with pytest.raises(Aborted):
        waits.result(DEADLINE_S)
    ann.begin(ann.transport.leave).result(DEADLINE_S)
    own = next(group for group in Nccl.made if group.gloo.rank() == 0)
    assert own.was_aborted.wait(DEADLINE_S)
    assert isinstance(bob.transport._nccl_groups["ann", "bob"], NcclGroup)


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["an error of NCCL", "a lost link"])
def test_a_sum_that_cannot_finish_is_aborted(
    pair: list[Peer], monkeypatch: pytest.MonkeyPatch, cause: str
) -> None:
    monkeypatch.setattr("coterie.cluster.transport.data.process_group.NCCL_POLL_S", 0.01)
    monkeypatch.setattr("coterie.cluster.transport.data.peer_link.CONNECT_S", 0.1)
    ann, bob = pair
    form(pair, OWN)
    total(pair)
    waits = ann.begin_and_wait(ann.transport.all_reduce, torch.ones(3).as_subclass(OnGpu))
    if cause == "a lost link":
        bob.transport.links.close()
    else:
        error = SimpleNamespace(name="COMM_ERROR")
        monkeypatch.setattr(Nccl, "get_error", lambda _: error, raising=False)
    with pytest.raises(Aborted, match="NCCL reports COMM_ERROR" if "NCCL" in cause else None):
        waits.result(DEADLINE_S)


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["an urgent message", "a lost link"])
def test_a_script_that_waits_for_the_gpu_is_freed_and_its_sums_are_discarded(
    pair: list[Peer], monkeypatch: pytest.MonkeyPatch, cause: str
) -> None:
    monkeypatch.setattr("coterie.cluster.transport.data.process_group.NCCL_POLL_S", 0.01)
    monkeypatch.setattr("coterie.cluster.transport.data.peer_link.CONNECT_S", 0.1)
    ann, bob = pair
    form(pair, OWN)
    total(pair)
    has_begun = threading.Event()

    def backward() -> Any:
        sums = ann.transport.stream_all_reduce()
        sums.add(torch.ones(3).as_subclass(OnGpu))
        has_begun.set()
        Streams(OnGpu.device).record_event().synchronize()  # as `torch.cuda.synchronize()` does
        sums.add(torch.ones(2).as_subclass(OnGpu))
        return sums

    running = ann.begin(backward)
    assert has_begun.wait(DEADLINE_S)
    if cause == "a lost link":
        bob.transport.links.close()
    else:
        ann.inbox.put(NEWS)
    sums = running.result(DEADLINE_S)
    with pytest.raises(Aborted):
        ann.begin(sums.finish).result(DEADLINE_S)
    assert 2 not in Nccl.summed
