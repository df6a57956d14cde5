"""Draws the faults of a schedule from its seed, and injects them into a testbed."""

from __future__ import annotations

import random
import socket
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass

from benchmarks.testbed import Host, IsolatedBed

FIRST, *WORKERS = "desk", "laptop", "tablet", "attic"
MBIT, DELAY_S = 100, 0.005  # The round trip between two healthy hosts is 20 ms.
CONDITIONS = {"delay": {"delay_s": 0.07}, "jitter": {"jitter_s": 0.1}, "loss": {"loss": 0.05}}
KINDS = (*CONDITIONS, "deep queue", "NAT", "outage", "sleep", "new address", "full disk")
DURATIONS_S = (2, 6, 12, 25)
LONG_OUTAGE_S = 135
EPISODES_PER_SCHEDULE = 3
OVERLAP_PROBABILITY = 0.35
DEEP_QUEUE_MBIT, DEEP_QUEUE_S = 10, 2.0


@dataclass(frozen=True)
class Fault:
    kind: str
    host: str


@dataclass(frozen=True)
class Episode:
    """Faults that begin and end together. A new address lasts beyond the end.

    >>> str(Episode((Fault("sleep", "laptop"), Fault("loss", "desk")), 6))
    'sleep on laptop and loss on desk for 6 s'
    """

    faults: tuple[Fault, ...]
    duration_s: float = 0

    def __str__(self) -> str:
        names = " and ".join(f"{fault.kind} on {fault.host}" for fault in self.faults)
        return f"{names} for {self.duration_s:g} s" if self.duration_s else names


@dataclass(frozen=True)
class Schedule:
    workload: str
    seed: int
    num_hosts: int
    episodes: tuple[Episode, ...]

    def __str__(self) -> str:
        return f"{self.workload}-{self.seed}"


def hosts(num_hosts: int) -> list[Host]:
    return [Host(name, mbit=MBIT, delay_s=DELAY_S) for name in (FIRST, *WORKERS)[:num_hosts]]


def draw(workload: str, seed: int) -> Schedule:
    """Return the schedule of a seed. Even seeds have three hosts, and odd ones have four.

    Faults are dealt from a shuffled deck, so that the seeds 0 to 5 put every kind of fault on a
    worker and on the first machine. Each schedule ends with a new address for a worker.
    """
    generator, num_hosts = random.Random(f"{workload} {seed}"), 3 + seed % 2
    workers = WORKERS[: num_hosts - 1]
    deck = [(kind, is_first) for kind in KINDS for is_first in (False, True)]
    deck_number, start = divmod(seed * EPISODES_PER_SCHEDULE, len(deck))
    random.Random(f"{workload} deck {deck_number}").shuffle(deck)
    episodes = []
    for kind, is_first in deck[start : start + EPISODES_PER_SCHEDULE]:
        faults = [Fault(kind, FIRST if is_first else generator.choice(workers))]
        if generator.random() < OVERLAP_PROBABILITY:
            other_kind = generator.choice([each for each in KINDS if each != kind])
            faults.append(Fault(other_kind, generator.choice([FIRST, *workers])))
        is_instant = [fault.kind for fault in faults] == ["new address"]
        episodes.append(Episode(tuple(faults), 0 if is_instant else generator.choice(DURATIONS_S)))
    if host := {4: generator.choice(workers), 5: FIRST}.get(seed % 8):
        episodes.append(Episode((Fault("outage", host),), LONG_OUTAGE_S))
    episodes.append(Episode((Fault("new address", generator.choice(workers)),)))
    return Schedule(workload, seed, num_hosts, tuple(episodes))


@contextmanager
def injected(bed: IsolatedBed, fault: Fault) -> Iterator[None]:
    """Keep a fault in effect during the block."""
    host, old = fault.host, bed.hosts[fault.host]
    with ExitStack() as undo:
        match fault.kind:
            case "outage":
                bed.cut(host)
                undo.callback(bed.mend, host)
            case "sleep":
                bed.sleep(host)
                undo.callback(bed.wake, host)
            case "full disk":
                bed.fill_disk(host)
                undo.callback(bed.free_disk, host)
            case "new address":
                bed.move(host)
            case "NAT":
                bed.move(host, behind_nat=True)
                undo.callback(bed.move, host, behind_nat=False)
            case "deep queue":
                bed.change(host, mbit=DEEP_QUEUE_MBIT)
                bed.change_link(host, queue_s=DEEP_QUEUE_S)
                undo.callback(bed.change, host, mbit=old.mbit)
                undo.callback(bed.change_link, host, queue_s=old.queue_s)
                undo.enter_context(_download(bed, host))
            case kind:
                bed.change_link(host, **CONDITIONS[kind])
                before = {name: getattr(old, name) for name in CONDITIONS[kind]}
                undo.callback(bed.change_link, host, **before)
        yield


@contextmanager
def _download(bed: IsolatedBed, host: str) -> Iterator[None]:
    """Fill a host's queue with a download. It does not start if the host is offline."""
    is_over = threading.Event()
    with bed.inside():
        server = socket.create_server((bed.address, 0))
    server.settimeout(1.0)

    def send() -> None:
        with suppress(OSError), server, server.accept()[0] as sender:
            sender.settimeout(0.2)
            while not is_over.is_set():
                with suppress(TimeoutError):
                    sender.send(bytes(1 << 16))

    def receive(address: tuple[str, int]) -> None:
        with suppress(OSError), bed.inside(host), socket.create_connection(address, 1.0) as reader:
            while not is_over.wait(0.05):
                with suppress(TimeoutError):
                    reader.recv(1 << 20)

    threads = (
        threading.Thread(target=receive, args=(server.getsockname(),)),
        threading.Thread(target=send),
    )
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        is_over.set()
        for thread in threads:
            thread.join()
