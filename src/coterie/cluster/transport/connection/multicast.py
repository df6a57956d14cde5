"""Advertises and finds runs on the local network, with multicast DNS.

Anyone can forge an advertisement, so it only says where to try a key or a code. A run that listens
on loopback is never advertised.
"""

from __future__ import annotations

import hashlib
import os
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from typing import TYPE_CHECKING

from coterie.machine.network.addresses import format_host_port, is_loopback

if TYPE_CHECKING:
    from zeroconf import ServiceInfo, Zeroconf

DISCOVERY_VARIABLE = "COTERIE_DISCOVERY"
RUN_SERVICE = "_coterie-run._tcp.local."
QUERY_MS = 1500
POLL_S = 1.0


def is_discovery_allowed() -> bool:
    return os.environ.get(DISCOVERY_VARIABLE, "").lower() not in ("off", "0", "false", "no")


def open_all_interfaces() -> list[Zeroconf]:
    """Open one instance for each IP version, since not all systems support both on one socket."""
    if not is_discovery_allowed():
        return []
    import zeroconf

    opened = []
    for version in (zeroconf.IPVersion.V4Only, zeroconf.IPVersion.V6Only):
        with suppress(OSError, RuntimeError):  # No interface has this version.
            opened.append(zeroconf.Zeroconf(ip_version=version))
    return opened


def endpoints_in(info: ServiceInfo | None) -> list[str]:
    """Return the endpoints of an advertisement. It must not direct a client to its own machine."""
    if info is None or not info.port:
        return []
    hosts = info.parsed_scoped_addresses()
    return [format_host_port(host, info.port) for host in hosts if not is_loopback(host)]


class Advertisement:
    """One advertised service, on the interfaces that have its addresses.

    It needs a thread without an event loop, because zeroconf would otherwise use that loop.
    """

    def __init__(self, service: str, name: str, port: int) -> None:
        self._service = service
        self._name = name
        self._port = port
        self._zeroconf: Zeroconf | None = None
        self._hosts: list[str] = []
        self._properties: dict[str, str] | None = None  # None until the service is registered

    @property
    def is_active(self) -> bool:
        return self._zeroconf is not None

    def update(self, hosts: Sequence[str], properties: Mapping[str, str]) -> None:
        """Advertise these addresses and properties, if they have changed."""
        public = [host for host in hosts if not is_loopback(host) and is_discovery_allowed()]
        if public != self._hosts:
            self._reopen(public)
        if self._zeroconf is None or properties == self._properties:
            return
        from zeroconf import Error, ServiceInfo

        info = ServiceInfo(
            self._service,
            f"{self._name}.{self._service}",
            port=self._port,
            properties=dict(properties),
            server=f"{self._name}.local.",
            parsed_addresses=self._hosts,
        )
        try:
            if self._properties is None:  # A name of random bits needs no probing for conflicts.
                self._zeroconf.register_service(info, cooperating_responders=True)
            else:
                self._zeroconf.update_service(info)
            self._properties = dict(properties)
        except Error:  # It times out on an overloaded machine, and the next call starts afresh.
            self._hosts = []

    def close(self) -> None:
        self._reopen([])

    def _reopen(self, hosts: list[str]) -> None:
        """Restart zeroconf on the network interfaces that have these addresses.

        Its `update_interfaces` would avoid the restart, but only the newest releases have it.
        """
        former, self._zeroconf = self._zeroconf, None
        self._hosts = hosts
        self._properties = None
        if former is None and not hosts:
            return
        import zeroconf

        if former is not None:
            with suppress(zeroconf.Error):
                former.close()
        if interfaces := [host for host in hosts if ":" not in host] or hosts:
            with suppress(OSError, RuntimeError):  # The interface does not support multicast.
                self._zeroconf = zeroconf.Zeroconf(interfaces=interfaces)


def run_name(server_public: bytes) -> str:
    """Return the name under which a run is advertised. It does not disclose the run's key."""
    return hashlib.sha256(b"coterie run " + server_public).hexdigest()[:24]


class RunAdvertisement:
    """Keeps a run's current addresses advertised, for the machines that have lost it."""

    def __init__(self, server_public: bytes, port: int, hosts: Callable[[], list[str]]) -> None:
        self._closing = threading.Event()
        advertisement = Advertisement(RUN_SERVICE, run_name(server_public), port)
        threading.Thread(target=self._run, args=(advertisement, hosts), daemon=True).start()

    def close(self) -> None:
        """Withdraw the advertisement in the background."""
        self._closing.set()

    def _run(self, advertisement: Advertisement, hosts: Callable[[], list[str]]) -> None:
        with closing(advertisement):
            while not self._closing.wait(POLL_S):
                advertisement.update(hosts(), {})


def find_run(server_public: bytes) -> list[str]:
    """Ask the local network where the run with this key is, and return the endpoints."""
    with ExitStack() as stack:
        # New instances have an empty cache, and use the interfaces that exist now.
        for each in [stack.enter_context(closing(opened)) for opened in open_all_interfaces()]:
            from zeroconf import DNSQuestionType, Error

            name = f"{run_name(server_public)}.{RUN_SERVICE}"
            with suppress(Error):
                # A unicast response would reach only one of the processes that share the port.
                info = each.get_service_info(RUN_SERVICE, name, QUERY_MS, DNSQuestionType.QM)
                if endpoints := endpoints_in(info):
                    return endpoints
    return []
