"""Keys of the control channel: one pair for the coordinator, one for its agents.

CURVE (Bernstein 2011, as in ZeroMQ's RFC 26) encrypts and authenticates both ways. The join key is
all that an agent needs: the coordinator's public key and the agents' secret key.
"""

from __future__ import annotations

import os
import tempfile
from dataclasses import dataclass, field
from pathlib import Path

import zmq

from coterie.config.text_encoding import decode_text
from coterie.errors import JoinError

KEY_LENGTH = 40  # of a CURVE key in Z85


@dataclass(frozen=True)
class JoinKey:
    """The key that lets agents join a run: as secret as a password.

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
        """A new key for the coordinator of another join key."""
        _, agent_secret = zmq.curve_keypair()
        return cls(other.server_public, agent_secret)

    def text(self) -> str:
        """The key as one line."""
        return f"coterie:{(self.server_public + self.agent_secret).decode()}"

    @classmethod
    def parse(cls, text: str) -> JoinKey:
        """The key in a line of text; raises JoinError if it is not one."""
        head, _, body = text.strip().partition(":")
        server_public, agent_secret = body[:KEY_LENGTH].encode(), body[KEY_LENGTH:].encode()
        if head != "coterie" or not (is_key(server_public) and is_key(agent_secret)):
            raise JoinError(
                "expected a join key (the one line of the run's join.key file), found something "
                "else; copy that file from the coordinator's run folder"
            )
        return cls(server_public, agent_secret)

    def write(self, path: Path) -> None:
        """Write the key to a file that only its owner can read."""
        write_secret(path, self.text())

    @classmethod
    def read(cls, path: Path) -> JoinKey:
        """The key in a file; raises JoinError if it is missing or not a key."""
        try:
            return cls.parse(decode_text(path.read_bytes(), errors="replace"))
        except OSError as error:
            raise JoinError(
                f"expected a join key in {path}, found {error.strerror}; "
                "copy join.key from the coordinator's run folder"
            ) from error


def write_secret(path: Path, text: str) -> None:
    """Write a file that only its owner can read; an interruption leaves the previous one."""
    descriptor, temporary = tempfile.mkstemp(dir=path.parent, prefix=f".{path.name}.")  # mode 0600
    try:
        with os.fdopen(descriptor, "w") as file:
            file.write(text + "\n")
        os.replace(temporary, path)
    except BaseException:
        os.unlink(temporary)
        raise


def is_key(text: bytes) -> bool:
    """Whether this is a CURVE key in Z85.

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
        """New keys from the system's randomness."""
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
        """The keys of the previous coordinator; raises JoinError if they are missing or differ."""
        try:
            secret = decode_text(path.read_bytes(), errors="replace").strip().encode()
        except OSError as error:
            raise JoinError(
                f"expected the previous coordinator's key in {path}, found {error.strerror}; "
                "start the run again from a checkpoint with --resume"
            ) from error
        if not is_key(secret) or zmq.curve_public(secret) != join_key.server_public:
            raise JoinError(
                f"expected the key that belongs to join.key in {path}, found another; "
                "start the run again from a checkpoint with --resume"
            )
        return cls(secret, join_key)
