"""Decides which agents the control channel admits, and under which names.

A run has up to three keys: one for its own processes, one for other agents, and a temporary one,
which is stored as `guest.key`. ZeroMQ keeps accepting the temporary key after it expires, because
agents that it admitted have to reconnect. They are recognised by their secret process identity.
A paired machine has a key of its own, which stands for one of these until the pairing is revoked.
"""

from __future__ import annotations

import math
import re
import time
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from coterie.cluster.transport.control.keys import JoinKey, write_secret
from coterie.cluster.transport.control.messages import SERVER
from coterie.cluster.transport.control.paired_keys import PairedKeys
from coterie.errors import JoinError
from coterie.runs.log.process_logs import COORDINATOR

# These files are in the run folder.
RUN_KEY_FILE = "join.key"
GUEST_KEY_FILE = "guest.key"
ADMITTED_FILE = "guests"
OWN_KEY_FILE = "own.key"  # for the processes that the run starts itself
REVOKED = "The owner of the run has revoked this machine's pairing."


@dataclass
class Admission:
    """Admits holders of `join_keys`, and of `guest_key` if they connect by `guest_until_s`.

    >>> admission = Admission(frozenset({b"own"}), guest_key=b"guest", guest_until_s=100.0)
    >>> admission.refusal(b"ann", b"guest", now_s=99.0), admission.refusal(b"ann", b"guest", 101.0)
    ('', '')
    >>> admission.refusal(b"bob", b"own", now_s=101.0)
    ''
    >>> admission.refusal(b"bob", b"guest", now_s=190.0)
    'The temporary key expired 1.5 minutes ago. Ask the owner of the run for its join.key.'
    """

    join_keys: frozenset[bytes]  # valid for the whole run
    guest_key: bytes | None = None
    guest_until_s: float = math.inf  # on the monotonic clock, which a machine's processes share
    admitted_file: Path | None = None  # lets a restarted coordinator recognise admitted agents
    admitted_ids: set[bytes] = field(default_factory=set)
    own_key: bytes | None = None  # for the run's own processes, which may use any name
    own_names: frozenset[str] = frozenset()  # names that other agents may not use
    _paired: PairedKeys = field(default_factory=PairedKeys, init=False, compare=False)

    def is_known(self, key: bytes) -> bool:
        """Check whether a client's public key, in Z85, is known."""
        return self._origin(key) is not None

    def is_paired(self, key: bytes) -> bool:
        """Check whether a key is that of a paired machine, and may thus be revoked."""
        return self._origin(key) not in (key, None)

    def _origin(self, key: bytes) -> bytes | None:
        """Return the run's key that a client's key is or stands for, or None."""
        if key in self.join_keys or key in (self.guest_key, self.own_key):
            return key
        return self._paired.origin(key, [*self.join_keys, *filter(None, [self.guest_key])])

    def refusal(self, identity: bytes, key: bytes, now_s: float) -> str:
        """Return the reason for refusing an agent, or "" if it is admitted."""
        if (origin := self._origin(key)) is None:  # It was known when it connected.
            return REVOKED
        if origin != self.guest_key or identity in self.admitted_ids:
            return ""
        if reason := self.expiry(key, now_s):
            return reason
        self.admitted_ids.add(identity)
        with suppress(OSError):  # A full disk must not stop the run. The next admission retries.
            self._save()
        return ""

    def expiry(self, key: bytes, now_s: float) -> str:
        """Return a refusal if a key has expired, or "". This admits nobody."""
        if now_s <= self.guest_until_s or self._origin(key) != self.guest_key:
            return ""
        return (
            f"The temporary key expired {(now_s - self.guest_until_s) / 60:.1f} minutes ago. "
            "Ask the owner of the run for its join.key."
        )

    def name_refusal(self, name: str, key: bytes) -> str:
        """Return the reason why an agent may not use a name, or "" if it may.

        >>> admission = Admission(frozenset(), own_key=b"own", own_names=frozenset({"agent-0"}))
        >>> admission.name_refusal("agent-0", b"own"), admission.name_refusal("ann", b"other")
        ('', '')
        >>> admission.name_refusal("agent-0", b"other")
        'There is already an agent named agent-0. Choose another name with --name.'
        """
        if self.own_key is not None and key == self.own_key:
            return ""
        if name in self.own_names:
            return name_is_taken(name)
        try:
            check_agent_name(name)
        except JoinError as error:
            return str(error)
        return ""

    def _save(self) -> None:
        if self.admitted_file is not None:
            hex_ids = (identity.hex() for identity in sorted(self.admitted_ids))
            write_secret(self.admitted_file, "\n".join([repr(self.guest_until_s), *hex_ids]))

    @classmethod
    def for_run(
        cls,
        join_key: JoinKey,
        run: Path,
        minutes: float | None,
        is_new_run: bool,
        own_names: Collection[str] = (),
    ) -> Admission:
        """Set up a run's admission, with a temporary key if `minutes` is given."""
        admission = cls._for_others(join_key, run, minutes, is_new_run)
        if is_new_run:
            JoinKey.for_same_server(join_key).write(run / OWN_KEY_FILE)
        admission.own_key = JoinKey.read(run / OWN_KEY_FILE).agent_public
        admission.own_names = frozenset(own_names)
        return admission

    @classmethod
    def _for_others(
        cls, join_key: JoinKey, run: Path, minutes: float | None, is_new_run: bool
    ) -> Admission:
        join_keys = frozenset({join_key.agent_public})
        if minutes is None:
            return cls(join_keys)
        if is_new_run:
            guest = JoinKey.for_same_server(join_key)
            guest.write(run / GUEST_KEY_FILE)
            until_s = time.monotonic() + 60 * minutes
            admission = cls(join_keys, guest.agent_public, until_s, run / ADMITTED_FILE)
            admission._save()
            return admission
        guest = JoinKey.read(run / GUEST_KEY_FILE)
        try:
            guest_until, *hex_ids = (run / ADMITTED_FILE).read_text().split()
            admitted_ids = {bytes.fromhex(hex_id) for hex_id in hex_ids}
            return cls(
                join_keys, guest.agent_public, float(guest_until), run / ADMITTED_FILE, admitted_ids
            )
        except (OSError, ValueError) as error:
            raise JoinError(
                f"Cannot read the admitted agents from {run / ADMITTED_FILE} ({error}). Resume "
                "the run from a checkpoint with --resume."
            ) from error


MAX_NAME_LENGTH = 64
RESERVED_NAMES = (SERVER, COORDINATOR)  # used by the run's own processes
_NAME_PATTERN = re.compile(rf"[A-Za-z0-9_][A-Za-z0-9._-]{{0,{MAX_NAME_LENGTH - 1}}}")


def name_is_taken(name: str) -> str:
    """Return the refusal of a second agent with this name."""
    return f"There is already an agent named {name}. Choose another name with --name."


def check_agent_name(name: str) -> None:
    """Raise `JoinError` if a name is invalid or reserved.

    >>> check_agent_name("lab-3.local")
    >>> check_agent_name("lab/../../box")
    Traceback (most recent call last):
    coterie.errors.JoinError: 'lab/../../box' is not a valid agent name. ...
    """
    if name in RESERVED_NAMES:
        raise JoinError(
            f"The name {name!r} is reserved for a process of the run itself. Choose another name "
            "with --name."
        )
    if not _NAME_PATTERN.fullmatch(name):
        raise JoinError(
            f"{name!r:.80} is not a valid agent name. Choose one with --name that has at most "
            f"{MAX_NAME_LENGTH} ASCII letters, digits, '.', '-' and '_', and does not start with "
            "'.' or '-'."
        )


def to_agent_name(host: str, max_length: int = MAX_NAME_LENGTH) -> str:
    """Convert a host name to a valid agent name.

    >>> to_agent_name("Ann's laptop"), to_agent_name("hub"), to_agent_name("-")
    ('Ann-s-laptop', 'hub-node', 'agent')
    """
    name = re.sub(r"[^A-Za-z0-9._-]", "-", host).lstrip(".-")[:max_length] or "agent"
    return f"{name}-node" if name in RESERVED_NAMES else name
