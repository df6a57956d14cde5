"""Creates a testbed of unequal hosts on one machine, for the duration of a `with` block.

    with testbed([Host("fast"), Host("slow", cores=0.25, mbit=10)]) as bed:
        program = bed.run("slow", [sys.executable, "agent.py", bed.address])

Each testbed has a slot number, which appears in the name of everything it creates. A socket
reserves the slot until both the owner and its watcher have exited. Several testbeds can therefore
run at once, and leftovers of a dead owner can be recognised.
"""

from __future__ import annotations

import math
import os
import re
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, replace
from typing import IO, Any

from benchmarks.testbed import leftovers
from benchmarks.testbed.figures import SECONDS, TOLERANCE, Figure, check
from benchmarks.testbed.links import (
    MAX_HOSTS,
    NUM_SLOTS,
    BedError,
    Links,
    LoopbackLinks,
    NamespaceLinks,
    Traffic,
    address,
    is_free,
    subnet,
    why_unshaped,
)
from benchmarks.testbed.shares import GroupShare, Share, group_parents, make_shares
from coterie.machine.limits.throttle import can_throttle

Target = int | IO[Any] | None
QUEUE_S = 0.2


@dataclass(frozen=True)
class Host:
    """A host's cores and its link rate in each direction. None means no limit.

    The other fields need an isolated testbed, and apply in each direction. A packet takes `delay_s`
    and up to `jitter_s` more, and is lost with the probability `loss`. It is dropped if it would
    wait longer than `queue_s` for the link.

    >>> Host("slow", cores=0.25, mbit=10).needs_isolation, Host("far", delay_s=0.01).needs_isolation
    (False, True)
    """

    name: str
    cores: float | None = None
    mbit: float | None = None
    delay_s: float = 0.0
    jitter_s: float = 0.0
    loss: float = 0.0
    queue_s: float = QUEUE_S
    behind_nat: bool = False

    def __post_init__(self) -> None:
        if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9_-]{0,63}", self.name):
            raise BedError(
                f"The host name {self.name!r} is invalid. Use only letters, digits, _ and -."
            )
        for what, value in (("cores", self.cores), ("mbit", self.mbit)):
            if value is not None and not 0 < value < math.inf:
                raise BedError(f"{what} must be above 0, but is {value}. Use None for no limit.")
        if not (min(self.delay_s, self.jitter_s, self.queue_s) >= 0 and 0 <= self.loss <= 1):
            raise BedError(f"{self} is invalid. Use times of at least 0, and a loss from 0 to 1.")

    @property
    def needs_isolation(self) -> bool:
        return self != Host(self.name, self.cores, self.mbit)


class Bed:
    """A running testbed, created by `testbed`.

    Hosts reach the owning process at `address`. Methods raise KeyError for an unknown host, and
    BedError for anything that the machine does not support.
    """

    def __init__(self, name: str, hosts: Sequence[Host], links: Links, enforced: bool) -> None:
        self.name = name
        self.hosts = {host.name: host for host in hosts}
        self.links = links
        self.address = address(links.subnet, None)
        self._enforced = enforced
        self._shares: dict[str, Share] = {}
        self._running: list[subprocess.Popen[str]] = []

    @property
    def reservations(self) -> tuple[str, ...]:
        """Descriptions of the limits that are not enforced on this machine."""
        links = f"link rates are not limited: {self.links.unshaped}"
        shares = "programs limit their cores themselves: no control groups can be written"
        limitations = ((self.links.unshaped, links), (not self._enforced, shares))
        return tuple(text for applies, text in limitations if applies)

    def build(self) -> None:
        self._shares = make_shares(
            self.name, {host.name: host.cores for host in self.hosts.values()}, self._enforced
        )
        self.links.build({host.name: host.mbit for host in self.hosts.values()})

    def address_of(self, host: str) -> str:
        return address(self.links.subnet, list(self.hosts).index(self.hosts[host].name))

    def inside(self) -> AbstractContextManager[None]:
        """Put the sockets and processes that the block creates on the network of `address`."""
        return nullcontext()

    def run(
        self,
        host: str,
        argv: Sequence[str],
        env: Mapping[str, str] | None = None,
        stdout: Target = None,
        stdin: Target = subprocess.DEVNULL,
        stderr: Target = None,
    ) -> subprocess.Popen[str]:
        """Start a program on a host, within the host's limits.

        By default it gets one OpenMP thread, and Gloo uses the host's link. It is killed with the
        testbed.
        """
        program = subprocess.Popen(
            [*self._enter(host), *argv],
            env={**self._environment(host), **(env or {})},
            stdin=stdin,
            stdout=stdout,
            stderr=stderr,
            text=True,
            start_new_session=True,
        )
        self._shares[host].started(program.pid)
        self._running.append(program)
        return program

    def move_in(self, host: str) -> None:
        """Move this process into a host's control group, if the host has one."""
        if isinstance(share := self._shares[host], GroupShare):
            share.move_in()

    def change(self, host: str, *, mbit: float | None = None, cores: float | None = None) -> None:
        """Change a host's link rate or cores, including for running programs."""
        old = self.hosts[host]
        new = replace(
            old,
            cores=old.cores if cores is None else cores,
            mbit=old.mbit if mbit is None else mbit,
        )
        if mbit is not None:
            self.links.shape(host, mbit)
        if cores is not None:
            self._shares[host].change(cores)
        self.hosts[host] = new

    def favour(self, host: str) -> None:
        """Give a host priority over other load, since a quota alone is only an upper limit."""
        self._shares[host].favour()

    def cut(self, host: str) -> None:
        """Cut a host's link without notifying either side."""
        self._switch(host, "down")

    def mend(self, host: str) -> None:
        """Restore a host's link at its previous rate."""
        self._switch(host, "up")

    def confine(self, host: str, port: int) -> None:
        """Block all outgoing TCP from a host, except to one port."""
        self.links.confine(self.hosts[host].name, port)

    def bytes(self) -> dict[str, Traffic]:
        """Return the total traffic of each host."""
        return self.links.traffic()

    def cpu_seconds(self, host: str) -> float:
        """Return the CPU seconds of a host's programs, including those that have exited."""
        return self._shares[host].cpu_seconds()

    def throttled(self, host: str) -> int:
        """Return the number of periods in which a host used up its quota."""
        return self._shares[host].num_throttled()

    def check(self, tolerance: float = TOLERANCE, seconds: float = SECONDS) -> tuple[Figure, ...]:
        """Measure links and cores, and raise BedOff if one deviates by more than `tolerance`."""
        return check(self, tolerance, seconds)

    def await_end(self) -> None:
        for program in self._running:
            program.wait(leftovers.PATIENCE_S)

    def _enter(self, host: str) -> list[str]:
        return [*self._shares[host].enter(), *self.links.enter(host)]

    def _environment(self, host: str) -> dict[str, str]:
        known = {
            "OMP_NUM_THREADS": "1",
            "GLOO_SOCKET_IFNAME": self.links.device,
            "RES_OPTIONS": "timeout:1 attempts:1",  # torch queries name servers, and there is none
            leftovers.MARK: self.name,
        }
        return {**os.environ, **known, **self._shares[host].environment()}

    def _switch(self, host: str, state: str) -> None:
        self.links.switch(self.hosts[host].name, state)


@contextmanager
def testbed(hosts: Sequence[Host]) -> Iterator[Bed]:
    """Create a testbed, and remove it however the block ends.

    Without root, hosts are loopback addresses, and `Bed.reservations` lists the limits that do not
    apply. Raises BedError if it cannot be built, and JobError if the machine has too few cores.
    """
    check_names(hosts)
    if any(host.needs_isolation for host in hosts):
        raise BedError("This testbed has no delay, jitter, loss, queue or NAT. Use `isolated_bed`.")
    names, why = [host.name for host in hosts], why_unshaped()

    def create(name: str, enforced: bool) -> Bed:
        links: Links = LoopbackLinks(name, why) if why else NamespaceLinks(name, names)
        return Bed(name, hosts, links, enforced)

    with running(create, shaped=why is None) as bed:
        yield bed


def check_names(hosts: Sequence[Host]) -> None:
    names = [host.name for host in hosts]
    if not 0 < len(set(names)) == len(names) <= MAX_HOSTS:
        raise BedError(f"A testbed needs 1 to {MAX_HOSTS} hosts with different names, not {names}.")


@contextmanager
def running[SomeBed: Bed](
    create: Callable[[str, bool], SomeBed], shaped: bool
) -> Iterator[SomeBed]:
    """Reserve a slot, build the testbed that `create` returns for it, and remove it afterwards."""
    sweep()
    slot, name = claim(shaped)
    with slot:
        watcher = _Watcher(name, slot)
        bed = create(name, can_throttle())
        try:
            bed.build()
            yield bed
        finally:
            watcher.remove_bed()
            bed.await_end()


def sweep() -> tuple[str, ...]:
    """Remove the testbeds whose owners have died, and return their names."""
    parents = group_parents()
    removed = []
    for bed in sorted(leftovers.beds(parents)):
        left = leftovers.find(bed, parents)
        if os.geteuid() != 0 and (left.links or left.namespaces or left.groups):
            continue  # only root can remove what root has created
        slot = _hold(bed)
        if slot is not None:
            with slot:
                leftovers.remove(bed, parents)
            removed.append(bed)
    return tuple(removed)


def claim(shaped: bool) -> tuple[socket.socket, str]:
    """Reserve a free slot whose addresses are not routed, and return its socket and name."""
    routes = _routes() if shaped else []
    for number in range(NUM_SLOTS):
        if is_free(subnet(number, shaped), routes):
            bed = f"{leftovers.BED}{number}"
            slot = _hold(bed)
            if slot is not None:
                return slot, bed
    raise BedError(
        f"None of the {NUM_SLOTS} subnets of 198.18.0.0/16 is free. Close other testbeds."
    )


def _hold(bed: str) -> socket.socket | None:
    """Reserve a slot with an abstract socket, or return None if it is taken."""
    slot = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    try:
        slot.bind(f"\0coterie-testbed/{bed}")
    except OSError:
        slot.close()
        return None
    return slot


class _Watcher:
    """A process that removes the testbed on request, or when its owner dies.

    It also holds the slot, so that the name is not reused before everything is removed.
    """

    def __init__(self, bed: str, slot: socket.socket) -> None:
        self._bed = bed
        words = [sys.executable, "-I", "-S", leftovers.__file__, bed, str(os.getpid())]
        self._process = subprocess.Popen(
            [*words, *map(str, group_parents())],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,
            pass_fds=[slot.fileno()],
        )
        assert self._process.stdout is not None
        if self._process.stdout.readline() != "ready\n":
            raise BedError("The testbed's watcher failed to start. See its output above.")

    def remove_bed(self) -> None:
        """Let the watcher remove everything, or do it in this process if the watcher fails."""
        self._process.communicate()
        if self._process.returncode != 0:
            leftovers.remove(self._bed, group_parents())


def _routes() -> list[str]:
    words = ["ip", "-4", "route", "show", "table", "all"]
    listed = subprocess.run(words, capture_output=True, text=True, check=False).stdout
    found = [re.search(r"(?:^|\s)(default|\d[\d./]+)", line) for line in listed.splitlines()]
    return [match[1] for match in found if match]
