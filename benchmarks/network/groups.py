"""Measures groups of peers on links with latency.

Each peer is a forked process that uses the agents' transport directly, because hundreds of whole
agents would not fit on one machine.
"""

from __future__ import annotations

import gc
import os
import resource
import signal
import tempfile
import time
import traceback
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from multiprocessing.connection import Connection, Pipe
from statistics import median
from typing import Any, NoReturn

import torch

from benchmarks.network.commands import ROUND_TRIP_S
from benchmarks.network.faults import MBIT
from benchmarks.testbed import Host, IsolatedBed, isolated_bed, round_trip_s
from coterie.cluster.transport.control.channel import Inbox
from coterie.cluster.transport.data.process_group import PeerToPeerTransport
from coterie.errors import Aborted

MAX_HOSTS = 8  # Linux has room for only 1,024 neighbours in all its namespaces.
MAX_OPEN_FILES = 1024
SUM_BYTES = 100_000
LONG_ROUND_TRIP_S = 1.0
TIMEOUT_S = 120.0


class Peer:
    """The operations that one process carries out on request."""

    def __init__(self, rank: int, address: str) -> None:
        self._rank, self._transport = rank, PeerToPeerTransport(address, Inbox())
        self._size = 0

    def contact(self) -> str:
        return self._transport.contact

    def regroup(self, version: int, contacts: tuple[str, ...]) -> None:
        """Form a group, and gather a value from every member, as agents do before they continue."""
        self._size = len(contacts)
        self._transport.form(version, tuple(map(str, range(self._size))), str(self._rank), contacts)
        gathered = self._transport.all_gather(torch.tensor([self._rank]))
        assert torch.cat(gathered).tolist() == list(range(self._size))

    def all_reduce(self) -> None:
        total_N = self._transport.all_reduce(torch.full((SUM_BYTES // 4,), float(self._rank)))
        assert total_N.eq(sum(range(self._size))).all()

    def greet_first(self, contacts: tuple[str, ...]) -> None:
        """Connect rank 0 with all other peers, and exchange a message on each link."""
        links, others = self._transport.links, contacts[:1] if self._rank else contacts[1:]
        links.introduce(others)
        for echo in [links.echo(contact, 1000) for contact in others]:
            assert len(echo.result()) == 1000

    def count_open_files(self) -> int:
        return len(os.listdir("/proc/self/fd"))


class Group:
    """Tells all peers to carry out an operation, and times it until the last one has finished."""

    def __init__(self, bed: IsolatedBed, pipes: list[Connection]) -> None:
        self.bed, self._pipes, self._version = bed, pipes, 0
        self.contacts = tuple(self.call("contact"))

    def call(self, *request: Any) -> list[Any]:
        for pipe in self._pipes:
            pipe.send(request)
        results = []
        for pipe in self._pipes:
            results.append(pipe.recv() if pipe.poll(TIMEOUT_S) else Aborted("a peer hangs"))
            if isinstance(results[-1], Aborted):
                raise results[-1]
        return results

    def regroup_s(self) -> float:
        self._version += 1
        return self.time_s("regroup", self._version, self.contacts)

    def time_s(self, *request: Any) -> float:
        start_s = time.perf_counter()
        self.call(*request)
        return time.perf_counter() - start_s

    def row(self, figure: str, ours_s: float) -> dict[str, Any]:
        trip_s = round_trip_s(self.bed, "h0", "h1", repeats=3)
        return {"figure": f"{figure}, ms", "ours": 1e3 * ours_s, "tcp": 1e3 * trip_s}


@contextmanager
def started(num_peers: int, spreads: bool = False) -> Iterator[Group]:
    """Start peers on hosts that are 150 ms apart. Peers beyond eight share the last host.

    With `spreads`, they share all hosts but the first. The pings among 64 peers that are spread
    out overload two cores.
    """
    names = [f"h{number}" for number in range(min(num_peers, MAX_HOSTS))]
    with ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        hosts = [Host(name, mbit=MBIT, delay_s=ROUND_TRIP_S / 4) for name in names]
        bed, pipes = stack.enter_context(isolated_bed(hosts)), []
        for rank in range(num_peers):
            near, far = Pipe()
            shared = names[1 + rank % (len(names) - 1)] if spreads else names[-1]
            if (pid := os.fork()) == 0:
                _serve(bed, names[rank] if rank < len(names) else shared, rank, far, folder)
            stack.callback(os.waitpid, pid, 0)
            stack.callback(os.kill, pid, signal.SIGKILL)
            pipes.append(stack.enter_context(near))
            far.close()
        yield Group(bed, pipes)


@contextmanager
def connected(num_peers: int) -> Iterator[Group]:
    """Start peers, and form their first group, which opens the connections."""
    with started(num_peers) as group:
        group.regroup_s()
        yield group


def _serve(bed: IsolatedBed, host: str, rank: int, pipe: Connection, folder: str) -> NoReturn:
    try:
        gc.freeze()  # Collecting the parent's files would close descriptors that are used again.
        os.closerange(3, pipe.fileno())
        os.closerange(pipe.fileno() + 1, resource.getrlimit(resource.RLIMIT_NOFILE)[0])
        resource.setrlimit(resource.RLIMIT_NOFILE, (MAX_OPEN_FILES, MAX_OPEN_FILES))
        tempfile.tempdir = folder
        torch.set_num_threads(1)
        with bed.inside(host):
            peer = Peer(rank, bed.address_of(host))
            while True:
                operation, *arguments = pipe.recv()
                pipe.send(getattr(peer, operation)(*arguments))
    except Exception:
        pipe.send(Aborted(f"Peer {rank} failed: {traceback.format_exc()}"))
    finally:
        os._exit(1)


def regrouping(num_peers: int) -> Iterator[dict[str, Any]]:
    with connected(num_peers) as group:
        figure = f"Forming a group of {num_peers} again"
        yield group.row(f"{figure} at 150 ms", median(group.regroup_s() for _ in range(3)))
        # All peers share this machine's cores, which matters less beside a long round trip.
        for name in list(group.bed.hosts):
            group.bed.change_link(name, delay_s=LONG_ROUND_TRIP_S / 4)
        yield group.row(f"{figure} at 1 s", median(group.regroup_s() for _ in range(3)))


def all_reduce() -> Iterator[dict[str, Any]]:
    with connected(4) as group:
        times_s = [group.time_s("all_reduce") for _ in range(20)]
        # The first sums include TCP's slow start.
        yield group.row("An all-reduce of 100 kB among four", median(times_s[5:]))


def many_peers() -> Iterator[dict[str, Any]]:
    with started(256, spreads=True) as group:
        group.call("greet_first", group.contacts)
        num_files = group.call("count_open_files")[0]
    yield {"figure": "Open files of a peer with 255 links", "ours": num_files, "tcp": None}
