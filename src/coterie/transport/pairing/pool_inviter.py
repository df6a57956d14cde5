"""A pool's side of the pairing exchange, in which it gives assignments instead of one key."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import coterie
from coterie.transport.control.encoding import version_refusal
from coterie.transport.pairing.exchange import Grant, Pairing, Request
from coterie.transport.pairing.inviter import Inviter
from coterie.transport.pairing.store import StoredPairing


@dataclass(kw_only=True)
class PoolInviter(Inviter):
    """Pairs machines that stay, and lets `grant` respond to their reports."""

    own_pairing: StoredPairing  # of the pool's own machine, which `coterie pairings` does not list
    grant: Callable[[StoredPairing, Request], Grant]

    @property
    def _admits_agents(self) -> bool:
        return True

    def _tell_expired(self) -> None:
        """Say nothing, because a pool's code expires every ten minutes for weeks."""

    def _find(self, pairing_id: str) -> StoredPairing | None:
        return self.own_pairing if pairing_id == self.own_pairing.id else super()._find(pairing_id)

    def _refusal(self, request: Request, has_code: bool) -> str:
        if not request.version or version_refusal(request.version, coterie.__version__):
            self._tell_version(f"The machine {request.machine.name}")
            return "version"
        return "stay" if has_code and request.certificate is None else ""

    def _grant_to_paired(self, pairing: StoredPairing, request: Request) -> Grant:
        return self.grant(pairing, request)

    def _grant_for_code(self, name: str, pairing: Pairing | None) -> Grant:
        self.tell(
            f"{name} has joined the pool. If it passed --accept-code, everyone who can submit jobs "
            f"can run any code there. To remove it, run: coterie pairings --revoke {name}"
        )
        return Grant(is_pool=True, pairing=pairing)
