"""The run's side of invitations: it issues codes, and gives the join key to those who know one."""

from __future__ import annotations

import math
import secrets
import socket
import ssl
import threading
import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass, field
from typing import ClassVar

from coterie.cluster.transport.control.admission import to_agent_name
from coterie.cluster.transport.control.keys import JoinKey
from coterie.cluster.transport.control.paired_keys import paired_key
from coterie.cluster.transport.pairing import codes
from coterie.cluster.transport.pairing.codes import Code, CodeBook
from coterie.cluster.transport.pairing.exchange import (
    PROTOCOL,
    Challenge,
    Grant,
    Opening,
    Pairing,
    Request,
    Session,
)
from coterie.cluster.transport.pairing.store import PairingStore, StoredPairing
from coterie.cluster.transport.pairing.tls import OwnKey, PinnedKeys
from coterie.errors import JoinError


@dataclass(frozen=True)
class InvitationState:
    """What a run shows and advertises."""

    code: Code | None
    guest: str  # for whom the code is, in a federation
    remaining_s: float
    numbers: tuple[int, ...]
    is_locked: bool


@dataclass
class Inviter:
    """Responds to key exchanges, which may run in parallel threads.

    Agents receive `key`, or one that is derived from it if they are paired. A federation instead
    has `guest_keys`, each of which is sent once.
    A run that `is_starting` has a code but no key, so machines are told to wait until `admit`.
    """

    max_kept_connections: ClassVar[int] = 0

    key: JoinKey | None
    tell: Callable[[str], object]
    guest_keys: dict[str, JoinKey] = field(default_factory=dict)
    on_guest: Callable[[str], object] = lambda name: None  # called when a guest has its key
    until_s: float = math.inf  # when `key` stops admitting agents
    store: PairingStore = field(default_factory=PairingStore)
    clock: Callable[[], float] = time.monotonic
    is_starting: bool = False
    workload: str = ""  # see `Challenge`

    def __post_init__(self) -> None:
        self._book = CodeBook()
        self._lock = threading.RLock()
        self._run_id = secrets.token_hex(8)
        self._told_version: set[str] = set()

    def refresh(self) -> InvitationState:
        """Replace a code that has expired or was used, and return the state."""
        with self._lock:
            book = self._book
            now_s = self.clock()
            if book.current and now_s >= book.expires_s and not self.is_starting:
                book.retire("expired")
                self._tell_expired()
            has_key = (self._admits_agents or self.guest_keys) and now_s < self.until_s
            if (has_key or self.is_starting) and not (book.current or book.is_locked):
                book.issue(min(now_s + codes.LIFETIME_S, self.until_s))
            numbers = tuple(book.by_number)
            remaining_s = book.expires_s - now_s
            return InvitationState(book.current, self._guest, remaining_s, numbers, book.is_locked)

    def admit(self, key: JoinKey) -> None:
        """Begin to give out the run's key. The code's lifetime counts from now."""
        with self._lock:
            self._book.expires_s = self.clock() + codes.LIFETIME_S
            self.key = key
            self.is_starting = False

    def skip_guest(self, name: str) -> None:
        """Stop inviting a guest who has its key."""
        with self._lock:
            if name in self.guest_keys:
                if name == self._guest:
                    self._book.retire("used")
                del self.guest_keys[name]
                self.on_guest(name)

    def respond(self, connection: socket.socket) -> None:
        """Carry out one exchange. Raise OSError or ValueError if the other side breaks it off."""
        with closing(Session(connection, is_run=True)) as session:
            opening = session.receive(Opening)
            if opening.protocol != PROTOCOL:
                self._tell_version("A machine")
                session.send(Challenge(refusal="version"))
            elif self.is_starting and (
                opening.pairing_id or opening.number in self._book.by_number
            ):
                session.send(Challenge(refusal="starting", workload=self.workload))
            elif opening.pairing_id:
                self._respond_to_pairing(session, opening)
            else:
                self._respond_to_code(session, opening)

    def _tell_version(self, who: str) -> None:
        if who not in self._told_version:
            self._told_version.add(who)
            self.tell(f"{who} has another version of Coterie. Install this version there.")

    def _tell_expired(self) -> None:
        self.tell("The code has expired.")

    @property
    def _admits_agents(self) -> bool:
        return self.key is not None

    @property
    def _guest(self) -> str:
        return next(iter(self.guest_keys), "")

    def _respond_to_pairing(self, session: Session, opening: Opening) -> None:
        pairing = self._find(opening.pairing_id)
        if not self._admits_agents or pairing is None:
            session.send(Challenge(refusal="unknown" if self._admits_agents else "guests"))
        elif request := _confirmed_request(session, Challenge(), pairing.keys):
            if refusal := self._refusal(request, has_code=False):
                session.send(Grant(refusal=refusal))
            else:
                session.send(self._grant_to_paired(pairing, request))
                self._keep_responding(session, pairing)

    def _keep_responding(self, session: Session, pairing: StoredPairing) -> None:
        """End the exchange, because a run has only one response."""

    def _find(self, pairing_id: str) -> StoredPairing | None:
        return self.store.find("agent", pairing_id)

    def _refusal(self, request: Request, has_code: bool) -> str:
        return "guests" if request.certificate and self.key is None else ""

    def _grant_to_paired(self, pairing: StoredPairing, request: Request) -> Grant:
        assert self.key is not None
        return Grant(key=paired_key(self.key, pairing).text(), run_id=self._run_id)

    def _respond_to_code(self, session: Session, opening: Opening) -> None:
        with self._lock:
            code = self._book.by_number.get(opening.number)
            request = None
            refusal = "locked" if self._book.is_locked else "" if code else "unknown"
            is_attempt = not refusal and code == self._book.current  # Old codes admit nobody.
            if is_attempt and not self._book.begin_attempt():
                refusal = "busy"
        if refusal or code is None:
            session.send(Challenge(refusal=refusal))
            return
        try:
            challenge = Challenge(element=session.start(str(code)))
            request = _confirmed_request(session, challenge, session.finish(opening.element))
        finally:
            if is_attempt:
                self._end_attempt(is_correct=request is not None)
        if request is not None:
            session.send(self._redeem(code, request))

    def _end_attempt(self, is_correct: bool) -> None:
        with self._lock:
            self._book.end_attempt(is_correct)
            if not is_correct:
                count = f"{self._book.num_failures} of {codes.MAX_FAILURES}"
                self.tell(f"A machine has tried a wrong code (failed attempt {count}).")

    def _redeem(self, code: Code, request: Request) -> Grant:
        with self._lock:
            if refusal := self._book.refusal(code, self.clock()):
                return Grant(refusal=refusal)
            if refusal := self._refusal(request, has_code=True):
                return Grant(refusal=refusal)
            try:
                pairing = self._pair(request)
            except JoinError as error:
                self.tell(str(error))
                return Grant(refusal="storage")
            self._book.retire("used")
            return self._grant_for_code(request.machine.name, pairing)

    def _grant_for_code(self, name: str, pairing: Pairing | None) -> Grant:
        key = self.key or self.guest_keys[self._guest]
        self.skip_guest(self._guest)
        self.tell(f"{name} has used the code.")
        if pairing:
            if (stored := self._find(pairing.id)) is None:
                return Grant(refusal="storage")
            key = paired_key(key, stored)
            self.tell(
                f"{name} will also join your pool and your later runs with --invite. To prevent "
                f"that, run: coterie pairings --revoke {name}"
            )
        return Grant(key=key.text(), is_guest=self.key is None, pairing=pairing)

    def _pair(self, request: Request) -> Pairing | None:
        if request.certificate is None:
            return None
        keys = PinnedKeys(own=OwnKey.make(is_run=True), peer_certificate=request.certificate)
        stored = StoredPairing(
            id=secrets.token_hex(6), keys=keys, peer=request.machine, role="agent"
        )
        own = self.store.identity(to_agent_name(socket.gethostname()))
        self.store.add(stored)
        return Pairing(id=stored.id, certificate=keys.own.certificate, peer=own)


def _confirmed_request(session: Session, challenge: Challenge, keys: PinnedKeys) -> Request | None:
    """Return the machine's request, or None if the machine has other keys."""
    session.send(challenge)
    try:
        session.secure(keys)
    except ssl.SSLError:
        return None
    return session.receive(Request)
