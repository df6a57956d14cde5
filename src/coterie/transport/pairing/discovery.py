"""Advertises and finds inviting runs on the local network, with multicast DNS.

An advertisement has a random name, the run's address and the numbers of its codes. Anyone can forge
one, so it only says where to try the key exchange.
"""

from __future__ import annotations

import os
import secrets
from collections.abc import Collection
from contextlib import suppress
from typing import TYPE_CHECKING

from coterie.machine.addresses import format_host_port, is_loopback, split_host_port

if TYPE_CHECKING:
    from zeroconf import Zeroconf

SERVICE = "_coterie._tcp.local."
DISCOVERY_VARIABLE = "COTERIE_DISCOVERY"


def is_discovery_allowed() -> bool:
    return os.environ.get(DISCOVERY_VARIABLE, "").lower() not in ("off", "0", "false", "no")


class Advertisement:
    """Advertises a run on the interface that has its IP address. It needs a thread without an
    event loop, because zeroconf would otherwise use that loop."""

    def __init__(self, endpoint: str) -> None:
        self._host, self._port = split_host_port(endpoint)
        self._name = secrets.token_hex(8)
        self._numbers: set[int] | None = None
        self._zeroconf: Zeroconf | None = None
        if is_discovery_allowed() and not is_loopback(self._host):
            import zeroconf

            with suppress(OSError, RuntimeError):  # The interface does not support multicast.
                self._zeroconf = zeroconf.Zeroconf(interfaces=[self._host])

    @property
    def is_active(self) -> bool:
        return self._zeroconf is not None

    def update(self, numbers: Collection[int]) -> None:
        """Advertise the numbers of these codes."""
        if self._zeroconf is None or set(numbers) == self._numbers:
            return
        from zeroconf import Error, ServiceInfo

        info = ServiceInfo(
            SERVICE,
            f"{self._name}.{SERVICE}",
            port=self._port,
            properties={"numbers": ",".join(map(str, sorted(numbers)))},
            server=f"{self._name}.local.",
            parsed_addresses=[self._host],
        )
        with suppress(Error):  # It times out on an overloaded machine, and the next call retries.
            self._zeroconf.update_service(info)  # A random name needs no probing for conflicts.
            self._numbers = set(numbers)

    def close(self) -> None:
        if self._zeroconf is not None:
            self._zeroconf.close()


class Browser:
    """Collects the runs that are advertised on any interface."""

    def __init__(self) -> None:
        self._runs: dict[str, tuple[str, list[str]]] = {}
        self._open: list[Zeroconf] = []
        if not is_discovery_allowed():
            return
        import zeroconf

        # Not all systems support multicast on a socket for both versions.
        for version in (zeroconf.IPVersion.V4Only, zeroconf.IPVersion.V6Only):
            with suppress(OSError, RuntimeError):  # No interface has this version.
                self._open.append(zeroconf.Zeroconf(ip_version=version))
        for each in self._open:
            each.add_service_listener(SERVICE, self)  # type: ignore[arg-type]

    @property
    def is_active(self) -> bool:
        return bool(self._open)

    def endpoints(self, number: int | None = None) -> list[str]:
        """Return the runs found so far, or those of them that have a code with this number."""
        runs = list(self._runs.values())
        return sorted({at for at, numbers in runs if number is None or str(number) in numbers})

    def close(self) -> None:
        for each in self._open:
            each.close()

    def add_service(self, zeroconf: Zeroconf, service: str, name: str) -> None:
        """Resolve an advertisement. zeroconf calls this method and the next two in its thread."""
        from zeroconf import Error

        with suppress(Error):
            info = zeroconf.get_service_info(service, name)
            if info and info.port and (hosts := info.parsed_scoped_addresses()):
                numbers = (info.decoded_properties.get("numbers") or "").split(",")
                if not is_loopback(hosts[0]):
                    self._runs[name] = format_host_port(hosts[0], info.port), numbers

    update_service = add_service

    def remove_service(self, zeroconf: Zeroconf, service: str, name: str) -> None:
        self._runs.pop(name, None)
