"""Decides where a run listens after its machine has moved."""

from __future__ import annotations

import os
from collections.abc import Sequence

from coterie.machine.network.addresses import is_loopback, is_wildcard
from coterie.machine.network.interfaces import InterfaceAddress, own_addresses, reachable_hosts

INTERFACES_VARIABLE = "COTERIE_INTERFACES"


def remember_interfaces() -> None:
    """Let child processes know the interface of each address, even after it has disappeared."""
    known = _remembered() | {each.host: each.interface for each in own_addresses()}
    os.environ[INTERFACES_VARIABLE] = "\n".join(map(" ".join, known.items()))


def moved_host(host: str) -> str:
    """Return where a restarted coordinator listens, if the one before it has listened on `host`."""
    interface = _remembered().get(host)
    return (interface and replacement(host, interface, own_addresses())) or host


def _remembered() -> dict[str, str]:
    lines = os.environ.get(INTERFACES_VARIABLE, "").splitlines()
    return dict(line.partition(" ")[::2] for line in lines)


def replacement(host: str, interface: str, addresses: Sequence[InterfaceAddress]) -> str:
    """Return the address that stands for the one that the user chose, or "" if there is none.

    It belongs to the same interface, so that a run in a VPN never opens to another network.

    >>> now = [InterfaceAddress("eth0", "192.168.1.9"), InterfaceAddress("wg0", "10.8.0.3")]
    >>> replacement("10.8.0.2", "wg0", now), replacement("10.8.0.2", "wg1", now)
    ('10.8.0.3', '')
    """
    if any(each.host == host for each in addresses):
        return host
    hosts = [each.host for each in addresses if each.interface == interface]
    return min(hosts, key=lambda each: (":" in each) != (":" in host), default="")


class ListenAddresses:
    """The addresses of a listener that was bound to `host`."""

    def __init__(self, host: str) -> None:
        self._host = host
        is_single = not (is_wildcard(host) or is_loopback(host))
        known = own_addresses() if is_single else []
        self._interface = next((each.interface for each in known if each.host == host), "")

    @property
    def may_move(self) -> bool:
        """Whether the listener is bound to one address that may disappear."""
        return bool(self._interface)

    def current(self) -> list[str]:
        """Return the hosts at which other machines should find the listener now."""
        if not self.may_move:
            return reachable_hosts(self._host)
        host = replacement(self._host, self._interface, own_addresses())
        return [host] if host else []
