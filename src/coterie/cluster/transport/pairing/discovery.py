"""Finds inviting runs on the local network, with multicast DNS.

An invitation is advertised with a random name, the run's address and the numbers of its codes.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from coterie.cluster.transport.connection.multicast import endpoints_in, open_all_interfaces

if TYPE_CHECKING:
    from zeroconf import Zeroconf

SERVICE = "_coterie._tcp.local."


class Browser:
    """Collects the runs that are advertised on any interface."""

    def __init__(self) -> None:
        self._runs: dict[str, tuple[str, list[str]]] = {}
        self._open = open_all_interfaces()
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
            if info and (endpoints := endpoints_in(info)):
                numbers = (info.decoded_properties.get("numbers") or "").split(",")
                self._runs[name] = endpoints[0], numbers

    update_service = add_service

    def remove_service(self, zeroconf: Zeroconf, service: str, name: str) -> None:
        self._runs.pop(name, None)
