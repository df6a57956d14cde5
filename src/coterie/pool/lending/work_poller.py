"""Asks pools and runs for work. Each address has a thread, so that a slow one delays nothing."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass, field

from coterie.cluster.transport.pairing.discovery import Browser
from coterie.cluster.transport.pairing.exchange import Grant, GrantClient, Refused, Request
from coterie.cluster.transport.pairing.store import StoredPairing
from coterie.machine.network.addresses import format_host_port, split_host_port

POOL_POLL_S = 1.0
POLL_S = 2.0
BROWSE_S = 30.0  # A new browser also uses the interfaces that have come up in the meantime.


@dataclass(eq=False)
class WorkPoller:
    """Holds the newest response from an address at which a paired owner may have work."""

    owner: StoredPairing
    endpoint: str
    grant: Grant | None = None  # It is kept while the address is silent.
    granted_s: float = -math.inf
    refusal: Refused | None = None  # of the newest exchange
    _is_due: threading.Event = field(default_factory=threading.Event)
    _is_closed: bool = False

    @property
    def responds(self) -> bool:
        return self.grant is not None and self.refusal is None

    @property
    def is_reached(self) -> bool:
        """Whether the newest exchange has had a response, even if that was a refusal."""
        if self.refusal is None:
            return self.grant is not None
        return self.refusal.reason not in ("unreachable", "closed")

    @property
    def pool_id(self) -> str:
        return self.grant.run_id if self.grant and self.grant.is_pool else ""

    @property
    def avoids_tunnel(self) -> bool:
        return self.grant is not None and self.grant.direct_endpoint == self.endpoint

    def beside(self, port: int) -> str:
        """Return the address at which this machine reaches another port of the owner."""
        host, own_port = split_host_port(self.endpoint)
        if self.grant and self.grant.tunnelled_port:
            port += own_port - self.grant.tunnelled_port
        return format_host_port(host, port)

    def start(self, describe: Callable[[WorkPoller], Request], wake: Callable[[], object]) -> None:
        threading.Thread(target=self._keep_asking, args=(describe, wake), daemon=True).start()

    def ask_now(self) -> None:
        self._is_due.set()

    def close(self) -> None:
        self._is_closed = True
        self._is_due.set()

    def _keep_asking(
        self, describe: Callable[[WorkPoller], Request], wake: Callable[[], object]
    ) -> None:
        client = GrantClient(self.endpoint, (self.owner.id, self.owner.keys))
        while not self._is_closed:
            self._is_due.clear()
            asked_s = time.monotonic()
            try:
                self.grant = client.request(describe(self))
                self.granted_s = time.monotonic()
                self.refusal = None
            except Refused as refusal:
                self.refusal = refusal
                if refusal.reason == "unknown":
                    self.grant = None
            wake()
            is_held = self.pool_id and self.responds  # A pool may have waited for work meanwhile.
            waited_s = time.monotonic() - asked_s if is_held else 0.0
            self._is_due.wait((POOL_POLL_S if self.pool_id else POLL_S) - waited_s)
        client.close()


class Discovery:
    """Keeps a list of the pools and runs that are advertised on the local network."""

    def __init__(self) -> None:
        self.endpoints: list[str] = []
        self._closing = threading.Event()
        threading.Thread(target=self._browse, daemon=True).start()

    def close(self) -> None:
        self._closing.set()

    def _browse(self) -> None:
        while not self._closing.is_set():
            until_s = time.monotonic() + BROWSE_S
            with closing(Browser()) as browser:
                while time.monotonic() < until_s and not self._closing.wait(POOL_POLL_S):
                    self.endpoints = browser.endpoints()
