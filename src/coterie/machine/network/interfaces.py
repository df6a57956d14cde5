"""Ranks this machine's addresses by how likely other machines are to reach them."""

from __future__ import annotations

import re
import socket
import sys
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import ip_address, ip_network
from typing import Literal, get_args

import psutil

from coterie.machine.network.addresses import (
    format_host_port,
    is_wildcard,
    local_address,
    split_host_port,
)

NetworkKind = Literal["LAN", "VPN", "direct link", "container bridge"]  # the best one first

_VPN_NAMES = re.compile(
    r"^(u?tun|tap|wg|zt|ppp|ipsec|nebula|nordlynx|cscotun|gpd)|tailscale|wireguard|zerotier|vpn",
    re.IGNORECASE,
)
# On macOS, bridge0 is a Thunderbolt cable, and the bridges of virtual machines start at bridge100.
_BRIDGE_NAMES = re.compile(
    r"docker|podman|br-|veth|virbr|lx[cd]br|incusbr|cni|flannel|cali|cilium|kube|tunl|vmnet|vboxnet"
    r"|bridge1\d\d|vmware|virtualbox",
    re.IGNORECASE,
)
# No machine has these addresses (RFC 5737 and RFC 3849), so the default routes lead there.
_UNUSED_HOSTS = ("192.0.2.1", "2001:db8::1")
_PRIVATE_IPV6 = ip_network("fc00::/7")


@dataclass(frozen=True)
class InterfaceAddress:
    """One IP address of a network interface."""

    interface: str
    host: str
    has_default_route: bool = False
    is_point_to_point: bool = False

    @property
    def kind(self) -> NetworkKind:
        """The kind of network, judged by the interface's name and flags."""
        if _BRIDGE_NAMES.match(self.interface) and not self.has_default_route:
            return "container bridge"
        if self.is_point_to_point or _VPN_NAMES.search(self.interface):
            return "VPN"
        return "direct link" if ip_address(self.host).is_link_local else "LAN"


def rank_addresses(addresses: Iterable[InterfaceAddress]) -> list[InterfaceAddress]:
    """Sort addresses with the best first, and drop those that other machines cannot use.

    A link-local IPv6 address is dropped because it needs the name of the other machine's interface.

    >>> vpn = InterfaceAddress("wg0", "10.8.0.2", has_default_route=True)
    >>> [each.host for each in rank_addresses([vpn, InterfaceAddress("eth0", "192.168.1.5")])]
    ['192.168.1.5', '10.8.0.2']
    """

    def is_usable(address: InterfaceAddress) -> bool:
        ip = ip_address(address.host)
        return not (ip.is_loopback or ip.is_unspecified or (ip.version == 6 and ip.is_link_local))

    def rank(address: InterfaceAddress) -> tuple[int, int, bool, bool]:
        ip = ip_address(address.host)
        kind = get_args(NetworkKind).index(address.kind)
        # Public IPv6 addresses are often temporary, and may expire during a run.
        return kind, ip.version, ip not in _PRIVATE_IPV6, not address.has_default_route

    return sorted(filter(is_usable, addresses), key=rank)


def own_addresses() -> list[InterfaceAddress]:
    """Return the addresses of this machine's active interfaces, with the best first."""
    routed = set()
    for host in _UNUSED_HOSTS:
        with suppress(OSError):
            routed.add(local_address((host, 9)))
    addresses = psutil.net_if_addrs()
    try:
        flags = {name: state.flags for name, state in psutil.net_if_stats().items() if state.isup}
    except OSError:  # Emulators such as qemu-user cannot tell the state of an interface.
        flags = {name.partition(":")[0]: "" for name in addresses}
    return rank_addresses(
        InterfaceAddress(name, entry.address, entry.address in routed, "pointopoint" in own_flags)
        for name, entries in addresses.items()
        if (own_flags := flags.get(name.partition(":")[0])) is not None
        if "loopback" not in own_flags
        for entry in entries
        if entry.family in (socket.AF_INET, socket.AF_INET6)
    )


def reachable_hosts(listen_host: str = "*") -> list[str]:
    """Return the hosts at which a listener can be reached, with the best first.

    On a machine without a network, that is the loopback address.

    >>> reachable_hosts("192.0.2.7")
    ['192.0.2.7']
    """
    if not is_wildcard(listen_host):
        return [listen_host]
    hosts = [address.host for address in own_addresses()]
    return [host for host in hosts if listen_host != "0.0.0.0" or ":" not in host] or ["127.0.0.1"]


def reachable_endpoint(endpoint: str) -> str:
    """Return the HOST:PORT to give to other machines, in which the host is never a wildcard."""
    host, port = split_host_port(endpoint)
    return format_host_port(reachable_hosts(host)[0], port)


def tcp_info(connection: socket.socket, num_bytes: int) -> bytes:
    """Return the start of Linux's `struct tcp_info` for a connection, or nothing elsewhere."""
    if sys.platform != "linux":
        return b""
    return connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, num_bytes)
