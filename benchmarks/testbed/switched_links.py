"""The network of an isolated testbed, in which each host has a tap device on an emulated switch.

The switch has no port in the machine's own network, so no packet can leave. The owner of the
testbed has a namespace on the switch as well, which it enters with `inside`.
"""

from __future__ import annotations

import ctypes
import fcntl
import functools
import os
import shutil
import struct
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress

from benchmarks.testbed import switch
from benchmarks.testbed.leftovers import MARK, NAMESPACES
from benchmarks.testbed.links import (
    DEVICE,
    BedError,
    Traffic,
    address,
    batch,
    firewall_commands,
    slot_of,
    subnet,
    why_unshaped,
)

OWNER = ".owner"  # No host can have this name.
CLONE_NEWNET = 0x40000000
TUNSETIFF, TUNSETOFFLOAD = 0x400454CA, 0x400454D0
TAP_WITH_OFFLOAD_HEADERS, CHECKSUM_AND_TCP_OFFLOAD = 0x5002, 3
SEGMENTS_PER_FRAME = 10  # Larger frames save CPU time.
SWITCH_NICENESS = -15  # On a busy machine, the switch would otherwise add delays of its own.
# Many kernels default to BBR, which hides much of the cost of loss.
CUBIC = "congctl cubic"
MASQUERADE = (
    "add table ip nat; add chain ip nat out { type nat hook postrouting priority 100; }; "
    f"add rule ip nat out oifname {DEVICE} masquerade"
)


class SwitchedLinks:
    """Links with a rate, a queue, delay, jitter and loss, which need root."""

    device = DEVICE
    unshaped: str | None = None

    def __init__(self, bed: str, hosts: Sequence[str]) -> None:
        self.bed = bed
        self.subnet = subnet(slot_of(bed), shaped=True)
        self.ports: dict[str, switch.Port] = {}
        self._names = (*hosts, OWNER)
        self._public = {host: address(self.subnet, index) for index, host in enumerate(hosts)}
        self._public[OWNER] = address(self.subnet, None)
        self._unused = (address(self.subnet, index) for index in range(len(hosts), 253))
        self._private: dict[str, str] = {}
        self._routers: set[str] = set()
        self._segments = SEGMENTS_PER_FRAME
        self._switch: subprocess.Popen[bytes] | None = None

    def build(self, mbit_by_host: Mapping[str, float | None]) -> None:
        with ExitStack() as stack:
            memory = stack.enter_context(tempfile.TemporaryFile(dir="/dev/shm")).fileno()
            os.ftruncate(memory, len(self._names) * ctypes.sizeof(switch.Port))
            ports = switch.shared_ports(memory, len(self._names))
            self.ports = dict(zip(self._names, ports, strict=True))
            taps = [self._create_tap(name, stack) for name in self._names]
            self._switch = subprocess.Popen(
                [sys.executable, "-I", "-S", switch.__file__, *map(str, (memory, *taps))],
                env={MARK: self.bed},
                pass_fds=(memory, *taps),
                start_new_session=True,
            )
        with suppress(PermissionError):
            os.setpriority(os.PRIO_PROCESS, self._switch.pid, SWITCH_NICENESS)
        for host, mbit in mbit_by_host.items():
            if mbit is not None:
                self.shape(host, mbit)

    def await_end(self) -> None:
        if self._switch is not None:
            self._switch.wait()

    def enter(self, host: str) -> list[str]:
        return ["nsenter", f"--net={NAMESPACES / self._space(host)}"]

    @contextmanager
    def inside(self, host: str) -> Iterator[None]:
        """Move the calling thread into a host's network during the block."""
        with open("/proc/thread-self/ns/net") as before:
            with (NAMESPACES / self._space(host)).open() as wanted:
                _set_namespace(wanted.fileno())
            try:
                yield
            finally:
                _set_namespace(before.fileno())

    def address_of(self, host: str) -> str:
        """Return the address of a host's own interface, which is private behind a NAT."""
        return self._private.get(host) or self._public[host]

    def shape(self, host: str, mbit: float) -> None:
        self.ports[host].seconds_per_byte = 8e-6 / mbit

    def set_conditions(
        self, host: str, delay_s: float, jitter_s: float, loss: float, queue_s: float
    ) -> None:
        port = self.ports[host]
        port.delay_s, port.jitter_s, port.loss, port.queue_s = delay_s, jitter_s, loss, queue_s
        # Loss applies to frames, so each must be a single packet while any link loses some.
        is_lossy = any(0 < each.loss < 1 for each in self.ports.values())
        if (segments := 1 if is_lossy else SEGMENTS_PER_FRAME) != self._segments:
            self._segments = segments
            for name in self._names:
                self._ip(self._edge(name), [f"link set dev {DEVICE} gso_max_segs {segments}"])

    def switch(self, host: str, state: str) -> None:
        self.ports[host].is_cut = state == "down"

    def confine(self, host: str, port: int) -> None:
        self._ip(self._space(host), firewall_commands(port))

    def traffic(self) -> dict[str, Traffic]:
        ports = ((name, port) for name, port in self.ports.items() if name != OWNER)
        return {name: Traffic(port.sent_bytes, port.received_bytes) for name, port in ports}

    def renumber(self, host: str) -> None:
        """Give a host a new address. Behind a NAT, the router gets it without the host noticing."""
        if (new := next(self._unused, None)) is None:
            raise BedError("The testbed has no unused address left. Create a new testbed.")
        self._public[host] = new
        self._ip(self._edge(host), self._tap_commands(host))

    def set_nat(self, host: str, behind_nat: bool) -> None:
        """Put a router between a host and the switch, or remove it."""
        space, router = self._space(host), self._router(host)
        if behind_nat and host not in self._private:
            self._create_router(host)
            self._ip(space, [f"link set dev {DEVICE} netns {router}"])
            self._connect_to_router(host)
        elif host in self._private and not behind_nat:
            del self._private[host]
            self._ip(router, ["link del dev lan", f"link set dev {DEVICE} netns {space}"])
        else:
            return
        self._ip(self._edge(host), self._tap_commands(host))

    def _create_tap(self, host: str, stack: ExitStack) -> int:
        batch(["ip"], [f"netns add {self._space(host)}"])
        with self.inside(host):
            tap = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
        stack.callback(os.close, tap)
        fcntl.ioctl(
            tap, TUNSETIFF, struct.pack("16sH22x", DEVICE.encode(), TAP_WITH_OFFLOAD_HEADERS)
        )
        fcntl.ioctl(tap, TUNSETOFFLOAD, CHECKSUM_AND_TCP_OFFLOAD)
        mac = switch.mac_address(self._names.index(host)).hex(":")
        first = ["link set dev lo up", f"link set dev {DEVICE} address {mac} txqueuelen 10000"]
        self._ip(self._space(host), [*first, *self._tap_commands(host)])
        return tap

    def _tap_commands(self, host: str) -> list[str]:
        return [
            f"link set dev {DEVICE} addrgenmode none",
            f"link set dev {DEVICE} gso_max_segs {self._segments} up",
            f"addr flush dev {DEVICE}",
            f"addr add {self._public[host]}/24 brd + dev {DEVICE} noprefixroute",
            f"route replace {self.subnet} dev {DEVICE} {CUBIC}",
            f"route replace 224.0.0.0/4 dev {DEVICE}",
        ]

    def _create_router(self, host: str) -> None:
        if not shutil.which("nft"):
            raise BedError("A NAT needs the program `nft`. Install nftables.")
        if host not in self._routers:
            batch(["ip"], [f"netns add {self._router(host)}"])
            self._routers.add(host)
            script = f"echo 1 > /proc/sys/net/ipv4/ip_forward && nft '{MASQUERADE}'"
            enter = ["nsenter", f"--net={NAMESPACES / self._router(host)}"]
            done = subprocess.run([*enter, "sh", "-c", script], capture_output=True, text=True)
            if done.returncode:
                raise BedError(f"The NAT failed with {done.stderr!r}. Use a kernel with nftables.")

    def _connect_to_router(self, host: str) -> None:
        """Every router uses the same private network, as the routers of different homes do."""
        self._private[host] = "192.168.1.2"
        cable = f"link add name lan type veth peer name {DEVICE} netns {self._space(host)}"
        self._ip(self._router(host), [cable, "addr add 192.168.1.1/24 dev lan", "link set lan up"])
        commands = [
            f"link set dev {DEVICE} addrgenmode none",
            f"link set dev {DEVICE} gso_max_segs {SEGMENTS_PER_FRAME} up",
            f"addr add {self._private[host]}/24 brd + dev {DEVICE}",
            f"route add {self.subnet} via 192.168.1.1 {CUBIC}",
            f"route add 224.0.0.0/4 dev {DEVICE}",
        ]
        self._ip(self._space(host), commands)

    def _ip(self, space: str, commands: Sequence[str]) -> None:
        batch(["ip", "-n", space], commands)

    def _space(self, host: str) -> str:
        return f"{self.bed}-{host}"

    def _router(self, host: str) -> str:
        return f"{self.bed}-{host}.router"

    def _edge(self, host: str) -> str:
        """Return the namespace that has a host's tap device."""
        return self._router(host) if host in self._private else self._space(host)


@functools.cache
def why_not_isolated(needs_nat: bool = False) -> str | None:
    """Return why this machine cannot build an isolated testbed, or None if it can."""
    if why := why_unshaped():
        return why
    trial = "ip tuntap add dev trial mode tap && mount -t tmpfs none /run && hostname trial"
    if needs_nat:
        if not shutil.which("nft"):
            return "no nft"
        trial += f" && nft '{MASQUERADE}'"
    words = ["unshare", "--net", "--mount", "--uts", "sh", "-c", trial]
    tried = subprocess.run(words, capture_output=True, text=True, check=False)
    return (tried.stderr.strip() or "the kernel refused") if tried.returncode else None


def _set_namespace(descriptor: int) -> None:
    if ctypes.CDLL(None, use_errno=True).setns(descriptor, CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
