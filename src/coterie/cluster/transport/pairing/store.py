"""Stores this user's pairings and redeemed codes, in files that only the user can read."""

from __future__ import annotations

import hashlib
import json
import os
import secrets
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

from pydantic import BaseModel, Field

from coterie.cluster.transport.control.keys import write_secret
from coterie.cluster.transport.pairing.codes import Code
from coterie.cluster.transport.pairing.exchange import Hex, Identity
from coterie.cluster.transport.pairing.tls import PinnedKeys
from coterie.errors import JoinError
from coterie.machine.compute.gpu_use import YIELD_ABOVE
from coterie.machine.files.file_locks import lock
from coterie.machine.host.identity import config_folder, machine_id
from coterie.migrations.pairings import migrate_pairing
from coterie.runs.folder.liveness import file_age_s

MAX_REDEEMED = 50
BUSY_S = 10.0  # A machine reports to its pool about once a second.
Role = Literal["owner", "agent"]  # of the other machine


class StoredPairing(BaseModel):
    """A pairing. On a machine that stays, it includes how to join this owner's runs."""

    id: Hex
    peer: Identity
    keys: PinnedKeys = Field(repr=False)
    role: Role
    endpoint: str = ""  # Without one, runs are discovered.
    folder: str = ""
    arguments: list[str] = Field(default_factory=list)  # of `coterie join`
    yield_above: float = YIELD_ABOVE
    pause_when: str = ""

    def option(self, name: str) -> str:
        """Return the value of an option in `arguments`, or "" if it was not given."""
        pairs = (each.partition("=") for each in self.arguments)
        return next((value for option, _, value in pairs if option == f"--{name}"), "")


class RedeemedCode(BaseModel):
    """The address and join key that an invitation code gave, stored for rejoining the run."""

    endpoint: str
    key: str = Field(repr=False)
    is_guest: bool = False
    pairing_id: str = ""


@dataclass(frozen=True)
class PairingStore:
    """Keeps one file per record, so that several processes need no lock."""

    folder: Path = field(default_factory=config_folder)

    def identity(self, name: str) -> Identity:
        """Return this machine's identity, which is created on first use."""
        path = self.folder / "machine-id"
        with self._changing():
            if not path.exists():
                write_secret(path, secrets.token_hex(16))
            folder_id = hashlib.sha256(path.read_bytes()).hexdigest()
        return Identity(name=name, machine_id=folder_id, key_id=machine_id())

    def pairings(self, role: Role | None = None) -> list[StoredPairing]:
        """Return the pairings. A damaged file counts as revoked."""
        return [each for each in self._by_path().values() if role in (None, each.role)]

    def find(self, role: Role, pairing_id: str) -> StoredPairing | None:
        return next((each for each in self.pairings(role) if each.id == pairing_id), None)

    def add(self, pairing: StoredPairing) -> None:
        """Store a pairing in place of any earlier one with the same machine."""
        peer = pairing.peer
        path = self.folder / f"{pairing.role}-{peer.machine_id[:32]}-{pairing.id}.pairing"
        with self._changing():
            write_secret(path, pairing.model_dump_json())
            for other, each in self._by_path().items():
                if other != path and each.role == pairing.role and peer.replaces(each.peer):
                    other.unlink(missing_ok=True)

    def revoke(self, name_or_id: str) -> list[StoredPairing]:
        """Delete and return the pairings with this machine name or ID."""
        stored = self._by_path().items()
        found = {path: each for path, each in stored if name_or_id in (each.peer.name, each.id)}
        with self._changing():
            for path in found:
                path.unlink(missing_ok=True)
        return list(found.values())

    def redeemed(self, code: Code) -> RedeemedCode | None:
        try:
            return RedeemedCode.model_validate_json((self.folder / f"{code}.code").read_bytes())
        except OSError, ValueError:
            return None

    def remember(self, code: Code, redeemed: RedeemedCode) -> None:
        with self._changing():
            write_secret(self.folder / f"{code}.code", redeemed.model_dump_json())
            for path in sorted(self.folder.glob("*.code"), key=os.path.getmtime)[:-MAX_REDEEMED]:
                path.unlink(missing_ok=True)

    @contextmanager
    def inviting_at(self, port: int) -> Iterator[None]:
        """Record the port of a run that invites, for as long as the block and the process last."""
        path = self.folder / f"{machine_id()}-{port}.inviting"
        with ExitStack() as stack:
            with suppress(OSError, JoinError), self._changing():
                path.touch(mode=0o600)
                stack.callback(path.unlink, missing_ok=True)
                lock(stack.enter_context(path.open("ab")).fileno(), waits=True)
            yield

    def inviting_ports(self) -> list[int]:
        """Return the ports at which this user's runs invite on this machine."""
        ports = []
        for path in sorted(self.folder.glob(f"{machine_id()}-*.inviting")):
            with suppress(OSError, ValueError), path.open("rb") as file:
                if not lock(file.fileno(), is_shared=True):
                    ports.append(int(path.stem.rpartition("-")[2]))
        return ports

    def mark_busy(self, pairing: StoredPairing) -> None:
        """Record that a machine has just told the pool that it has no free device."""
        with suppress(OSError):
            (self.folder / f"{pairing.id}.busy").touch(mode=0o600)

    def idle_agents(self) -> list[StoredPairing]:
        """Return the machines that neither the pool nor a run is using. They may be offline."""
        if self.inviting_ports():  # Every machine without other work joins such a run.
            return []
        return [each for each in self.pairings("agent") if not self._is_busy(each)]

    def _is_busy(self, pairing: StoredPairing) -> bool:
        with suppress(OSError):
            return file_age_s(self.folder / f"{pairing.id}.busy") < BUSY_S
        return False

    def _by_path(self) -> dict[Path, StoredPairing]:
        found = {}
        for path in sorted(self.folder.glob("*.pairing")):
            with suppress(OSError, ValueError):
                found[path] = _read_pairing(path)
        return found

    @contextmanager
    def _changing(self) -> Iterator[None]:
        try:
            self.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            yield
        except OSError as error:
            raise JoinError(
                f"Cannot write to {self.folder}: {error.strerror}. Make the folder writable, or "
                "set XDG_CONFIG_HOME to another one."
            ) from None


def _read_pairing(path: Path) -> StoredPairing:
    stored = json.loads(path.read_bytes())
    current = migrate_pairing(stored, PinnedKeys.derive)
    pairing = StoredPairing.model_validate(current)
    if current != stored:
        with suppress(OSError):  # In a read-only folder, it is migrated each time.
            write_secret(path, pairing.model_dump_json())
    return pairing
