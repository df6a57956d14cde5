"""The keys of the control channel: one pair for the coordinator, and one for its agents.

CURVE (ZeroMQ RFC 26) encrypts and authenticates both directions. An agent needs only the join key,
which holds the coordinator's public key and the agents' secret key.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path

import zmq

from coterie.config.text_encoding import decode_text
from coterie.errors import JoinError
from coterie.machine.files.atomic_file import atomic_write

KEY_LENGTH = 40  # the length of a CURVE key in Z85


@dataclass(frozen=True)
class JoinKey:
    """The key that lets agents join a run. It has to be kept as secret as a password.

    >>> JoinKey.parse(CoordinatorKeys.make().join_key.text()).text()[:8]
    'coterie:'
    """

    server_public: bytes
    agent_secret: bytes = field(repr=False)

    @property
    def agent_public(self) -> bytes:
        """The agents' public key, which the coordinator admits."""
        return zmq.curve_public(self.agent_secret)

    @classmethod
    def for_same_server(cls, other: JoinKey) -> JoinKey:
        """Create a new key for the same coordinator as `other`."""
        _, agent_secret = zmq.curve_keypair()
        return cls(other.server_public, agent_secret)

    def text(self) -> str:
        """Format the key as one line."""
        return f"coterie:{(self.server_public + self.agent_secret).decode()}"

    @classmethod
    def parse(cls, text: str) -> JoinKey:
        """Parse a line of text, or raise `JoinError` if it is not a key."""
        head, _, body = text.strip().partition(":")
        server_public = body[:KEY_LENGTH].encode()
        agent_secret = body[KEY_LENGTH:].encode()
        if head != "coterie" or not (is_key(server_public) and is_key(agent_secret)):
            raise JoinError(
                "This is not a valid join key. Copy the file join.key, which has one line, from "
                "the coordinator's run folder."
            )
        return cls(server_public, agent_secret)

    def write(self, path: Path) -> None:
        """Write the key to a file that only its owner can read."""
        write_secret(path, self.text())

    @classmethod
    def read(cls, path: Path) -> JoinKey:
        """Read a key file, or raise `JoinError` if it is missing or invalid."""
        try:
            return cls.parse(decode_text(path.read_bytes(), errors="replace"))
        except OSError as error:
            raise JoinError(
                f"Cannot read the join key in {path}: {error.strerror}. Copy join.key from the "
                "coordinator's run folder."
            ) from error


def write_secret(path: Path, text: str) -> None:
    """Atomically write a file that only its owner can read."""
    with atomic_write(path, is_secret=True) as temporary:
        temporary.write_text(text + "\n")


def is_key(text: bytes) -> bool:
    """Check whether this is a CURVE key in Z85.

    >>> is_key(b"0" * 40), is_key(b"0" * 39)
    (True, False)
    """
    try:
        return len(text) == KEY_LENGTH and bool(zmq.curve_public(text))
    except zmq.ZMQError:  # not Z85
        return False


@dataclass(frozen=True)
class CoordinatorKeys:
    """The coordinator's secret key, and the join key of its agents."""

    server_secret: bytes = field(repr=False)
    join_key: JoinKey = field(repr=False)

    @classmethod
    def make(cls) -> CoordinatorKeys:
        """Generate new random keys."""
        server_public, server_secret = zmq.curve_keypair()
        _, agent_secret = zmq.curve_keypair()
        return cls(server_secret, JoinKey(server_public, agent_secret))

    def write(self, path: Path) -> None:
        """Write the secret key, for a coordinator that replaces this one.

        >>> import tempfile
        >>> with tempfile.TemporaryDirectory() as folder:
        ...     keys, path = CoordinatorKeys.make(), Path(folder, "coordinator.key")
        ...     keys.write(path)
        ...     CoordinatorKeys.read(path, keys.join_key) == keys
        True
        """
        write_secret(path, self.server_secret.decode())

    @classmethod
    def read(cls, path: Path, join_key: JoinKey) -> CoordinatorKeys:
        """Read the previous coordinator's key, or raise `JoinError` if it does not match."""
        try:
            secret = decode_text(path.read_bytes(), errors="replace").strip().encode()
        except OSError as error:
            raise JoinError(
                f"Cannot read the previous coordinator's key in {path}: {error.strerror}. Resume "
                "the run from a checkpoint with --resume."
            ) from error
        if not is_key(secret) or zmq.curve_public(secret) != join_key.server_public:
            raise JoinError(
                f"The key in {path} does not belong to join.key. Resume the run from a checkpoint "
                "with --resume."
            )
        return cls(secret, join_key)
