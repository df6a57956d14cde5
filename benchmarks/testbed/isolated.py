"""Creates a testbed whose hosts are separate machines on a network that no packet can leave.

    hosts = [Host("desk", mbit=100, delay_s=0.01), Host("laptop", mbit=100, delay_s=0.01)]
    with isolated_bed(hosts) as bed:
        (bed.folder("desk") / "job.yaml").write_text(job)
        run = bed.start("desk", "coterie train job.yaml --invite")
        bed.start("laptop", f"coterie join {run.code()} --accept-code")
        run.expect("progress")
        bed.move("laptop")

A packet crosses the links of both hosts in each direction, so the round trip here is 40 ms.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace
from pathlib import Path

from benchmarks import ROOT
from benchmarks.testbed.hosts import Bed, Host, check_names, running
from benchmarks.testbed.links import BedError
from benchmarks.testbed.machines import Machine
from benchmarks.testbed.programs import Program
from benchmarks.testbed.switched_links import OWNER, SwitchedLinks, why_not_isolated

# These variables name folders that hosts would share, or turn off what a user would have.
NOT_INHERITED = ("XDG_", "HF_HOME", "HF_ASSETS_CACHE", "HF_HUB_CACHE", "COTERIE_DISCOVERY")


class IsolatedBed(Bed):
    """A running testbed, created by `isolated_bed`.

    Each host has its own name, boot ID, home, temporary folder and working folder. The owner is at
    `address` only within `inside()`. Its link has no limit, and the shortest delay of any host.
    """

    links: SwitchedLinks

    def __init__(self, name: str, hosts: Sequence[Host], enforced: bool) -> None:
        super().__init__(name, hosts, SwitchedLinks(name, [host.name for host in hosts]), enforced)
        self._machines: dict[str, Machine] = {}

    def build(self) -> None:
        super().build()
        self.links.ports[OWNER].delay_s = min(host.delay_s for host in self.hosts.values())
        for name, host in list(self.hosts.items()):
            self._machines[name] = Machine(self.name, name)
            self.change_link(name)
            self.links.set_nat(name, host.behind_nat)

    def address_of(self, host: str) -> str:
        return self.links.address_of(host)

    def folder(self, host: str) -> Path:
        """Return a host's working folder. The path goes through /proc, so do not resolve it."""
        return self._machines[host].folder

    def home(self, host: str) -> Path:
        """Return a host's home folder. The path goes through /proc, so do not resolve it."""
        return self._machines[host].home

    def inside(self, host: str | None = None) -> AbstractContextManager[None]:
        """Put the sockets, threads and processes that the block creates on a host's network."""
        return self.links.inside(OWNER if host is None else self.hosts[host].name)

    def start(self, host: str, line: str, env: Mapping[str, str] | None = None) -> Program:
        """Start one shell command in a host's working folder, and follow its output."""
        return Program(self._run_line(host, f"exec {line}", env))

    def shell(self, host: str, line: str, timeout_s: float | None = None) -> str:
        """Run a line of shell commands on a host, and return its output."""
        return self._run_line(host, line, None).communicate(timeout=timeout_s)[0]

    def change_link(self, host: str, **conditions: float) -> None:
        """Change any of `delay_s`, `jitter_s`, `loss` and `queue_s`, also for running programs."""
        new = self.hosts[host] = replace(self.hosts[host], **conditions)
        self.links.set_conditions(host, new.delay_s, new.jitter_s, new.loss, new.queue_s)

    def signal_programs(self, host: str, number: signal.Signals) -> None:
        """Send a signal to every process on a host."""
        self._machines[host].signal_programs(number)

    def sleep(self, host: str) -> None:
        """Cut a host's link and stop its programs. Unlike in a real suspend, its clocks run on."""
        self.cut(host)
        self.signal_programs(host, signal.SIGSTOP)

    def wake(self, host: str) -> None:
        self.signal_programs(host, signal.SIGCONT)
        self.mend(host)

    def move(self, host: str, behind_nat: bool | None = None) -> None:
        """Give a host a new address, and optionally put it behind a NAT or take it out of one.

        If the host stays behind a NAT, only its router's address changes.
        """
        if behind_nat is not None:
            self.links.set_nat(host, behind_nat)
            self.hosts[host] = replace(self.hosts[host], behind_nat=behind_nat)
        self.links.renumber(host)

    def fill_disk(self, host: str) -> None:
        """Leave no space in a host's home, temporary folder and working folder."""
        self._machines[host].fill_disk()

    def free_disk(self, host: str) -> None:
        self._machines[host].free_disk()

    def await_end(self) -> None:
        super().await_end()
        self.links.await_end()
        for machine in self._machines.values():
            machine.await_end()

    def _run_line(
        self, host: str, line: str, env: Mapping[str, str] | None
    ) -> subprocess.Popen[str]:
        words = ["sh", "-c", line]
        return self.run(host, words, env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)

    def _enter(self, host: str) -> list[str]:
        return [*super()._enter(host), *self._machines[host].enter()]

    def _environment(self, host: str) -> dict[str, str]:
        inherited = super()._environment(host)
        sources = filter(None, (inherited.get("PYTHONPATH"), str(ROOT)))
        return {
            **{key: value for key, value in inherited.items() if not key.startswith(NOT_INHERITED)},
            **self._machines[host].environment(),
            "PATH": os.pathsep.join((str(Path(sys.executable).parent), inherited["PATH"])),
            "PYTHONPATH": os.pathsep.join(sources),
            "PYTHONUNBUFFERED": "1",
            "HF_HUB_OFFLINE": "1",
        }


@contextmanager
def isolated_bed(hosts: Sequence[Host]) -> Iterator[IsolatedBed]:
    """Create an isolated testbed, and remove it with its programs and files however the block ends.

    Raises BedError if the machine cannot build one, which `why_not_isolated` tells in advance.
    """
    check_names(hosts)
    if why := why_not_isolated(needs_nat=any(host.behind_nat for host in hosts)):
        raise BedError(
            f"This machine cannot build an isolated testbed ({why}). Run as root on Linux, with "
            "iproute2, util-linux and nftables installed."
        )
    with running(lambda name, enforced: IsolatedBed(name, hosts, enforced), shaped=True) as bed:
        yield bed
