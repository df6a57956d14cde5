"""What the pool stores about each added machine."""

from __future__ import annotations

import secrets
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path

from pydantic import BaseModel, Field

from coterie.cluster.transport.pairing.exchange import Identity, Name
from coterie.cluster.transport.pairing.store import StoredPairing
from coterie.cluster.transport.pairing.tls import PinnedKeys
from coterie.errors import JobError
from coterie.machine.compute.gpu_use import YIELD_ABOVE
from coterie.machine.files.atomic_file import atomic_write


class Host(BaseModel):
    """An added machine. Its pairing holds only for the pool, and not for runs that invite."""

    name: Name
    destination: str  # as `ssh` takes it
    id: str = Field(default_factory=lambda: secrets.token_hex(6))
    secret: str = Field(default_factory=lambda: secrets.token_hex(32), repr=False)
    python: str = ""
    folder: str = ""
    port: int = 0  # on that machine, which leads to the pool's port
    machine_id: str = ""
    version: str = ""
    installed_s: float = 0.0
    is_rented: bool = False
    when_idle: str = ""
    idle_s: float = 0.0
    pause_when: str = ""
    yield_above: float = YIELD_ABOVE
    arguments: list[str] = []  # of `coterie join`
    variables: dict[str, str] = Field(default={}, repr=False)

    @property
    def pairing(self) -> StoredPairing:
        peer = Identity(name=self.name)
        return StoredPairing(id=self.id, peer=peer, keys=_keys(self.secret), role="agent")


@lru_cache(maxsize=256)
def _keys(secret: str) -> PinnedKeys:
    return PinnedKeys.derive(bytes.fromhex(secret), is_run=True)


@dataclass(frozen=True)
class Hosts:
    """The added machines of the pool that has this folder."""

    pool_folder: Path

    def path(self, host: Host, suffix: str = ".host") -> Path:
        return self.pool_folder / "hosts" / f"{host.id}{suffix}"

    def all(self) -> list[Host]:
        found = []
        for path in self.pool_folder.glob("hosts/*.host"):
            with suppress(FileNotFoundError, ValueError):
                found.append(Host.model_validate_json(path.read_bytes()))
        return sorted(found, key=lambda host: host.name)

    def with_id(self, pairing_id: str) -> Host | None:
        return next((host for host in self.all() if host.id == pairing_id), None)

    def find(self, text: str) -> Host:
        for host in self.all():
            if text in (host.name, host.destination):
                return host
        raise JobError(
            f"No machine named {text} was added with `coterie pool add`. List the machines with "
            "`coterie queue`, and those that joined with a code with `coterie pairings`."
        )

    def save(self, host: Host) -> None:
        self.path(host).parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with atomic_write(self.path(host), is_durable=True, is_secret=True) as temporary:
            temporary.write_text(host.model_dump_json(), "utf-8")

    def problem(self, host: Host) -> str:
        """Return why the last tunnel to a machine has ended, unless a newer one works."""
        with suppress(OSError):
            return self.path(host, ".problem").read_text("utf-8")
        return ""
