"""A pool's side of the pairing exchange, in which it gives assignments instead of one key."""

from __future__ import annotations

import threading
from collections.abc import Callable
from dataclasses import dataclass

import coterie
from coterie.cluster.transport.control.encoding import version_refusal
from coterie.cluster.transport.pairing.exchange import Grant, Pairing, Request, Session
from coterie.cluster.transport.pairing.inviter import Inviter
from coterie.cluster.transport.pairing.store import StoredPairing


@dataclass(kw_only=True)
class PoolInviter(Inviter):
    """Pairs machines that stay, and lets `grant` respond to their reports."""

    max_kept_connections = 32  # Each takes three descriptors. Further machines reconnect.

    find_pairing: Callable[[str], StoredPairing | None]  # among those that only the pool has
    grant: Callable[[StoredPairing, Request], Grant]  # It must refuse a revoked pairing.

    def __post_init__(self) -> None:
        super().__post_init__()
        self._kept_slots = threading.Semaphore(self.max_kept_connections)

    def _keep_responding(self, session: Session, pairing: StoredPairing) -> None:
        """Respond to a machine's further reports, until it disconnects or falls silent."""
        if not self._kept_slots.acquire(blocking=False):
            return
        try:
            grant = Grant()
            while not grant.refusal:
                grant = self._grant_to_paired(pairing, session.receive(Request))
                session.send(grant)
        finally:
            self._kept_slots.release()

    @property
    def _admits_agents(self) -> bool:
        return True

    def _tell_expired(self) -> None:
        """Say nothing, because a pool's code expires every ten minutes for weeks."""

    def _find(self, pairing_id: str) -> StoredPairing | None:
        return self.find_pairing(pairing_id) or super()._find(pairing_id)

    def _refusal(self, request: Request, has_code: bool) -> str:
        if not has_code:
            return ""
        return self._version_refusal(request) or ("" if request.certificate else "stay")

    def _version_refusal(self, request: Request) -> str:
        if not version_refusal(request.version, coterie.__version__):
            return ""
        self._tell_version(f"The machine {request.machine.name}")
        return "version"

    def _grant_to_paired(self, pairing: StoredPairing, request: Request) -> Grant:
        """Hear a machine of another version, and let it finish the work that it has."""
        grant = self.grant(pairing, request)
        if request.devices and all(each.run_id or each.held for each in request.devices):
            self.store.mark_busy(pairing)
        is_working = any(each.run_id for each in request.devices)
        return (
            grant if is_working or not self._version_refusal(request) else Grant(refusal="version")
        )

    def _grant_for_code(self, name: str, pairing: Pairing | None) -> Grant:
        self.tell(
            f"{name} has joined the pool. If it passed --accept-code, everyone who can submit jobs "
            f"can run any code there. To remove it, run: coterie pairings --revoke {name}"
        )
        return Grant(is_pool=True, pairing=pairing)
