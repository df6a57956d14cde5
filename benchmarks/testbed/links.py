"""The network of a testbed, in which each host has a namespace that is connected to a bridge.

`tbf` limits the rate at both ends, and adds no latency or packet loss. Without network namespaces,
hosts are loopback addresses, whose links cannot be limited, cut or metered.
"""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from ipaddress import IPv4Network
from pathlib import Path
from typing import Protocol

from benchmarks.testbed.leftovers import NAMESPACES, counters
from coterie.errors import CoterieError

NUM_SLOTS = 256
MAX_HOSTS = 250
DEVICE = "eth0"  # the name of a host's interface
TIMER_HZ = 250
MIN_BURST_BYTES = 16 * 1024
QUEUE_MS = 50


class BedError(CoterieError):
    """A testbed cannot be built or changed as requested."""


@dataclass(frozen=True)
class Traffic:
    """The bytes that a host has sent and received, including headers.

    >>> Traffic(5, 7) - Traffic(1, 2)
    Traffic(sent_bytes=4, received_bytes=5)
    """

    sent_bytes: int
    received_bytes: int

    def __sub__(self, before: Traffic) -> Traffic:
        return Traffic(
            self.sent_bytes - before.sent_bytes, self.received_bytes - before.received_bytes
        )


class Links(Protocol):
    """The network of one testbed."""

    device: str
    unshaped: str | None  # why rates are not enforced, if so
    subnet: IPv4Network

    def build(self, mbit_by_host: Mapping[str, float | None]) -> None:
        """Create the network."""
        ...

    def enter(self, host: str) -> list[str]:
        """Return the command prefix that runs a program on a host."""
        ...

    def shape(self, host: str, mbit: float) -> None:
        """Limit the rate of a host's link in both directions."""
        ...

    def switch(self, host: str, state: str) -> None:
        """Set a host's link to "down" or "up"."""
        ...

    def confine(self, host: str, port: int) -> None:
        """Allow outgoing TCP only to this port, which also blocks incoming connections."""
        ...

    def traffic(self) -> dict[str, Traffic]:
        """Return the total traffic of each host."""
        ...


class NamespaceLinks:
    """Virtual links, which need root.

    Links are cut at the bridge, so a host keeps its address and routes, as if a distant cable
    failed.
    """

    device = DEVICE
    unshaped: str | None = None

    def __init__(self, bed: str, hosts: Sequence[str]) -> None:
        self.bed = bed
        self.subnet = subnet(slot_of(bed), shaped=True)
        self._hosts = tuple(hosts)
        self._port = {host: f"{bed}h{i}" for i, host in enumerate(hosts, start=1)}

    def build(self, mbit_by_host: Mapping[str, float | None]) -> None:
        bridge = address(self.subnet, None)
        batch(["ip"], bridge_commands(self.bed, self.subnet))
        for host in self._hosts:
            space, port = self._space(host), self._port[host]
            batch(["ip"], [f"netns add {space}"])
            batch(["ip"], cable_commands(port, space, self.bed))
            here = address(self.subnet, self._hosts.index(host))
            batch(["ip", "-n", space], host_commands(here, bridge, self.subnet.prefixlen))
            mbit = mbit_by_host[host]
            if mbit is not None:
                self.shape(host, mbit)

    def enter(self, host: str) -> list[str]:
        """Use `nsenter`, because `ip netns exec` hides control groups from the program."""
        return ["nsenter", f"--net={NAMESPACES / self._space(host)}"]

    def shape(self, host: str, mbit: float) -> None:
        """Set the rate, and drop queued packets, which could exceed the new burst size."""
        for tool, device in (["tc"], self._port[host]), (["tc", "-n", self._space(host)], DEVICE):
            batch(tool, [f"qdisc replace dev {device} root pfifo", tbf_command(device, mbit)])

    def switch(self, host: str, state: str) -> None:
        batch(["ip"], [f"link set dev {self._port[host]} {state}"])

    def confine(self, host: str, port: int) -> None:
        batch(["ip", "-n", self._space(host)], firewall_commands(port))

    def traffic(self) -> dict[str, Traffic]:
        """Count bytes at the bridge, so that packets which are still queued are left out."""
        seen = counters(Path("/proc/net/dev").read_text())
        return {host: Traffic(*seen[port]) for host, port in self._port.items()}

    def _space(self, host: str) -> str:
        return f"{self.bed}-{host}"


class LoopbackLinks:
    """Loopback addresses, whose links have no limits."""

    device = "lo"

    def __init__(self, bed: str, why: str) -> None:
        self.unshaped: str | None = why
        self.subnet = subnet(slot_of(bed), shaped=False)

    def build(self, mbit_by_host: Mapping[str, float | None]) -> None:
        """Do nothing, because Linux responds on all of 127.0.0.0/8."""

    def enter(self, host: str) -> list[str]:
        return []

    def shape(self, host: str, mbit: float) -> None:
        raise self._error("a link with a rate")

    def switch(self, host: str, state: str) -> None:
        raise self._error(f"a link that can be set to {state}")

    def confine(self, host: str, port: int) -> None:
        raise self._error("a firewall")

    def traffic(self) -> dict[str, Traffic]:
        raise self._error("counted bytes")

    def _error(self, wanted: str) -> BedError:
        return BedError(
            f"Hosts on loopback do not support {wanted} ({self.unshaped}). Run as root, with "
            "iproute2 and util-linux installed."
        )


def why_unshaped() -> str | None:
    """Try to limit a link in a temporary namespace, and return why that fails, or None.

    >>> why_unshaped() is None or len(why_unshaped()) > 0
    True
    """
    if os.geteuid() != 0:
        return "not root"
    missing = [tool for tool in ("ip", "tc", "nsenter", "unshare") if not shutil.which(tool)]
    if missing:
        return f"no {', '.join(missing)}"
    trial = (
        "ip link add name near type veth peer name far && ip link add name middle type bridge && "
        + f"tc {tbf_command('near', 1.0)}"
    )
    words = ["unshare", "--net", "sh", "-c", trial]
    tried = subprocess.run(words, capture_output=True, text=True, check=False)
    if tried.returncode == 0:
        return None
    return tried.stderr.strip() or f"the kernel refused, code {tried.returncode}"


def batch(tool: Sequence[str], commands: Iterable[str]) -> None:
    """Run commands of `ip` or `tc`, and raise BedError with the tool's message if they fail."""
    text = "\n".join(commands) + "\n"
    words = [*tool, "-batch", "-"]
    done = subprocess.run(words, input=text, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        message = done.stderr.strip()
        raise BedError(
            f"`{' '.join(tool)}` failed on {text.strip()!r} with {message!r}. Run `python -m "
            "benchmarks.testbed sweep` to remove leftovers of earlier testbeds."
        )


def bridge_commands(bed: str, net: IPv4Network) -> list[str]:
    """Return the commands that create the bridge, with a MAC address that never changes.

    >>> bridge_commands("cotbed3", subnet(3, shaped=True))[2]
    'addr add 198.18.3.254/24 dev cotbed3'
    """
    slot = slot_of(bed)
    return [
        f"link add name {bed} address 02:c0:7e:{slot >> 8:02x}:{slot & 255:02x}:fe "
        "type bridge mcast_snooping 0",
        f"link set dev {bed} addrgenmode none",
        f"addr add {address(net, None)}/{net.prefixlen} dev {bed}",
        f"link set dev {bed} up",
    ]


def cable_commands(port: str, space: str, bridge: str) -> list[str]:
    """Return the commands that link a namespace to the bridge, without IPv6 traffic.

    >>> cable_commands("cotbed3h1", "cotbed3-slow", "cotbed3")[0]
    'link add name cotbed3h1 type veth peer name eth0 netns cotbed3-slow'
    """
    return [
        f"link add name {port} type veth peer name {DEVICE} netns {space}",
        f"link set dev {port} addrgenmode none master {bridge} up",
    ]


def host_commands(here: str, bridge: str, prefix: int) -> list[str]:
    """Return the commands that configure a host's namespace.

    >>> host_commands("198.18.3.1", "198.18.3.254", 24)[1]
    'addr add 198.18.3.1/24 dev eth0'
    """
    return [
        f"link set dev {DEVICE} addrgenmode none",
        f"addr add {here}/{prefix} dev {DEVICE}",
        f"link set dev {DEVICE} up",
        "link set dev lo up",
        f"route add default via {bridge}",
    ]


def firewall_commands(port: int) -> list[str]:
    """Return the commands that allow outgoing TCP to one port only.

    >>> firewall_commands(7700)
    ['rule add pref 1 ipproto tcp dport 7700 lookup main', 'rule add pref 2 ipproto tcp prohibit']
    """
    return [
        f"rule add pref 1 ipproto tcp dport {port} lookup main",
        "rule add pref 2 ipproto tcp prohibit",
    ]


def tbf_command(device: str, mbit: float) -> str:
    """Return the `tc` command that limits what a device sends.

    >>> tbf_command("eth0", 10)
    'qdisc replace dev eth0 root tbf rate 10000000bit burst 16384b latency 50ms'
    """
    burst = f"burst {burst_bytes(mbit)}b latency {QUEUE_MS}ms"
    return f"qdisc replace dev {device} root tbf rate {round(mbit * 1e6)}bit {burst}"


def burst_bytes(mbit: float) -> int:
    """Return the burst size, which is twice the bytes in one tick of the slowest kernel timer.

    >>> burst_bytes(10), burst_bytes(1000)
    (16384, 1000000)
    """
    return max(MIN_BURST_BYTES, round(2 * mbit * 1e6 / 8 / TIMER_HZ))


def slot_of(bed: str) -> int:
    """Return the slot number in a testbed's name.

    >>> slot_of("cotbed12")
    12
    """
    return int(bed.lstrip("abcdefghijklmnopqrstuvwxyz"))


def subnet(slot: int, shaped: bool) -> IPv4Network:
    """Return a slot's subnet, from the range for benchmarks (RFC 2544) or from loopback.

    >>> subnet(3, shaped=True), subnet(3, shaped=False)
    (IPv4Network('198.18.3.0/24'), IPv4Network('127.18.3.0/24'))
    """
    return IPv4Network(f"{'198' if shaped else '127'}.18.{slot}.0/24")


def address(net: IPv4Network, index: int | None) -> str:
    """Return the address of a host by its index, or of the bridge for None.

    >>> address(subnet(3, shaped=True), 0), address(subnet(3, shaped=True), None)
    ('198.18.3.1', '198.18.3.254')
    """
    return str(net[254 if index is None else index + 1])


def is_free(net: IPv4Network, routes: Iterable[str]) -> bool:
    """Return whether no route except the default one overlaps a network.

    >>> is_free(subnet(3, shaped=True), ["default", "10.0.0.0/8", "198.18.4.0/24"])
    True
    >>> is_free(subnet(3, shaped=True), ["198.18.0.0/15"])
    False
    """
    known = (IPv4Network(route) for route in routes if route[0].isdecimal())
    return not any(net.overlaps(other) for other in known if other.prefixlen)
