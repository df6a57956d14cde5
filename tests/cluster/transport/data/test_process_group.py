"""The peer-to-peer transport gives correct results, and aborts instead of hanging.

Most members here are threads of one process, each with its own transport; sockets and groups are
real. Legend: N values of a vector, M members.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psutil
import pytest
import torch
from safetensors.torch import load_file, save_file

from coterie.cluster.transport.control.messages import Heartbeat, Stop
from coterie.cluster.transport.data.process_group import PeerToPeerTransport
from coterie.errors import Aborted
from coterie.sync.parser import parse
from coterie.types import Layout, Message, StepContext
from tests.support.process_groups import DEADLINE_S, NEWS, Peer, form, results

NAMES = ("ann", "bob", "cy")


def total(peers: Sequence[Peer], value: float = 1.0) -> list[float]:
    sums = results([p.begin(p.transport.all_reduce, torch.tensor([value])) for p in peers])
    return [vector_N.item() for vector_N in sums]


@pytest.fixture
def peers() -> Iterator[list[Peer]]:
    made = [Peer(name=name) for name in NAMES]
    yield made
    for peer in made:
        peer.close()


@pytest.fixture
def group(peers: list[Peer]) -> list[Peer]:
    form(peers)
    return peers


@pytest.mark.parametrize("size", [1, 2, 1000])
def test_all_reduce_is_bitwise_the_same_on_all(group: list[Peer], size: int) -> None:
    rows_MN = torch.randn(3, size, generator=torch.Generator().manual_seed(size))
    vectors = [row_N.clone() for row_N in rows_MN]
    totals = results(
        [p.begin(p.transport.all_reduce, v) for p, v in zip(group, vectors, strict=True)]
    )
    torch.testing.assert_close(totals[0], rows_MN.sum(0), rtol=0, atol=1e-6)
    for total_N, vector_N in zip(totals, vectors, strict=True):
        assert torch.equal(total_N, totals[0])
        assert total_N is vector_N, "in place"


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.int64, torch.uint8])
def test_all_gather_keeps_the_order_of_ranks(group: list[Peer], dtype: torch.dtype) -> None:
    rows = [torch.arange(rank, rank + 5).to(dtype) for rank in range(3)]
    gathered = results(
        [p.begin(p.transport.all_gather, r) for p, r in zip(group, rows, strict=True)]
    )
    assert [[row.tolist() for row in found] for found in gathered] == [
        [row.tolist() for row in rows]
    ] * 3
    assert all(row.dtype == dtype for found in gathered for row in found)


@pytest.mark.parametrize("dtype", [torch.float32, torch.int64, torch.uint8])
def test_a_vector_is_sent_to_one_member(group: list[Peer], dtype: torch.dtype) -> None:
    ann, _, cy = group
    sent = ann.begin(ann.transport.send, "cy", torch.arange(100).to(dtype))
    taken = cy.begin(cy.transport.receive, "ann", torch.zeros(100, dtype=dtype))
    results([sent])
    assert results([taken])[0].tolist() == list(range(100))


@pytest.mark.parametrize("sizes", [(4, 4, 4), (5, 4, 3), (0, 2, 1)])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.uint8])
def test_all_to_all_sends_part_j_to_member_j(
    group: list[Peer], sizes: tuple[int, ...], dtype: torch.dtype
) -> None:
    parts = {
        p.name: tuple(torch.full((n,), 10 * i + j).to(dtype) for j, n in enumerate(sizes))
        for i, p in enumerate(group)
    }
    received = results([p.begin(p.transport.all_to_all, parts[p.name]) for p in group])
    for j, mine in enumerate(received):
        wanted = [parts[peer.name][j] for peer in group]
        assert [part.tolist() for part in mine] == [part.tolist() for part in wanted]
        assert all(part.dtype == dtype for part in mine)


@pytest.mark.parametrize("shift", [1, 2])
def test_all_members_send_and_receive_at_once(group: list[Peer], shift: int) -> None:
    def swap(place: int, peer: Peer) -> Future[Any]:
        to, origin = group[(place + shift) % 3].name, group[(place - shift) % 3].name
        return peer.begin(peer.transport.send_receive, to, origin, torch.full((50,), float(place)))

    received = results([swap(place, peer) for place, peer in enumerate(group)])
    assert [vector_N[0].item() for vector_N in received] == [(i - shift) % 3 for i in range(3)]


def test_bytes_keep_the_order_of_their_topic_also_after_a_time_out(group: list[Peer]) -> None:
    ann, bob, cy = (peer.transport for peer in group)
    assert bob.receive_from("ann", 0, timeout_s=0.0) is None
    for topic, data in ((1, b"other"), (0, b"first"), (0, bytes(300_000))):
        ann.send_to_others(topic, data)
    for receiver in (bob, cy):
        found = [receiver.receive_from("ann", topic) for topic in (0, 0, 1)]
        assert found == [b"first", bytes(300_000), b"other"]
    ann.leave()
    with pytest.raises(Aborted):
        bob.receive_from("ann", 0)


def test_some_members_can_synchronise_without_the_others(group: list[Peer]) -> None:
    ann, bob, cy = group
    some = ("ann", "cy")
    for _ in range(2):  # a group of some is built once
        begun = [p.begin(p.transport.all_reduce, torch.ones(3), some) for p in (ann, cy)]
        assert [vector_N.tolist() for vector_N in results(begun)] == [[2.0] * 3] * 2
    alone = bob.begin(bob.transport.all_gather, torch.ones(1), ("bob",))
    assert [row.item() for row in results([alone])[0]] == [1.0]


def test_streamed_sums_are_complete_and_in_place(group: list[Peer]) -> None:
    parts = {p.name: [torch.full((n,), float(n)) for n in (3, 1, 2)] for p in group}

    def stream(peer: Peer) -> list[torch.Tensor]:
        sums = peer.transport.stream_all_reduce()
        for part in parts[peer.name]:
            sums.add(part)
        return sums.finish()

    for peer, summed in zip(group, results([p.begin(stream, p) for p in group]), strict=True):
        assert [part.tolist() for part in summed] == [[9.0] * 3, [3.0], [6.0] * 2]
        assert all(map(lambda a, b: a is b, summed, parts[peer.name])), "in place"


def streamed(peer: Peer, parts: list[torch.Tensor], between: bool = False) -> list[torch.Tensor]:
    """Sum parts as a backward pass does, with denormals flushed and perhaps other sums between."""
    can_flush = torch.set_flush_denormal(True)
    sums = peer.transport.stream_all_reduce()
    for part in parts:
        sums.add(part)
        if between:
            assert peer.transport.all_reduce(torch.ones(7)).tolist() == [3.0] * 7
    summed = sums.finish()
    assert (sys.float_info.min / 2 == 0) == can_flush
    return summed


@pytest.mark.parametrize("between", [False, True])
def test_deferred_sums_equal_those_in_the_background(
    group: list[Peer], between: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("coterie.cluster.transport.data.process_group.MAX_DEFERRED_BYTES", 1 << 21)
    for sizes in ([5], [5, 300_000], [5, 300_000, 300_000]):  # The last part is never deferred.
        rows = [[torch.randn(size) for size in sizes] for _ in group]
        for parts in rows:
            parts[0][0] = 1e-41
        expected = [a + b + c for a, b, c in zip(*rows, strict=True)]
        total(group)  # This sets up the shared memory.
        pairs = zip(group, rows, strict=True)
        for summed in results([p.begin(streamed, p, parts, between) for p, parts in pairs]):
            assert all(map(torch.equal, summed, expected))


@pytest.mark.parametrize("cause", ["the membership has changed", "has left"])
def test_a_deferred_sum_can_be_aborted(group: list[Peer], cause: str) -> None:
    ann, bob, cy = group
    total(group)
    sums = ann.transport.stream_all_reduce()
    sums.add(torch.ones(3))
    begun = ann.begin(sums.finish)
    for peer in (bob, cy) if cause == "has left" else ():
        peer.transport.leave()
    if cause != "has left":
        ann.inbox.put(NEWS)
    with pytest.raises(Aborted, match=cause):
        begun.result(DEADLINE_S)
    ann.inbox.get(0)
    form([ann, bob], number=2)
    assert total([ann, bob]) == [2.0, 2.0]


def test_sent_bytes_are_counted(group: list[Peer]) -> None:
    before = [peer.transport.sent_bytes for peer in group]
    results([p.begin(p.transport.all_gather, torch.ones(10)) for p in group])
    assert [p.transport.sent_bytes - b for p, b in zip(group, before, strict=True)] == [40] * 3


def test_a_group_can_have_one_member(peers: list[Peer]) -> None:
    form(peers[:1])
    assert total(peers[:1], 3.0) == [3.0]


def test_a_transport_can_form_several_groups(peers: list[Peer]) -> None:
    for number, members in enumerate((peers, peers[:2], peers[1:], peers[::-1]), start=1):
        form(members, number)
        assert total(members) == [len(members)] * len(members)


def test_collective_operations_need_a_group(peers: list[Peer]) -> None:
    transport = peers[0].transport
    with pytest.raises(Aborted, match="no group"):
        transport.all_reduce(torch.ones(1))
    form(peers)
    transport.leave()
    with pytest.raises(Aborted, match="no group"):
        transport.all_gather(torch.ones(1))


# -- addresses --------------------------------------------------------------------------------


def listening() -> set[tuple[str, int]]:
    connections = psutil.Process().net_connections("tcp")
    return {tuple(c.laddr) for c in connections if c.status == psutil.CONN_LISTEN}


@pytest.mark.parametrize("address", ["127.0.0.1", "127.0.0.2"])
def test_only_the_given_address_is_used(address: str) -> None:
    before = listening()
    made = [Peer(address, name) for name in NAMES[:2]]
    try:
        form(made)
        opened = listening() - before
    finally:
        for peer in made:
            peer.close()
    ports = {peer.transport.contact.partition("#")[0] for peer in made}
    assert ports == {f"{host}:{port}" for host, port in opened}
    assert {host for host, _ in opened} == {address}


def test_a_member_that_comes_late_is_awaited(peers: list[Peer]) -> None:
    *early, late = peers
    form(early, missing=[late])
    sums = [peer.begin_and_wait(peer.transport.all_reduce, torch.ones(1)) for peer in early]
    late.transport.form(1, NAMES, late.name, tuple(peer.transport.contact for peer in peers))
    assert total([late]) == [3.0]
    assert [vector_N.item() for vector_N in results(sums)] == [3.0, 3.0]


# -- aborting ---------------------------------------------------------------------------------


def test_a_new_group_can_be_formed_while_an_abandoned_call_waits(peers: list[Peer]) -> None:
    ann, bob, cy = peers
    form([ann, bob], missing=[cy])
    for peer in (ann, bob):
        waits = peer.begin_and_wait(peer.transport.all_reduce, torch.full((1,), 100.0))
        peer.inbox.put(NEWS)
        assert isinstance(waits.exception(DEADLINE_S), Aborted)
        assert peer.inbox.get(0) == NEWS
    form([ann, bob], 2)
    assert total([ann, bob]) == [2.0, 2.0]


def test_a_new_group_can_be_formed_after_an_abandoned_subgroup(group: list[Peer]) -> None:
    ann, bob, _ = group
    waits = ann.begin_and_wait(
        lambda transport: transport.all_reduce(torch.ones(9), ("ann", "cy")), ann.transport
    )
    ann.inbox.put(NEWS)
    assert isinstance(waits.exception(DEADLINE_S), Aborted)
    assert ann.inbox.get(0) == NEWS
    form([ann, bob], 2)


OPERATIONS: dict[str, Callable[[PeerToPeerTransport], Any]] = {
    "total": lambda transport: transport.all_reduce(torch.ones(1000)),
    "gather": lambda transport: transport.all_gather(torch.ones(1000)),
    "receive": lambda transport: transport.receive("cy", torch.ones(1000)),
}
every_operation = pytest.mark.parametrize("operation", OPERATIONS.values(), ids=OPERATIONS)


@every_operation
def test_an_urgent_message_aborts_a_collective_operation(
    group: list[Peer], operation: Callable[[PeerToPeerTransport], Any]
) -> None:
    """The third member neither answers nor disconnects."""
    ann, bob, _ = group
    begun = [peer.begin_and_wait(operation, peer.transport) for peer in (ann, bob)]
    for peer, waits in zip((ann, bob), begun, strict=True):
        peer.inbox.put(NEWS)
        with pytest.raises(Aborted, match="the membership has changed"):
            waits.result(DEADLINE_S)
        assert peer.inbox.get(0) == NEWS
    form([ann, bob], number=2)
    assert total([ann, bob]) == [2.0, 2.0]


def test_other_messages_do_not_abort(group: list[Peer]) -> None:
    ann, *others = group
    begun = ann.begin_and_wait(ann.transport.all_reduce, torch.ones(1))
    for message in (Heartbeat(), Stop(reason="later"), NEWS.model_copy(update={"at_once": False})):
        ann.inbox.put(message)
    assert total(others) == [3.0, 3.0]
    assert begun.result(DEADLINE_S).item() == 3.0


@every_operation
def test_a_member_that_leaves_aborts_the_others(
    group: list[Peer], operation: Callable[[PeerToPeerTransport], Any]
) -> None:
    *staying, leaving = group
    begun = [peer.begin_and_wait(operation, peer.transport) for peer in staying]
    leaving.transport.leave()
    for waits in begun:
        with pytest.raises(Aborted, match="an agent has left"):
            waits.result(DEADLINE_S)


def test_an_invalid_contact_is_reported_at_once(peers: list[Peer]) -> None:
    with pytest.raises(ValueError, match="of the form host:port#key"):
        peers[0].transport.form(1, ("ann",), "ann", ("nowhere",))


# -- processes --------------------------------------------------------------------------------


class Member:
    """A member in a process of its own."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.process = subprocess.Popen(
            [sys.executable, str(Path(__file__).with_name("member.py"))],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env={**os.environ, "PYTHONPATH": str(Path(__file__).parents[4] / "src")},
        )

    def order(self, **order: Any) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write(json.dumps(order) + "\n")
        self.process.stdin.flush()

    def answer(self) -> Any:
        assert self.process.stdout is not None
        line = self.process.stdout.readline()
        assert line, "it ended, or was killed at the deadline"
        return json.loads(line)


@contextmanager
def _members(num: int) -> Iterator[list[Member]]:
    members = [Member(name) for name in NAMES[:num]]
    watch = threading.Timer(DEADLINE_S, lambda: [m.process.kill() for m in members])
    watch.start()
    try:
        yield members
    finally:
        watch.cancel()
        for member in members:
            member.process.kill()
            member.process.communicate()


def form_of(members: Sequence[Member], group_version: int, contacts: list[str]) -> None:
    names = [member.name for member in members]
    for member in members:
        member.order(
            do="form", version=group_version, members=names, me=member.name, contacts=contacts
        )
    assert [member.answer() for member in members] == [None] * len(members)


SUMMED = ["chain(Reduce())", "chain(Reduce(weighted=False))"]
GATHERED = ["chain(TopK(0.2), Reduce())"]
IN_PARTS = ["chain(ErrorFeedback(Int8(64)), Reduce())", "chain(Reduce(Median()))"]
STRATEGIES = [*SUMMED, *GATHERED, *IN_PARTS]


def expected_result(expression: str, rows_MN: torch.Tensor, weight_M: torch.Tensor) -> torch.Tensor:
    """The result of the strategy's aggregation rule without a transport."""
    strategy, ctx = parse(expression), StepContext(round=1)
    layout = Layout(("w",), (tuple(rows_MN[0].shape),))
    memory = strategy.init(layout, rows_MN[0])
    payloads = [strategy.encode(r, r, memory, layout, ctx)[0] for r in rows_MN]
    rows = [strategy.decode(payload, rows_MN[0], ctx) for payload in payloads]
    met = zip(NAMES, rows, weight_M.tolist(), strict=True)
    return strategy.exchange.combine([Message(*each) for each in met if each[2]])[0]


@pytest.mark.slow
@pytest.mark.processes
def test_processes_agree_with_the_aggregation_rule(tmp_path: Path) -> None:
    weights = {"unequal": [5.0, 1.0, 10.0], "one-idle": [5.0, 0.0, 10.0]}
    generator = torch.Generator().manual_seed(0)
    with _members(3) as members:
        form_of(members, 1, [member.answer() for member in members])
        for case, weight_M in weights.items():
            for size in (1, 10_007):
                rows_MN = torch.randn(3, size, generator=generator)
                given = {"rows_MN": rows_MN, "weight_M": torch.tensor(weight_M)}
                folder = tmp_path / f"{case}-{size}"
                folder.mkdir()
                save_file(given, folder / "rows.safetensors")
                ask = {"do": "agree", "strategies": STRATEGIES, "folder": str(folder)}
                for member in members:
                    member.order(**ask, me=member.name)
                assert [member.answer() for member in members] == [None] * 3
                _check_agreed(folder, **given)


def _check_agreed(folder: Path, rows_MN: torch.Tensor, weight_M: torch.Tensor) -> None:
    agreed = [load_file(folder / f"{name}.safetensors") for name in NAMES]
    for strategy in STRATEGIES:
        mine_N, *others = (each[strategy] for each in agreed)
        assert all(torch.equal(mine_N, other_N) for other_N in others), strategy
        packed_twice = 2 * rows_MN.abs().max().item() / 127 if "Int8" in strategy else 0.0
        expected_N = expected_result(strategy, rows_MN, weight_M)
        torch.testing.assert_close(mine_N, expected_N, rtol=0, atol=1e-6 + packed_twice)
        if strategy in GATHERED:  # sent without loss and combined alike
            assert torch.equal(mine_N, expected_N)


@pytest.mark.processes
def test_survivors_of_a_killed_member_form_a_new_group() -> None:
    with _members(3) as members:
        contacts = [member.answer() for member in members]
        form_of(members, 1, contacts)
        for member in members:
            member.order(do="total", value=1.0)
        assert [(member.answer(), member.answer()) for member in members] == [("begun", 3.0)] * 3
        dead, *survivors = members
        for survivor in survivors:
            survivor.order(do="total", value=1.5)
            assert survivor.answer() == "begun"
        dead.process.send_signal(signal.SIGKILL)
        for survivor in survivors:
            assert survivor.answer().startswith("aborted: an agent has left")
        form_of(survivors, 2, contacts[1:])
        for survivor in survivors:
            survivor.order(do="total", value=1.5)
        for survivor in survivors:
            assert survivor.answer() == "begun"
            assert survivor.answer() == 3.0
