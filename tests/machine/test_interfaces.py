"""The address that a machine offers is the one that others most likely reach."""

from __future__ import annotations

import errno
from itertools import permutations
from socket import AF_INET
from types import SimpleNamespace

import pytest

from coterie.machine.network import interfaces
from coterie.machine.network.interfaces import InterfaceAddress as Address
from coterie.machine.network.interfaces import rank_addresses, reachable_endpoint

RANKED = {
    "a VPN has the default route": [
        Address("wlan0", "192.168.1.5"),
        Address("office", "10.8.0.2", has_default_route=True, is_point_to_point=True),
        Address("docker0", "172.17.0.1"),
    ],
    "no default route": [Address("br0", "10.0.0.5"), Address("br-3fa2", "172.18.0.1")],
    "two LANs": [Address("eth1", "10.1.0.5", True), Address("eth0", "10.0.0.5")],
    "IPv6 only": [
        Address("eth0", "fd00::5"),
        Address("eth0", "2001:db8::5", True),
        Address("docker0", "172.17.0.1"),
    ],
    "macOS": [
        Address("en0", "192.168.1.5", True),
        Address("utun3", "100.64.0.5"),
        Address("bridge0", "169.254.3.4"),
        Address("bridge100", "192.168.64.1"),
    ],
    "Windows": [
        Address("vEthernet (External)", "192.168.1.5", True),
        Address("Tailscale", "100.64.0.5"),
        Address("vEthernet (WSL)", "172.20.0.1"),
    ],
}


@pytest.mark.parametrize("ranked", RANKED.values(), ids=RANKED)
def test_the_ranking_does_not_depend_on_the_order_of_interfaces(ranked: list[Address]) -> None:
    unusable = [Address("lo", "127.0.0.1"), Address("lo", "::1"), Address("en0", "fe80::1%en0")]
    for order in permutations(ranked):
        assert rank_addresses([*unusable, *order]) == ranked


def test_a_wildcard_becomes_an_address_on_which_it_listens(monkeypatch) -> None:
    monkeypatch.setattr(interfaces, "own_addresses", lambda: RANKED["IPv6 only"])
    found = map(reachable_endpoint, ("[::]:7", "0.0.0.0:7", "lab:7"))
    assert list(found) == ["[fd00::5]:7", "172.17.0.1:7", "lab:7"]
    monkeypatch.setattr(interfaces, "own_addresses", list)
    assert reachable_endpoint("[::]:7") == "127.0.0.1:7"


def test_addresses_are_found_where_the_state_of_interfaces_is_unknown(monkeypatch):
    def fail():
        raise OSError(errno.ENOSYS, "Function not implemented")

    hosts = {"lo": "127.0.0.1", "eth0:1": "10.0.0.5"}
    entries = {name: [SimpleNamespace(family=AF_INET, address=h)] for name, h in hosts.items()}
    monkeypatch.setattr(interfaces, "_UNUSED_HOSTS", ())
    monkeypatch.setattr("psutil.net_if_addrs", lambda: entries)
    monkeypatch.setattr("psutil.net_if_stats", fail)
    assert interfaces.own_addresses() == [Address("eth0:1", "10.0.0.5")]
