"""Test environments: unequal hosts on one machine, within a `with` block.

    with testbed([Host("fast"), Host("slow", cores=0.25, mbit=10)]) as bed:
        program = bed.run("slow", [sys.executable, "agent.py", bed.address])

Each test environment has a slot: a number in the names of everything it creates. It is reserved by
a socket, which the kernel closes when owner and watcher have both ended. So there can be several
test environments at once, and leftovers of dead owners can be recognised.
"""

from __future__ import annotations

import math
import os
import re
import socket
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from ipaddress import IPv4Network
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
from benchmarks.testbed.shares import Share, group_parents, make_shares
from coterie.machine.throttle import can_throttle

Target = int | IO[Any] | None


@dataclass(frozen=True)
class Host:
    """One host: its cores and the rate of its link in each direction; None is no limit.

    >>> Host("slow", cores=0.25, mbit=10)
    Host(name='slow', cores=0.25, mbit=10)
    """

    name: str
    cores: float | None = None
    mbit: float | None = None

    def __post_init__(self) -> None:
        if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9_-]{0,63}", self.name):
            raise BedError(
                f"expected a name of letters, digits, _ and -, found {self.name!r}; rename it"
            )
        for what, value in (("cores", self.cores), ("mbit", self.mbit)):
            if value is not None and not 0 < value < math.inf:
                raise BedError(f"expected {what} above 0, found {value}; use None for no limit")


class Bed:
    """A running test environment, created by `testbed`.

    At `address`, which has no rate limit, hosts can reach the program that owns it. Methods raise
    KeyError for unknown hosts, and BedError for what the machine does not support.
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
        """Which limits are not enforced here, as text."""
        links = f"link rates are not limited: {self.links.unshaped}"
        shares = "programs limit their cores themselves: no control groups can be written"
        limitations = ((self.links.unshaped, links), (not self._enforced, shares))
        return tuple(text for applies, text in limitations if applies)

    def build(self) -> None:
        """Create control groups and network."""
        self._shares = make_shares(
            self.name, {host.name: host.cores for host in self.hosts.values()}, self._enforced
        )
        self.links.build({host.name: host.mbit for host in self.hosts.values()})

    def address_of(self, host: str) -> str:
        """The address of a host."""
        return address(self.links.subnet, list(self.hosts).index(self.hosts[host].name))

    def run(
        self,
        host: str,
        argv: Sequence[str],
        env: Mapping[str, str] | None = None,
        stdout: Target = None,
        stdin: Target = subprocess.DEVNULL,
        stderr: Target = None,
    ) -> subprocess.Popen[str]:
        """Start a program on a host, within its limits from the start.

        By default it has one OpenMP thread, and Gloo uses the host's link. It has its own session,
        and is killed at the end of the test environment.
        """
        share = self._shares[host]
        known = {
            "OMP_NUM_THREADS": "1",
            "GLOO_SOCKET_IFNAME": self.links.device,
            "RES_OPTIONS": "timeout:1 attempts:1",  # torch queries name servers, and there is none
            leftovers.MARK: self.name,
        }
        program = subprocess.Popen(
            [*share.enter(), *self.links.enter(host), *argv],
            env={**os.environ, **known, **share.environment(), **(env or {})},
            stdin=stdin,
            stdout=stdout,
            stderr=stderr,
            text=True,
            start_new_session=True,
        )
        share.started(program.pid)
        self._running.append(program)
        return program

    def change(self, host: str, *, mbit: float | None = None, cores: float | None = None) -> None:
        """Change the rate or cores of a host, also for running programs; None changes nothing."""
        old = self.hosts[host]
        new = Host(host, old.cores if cores is None else cores, old.mbit if mbit is None else mbit)
        if mbit is not None:
            self.links.shape(host, mbit)
        if cores is not None:
            self._shares[host].change(cores)
        self.hosts[host] = new

    def favour(self, host: str) -> None:
        """Let a host have its cores also beside other load; a quota alone is only a limit."""
        self._shares[host].favour()

    def cut(self, host: str) -> None:
        """Cut a host's link without notifying either side."""
        self._switch(host, "down")

    def mend(self, host: str) -> None:
        """Restore a host's link, with its rate."""
        self._switch(host, "up")

    def confine(self, host: str, port: int) -> None:
        """Add a firewall to a host: TCP can leave it only to this port."""
        self.links.confine(self.hosts[host].name, port)

    def bytes(self) -> dict[str, Traffic]:
        """Bytes sent and received by each host since its creation."""
        return self.links.traffic()

    def cpu_seconds(self, host: str) -> float:
        """CPU-seconds of a host's programs, also of those that have ended."""
        return self._shares[host].cpu_seconds()

    def throttled(self, host: str) -> int:
        """The number of periods in which a host used up its quota."""
        return self._shares[host].num_throttled()

    def check(self, tolerance: float = TOLERANCE, seconds: float = SECONDS) -> tuple[Figure, ...]:
        """Measure links and cores; raises BedOff if one deviates by more than `tolerance`.

        For use before a benchmark; takes about four times `seconds`.
        """
        return check(self, tolerance, seconds)

    def await_end(self, timeout_s: float = leftovers.PATIENCE_S) -> None:
        """Wait for the programs, which have been killed."""
        for program in self._running:
            program.wait(timeout_s)

    def _switch(self, host: str, state: str) -> None:
        self.links.switch(self.hosts[host].name, state)


@contextmanager
def testbed(hosts: Sequence[Host]) -> Iterator[Bed]:
    """A test environment for the duration of a `with` block, removed however that ends.

    Without root, hosts are loopback addresses; `Bed.reservations` lists which limits are not
    enforced. Raises BedError, and JobError if the machine has fewer cores.
    """
    names = [host.name for host in hosts]
    if not 0 < len(set(names)) == len(names) <= MAX_HOSTS:
        raise BedError(f"expected 1 to {MAX_HOSTS} hosts with different names, found {names}")
    sweep()
    why = why_unshaped()
    slot, name = claim(shaped=why is None)
    with slot:
        watcher = _Watcher(name, slot)
        links: Links = LoopbackLinks(name, why) if why else NamespaceLinks(name, names)
        bed = Bed(name, hosts, links, enforced=can_throttle())
        try:
            bed.build()
            yield bed
        finally:
            watcher.remove_bed()
            bed.await_end()


def sweep() -> tuple[str, ...]:
    """Remove test environments of dead owners; returns their names."""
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
    """A free slot whose addresses are not routed, and its name; raises BedError."""
    routes = _routes() if shaped else []
    for number in range(NUM_SLOTS):
        if is_free(subnet(number, shaped), routes):
            bed = f"{leftovers.BED}{number}"
            slot = _hold(bed)
            if slot is not None:
                return slot, bed
    raise BedError(
        f"expected one of {NUM_SLOTS} subnets of {IPv4Network('198.18.0.0/16')} to be free, "
        "found none; close other test environments"
    )


def _hold(bed: str) -> socket.socket | None:
    """The socket that reserves a slot; None if it is taken. It leaves no file."""
    slot = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    try:
        slot.bind(f"\0coterie-testbed/{bed}")
    except OSError:
        slot.close()
        return None
    return slot


class _Watcher:
    """A process that removes the test environment on request, or when this process has died.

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
            raise BedError(
                "expected the watcher to start, found that it has ended; see its output above"
            )

    def remove_bed(self) -> None:
        """Let the watcher remove everything, or do it here if that fails; raises TimeoutError."""
        self._process.communicate()
        if self._process.returncode != 0:
            leftovers.remove(self._bed, group_parents())


def _routes() -> list[str]:
    words = ["ip", "-4", "route", "show", "table", "all"]
    listed = subprocess.run(words, capture_output=True, text=True, check=False).stdout
    found = [re.search(r"(?:^|\s)(default|\d[\d./]+)", line) for line in listed.splitlines()]
    return [match[1] for match in found if match]
