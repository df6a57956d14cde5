"""The exchange in which a machine obtains a run's join key with a code or a stored pairing.

Both sides derive a session key from the password with SPAKE2. An eavesdropper learns nothing about
the password, and an impostor on either side can test one guess per connection. The machine confirms
the session key with an encrypted `Request`. Only then does the run send its encrypted `Grant`,
which also proves that the run knows the password.
"""

from __future__ import annotations

import socket
import time
from typing import Annotated, TypeVar

from pydantic import BaseModel, Field

from coterie.errors import JoinError
from coterie.machine.addresses import doctor_advice, split_host_port
from coterie.transport.control.port_forwarder import PAIRING_SIGNATURE

CONNECT_TIMEOUT_S = 4.0
MESSAGE_TIMEOUT_S = 20.0
REFUSALS = {
    "wrong": "This code is wrong. Compare it with the code that the run printed, because the run "
    "allows only a few attempts.",
    "expired": "This code has expired. Use the newest code that the run has printed.",
    "used": "This code has already been used, and each code admits one machine. Use the newest "
    "code that the run has printed.",
    "locked": "The run no longer accepts codes, because too many attempts have failed. Join with "
    "the key that it has printed, or restart it with --invite.",
    "busy": "Other machines are trying this code right now. Try again in a minute.",
    "unknown": "The run at {endpoint} has no code with this number. Use the newest code that it "
    "has printed.",
    "guests": "This code invites a guest of a federation, who has to agree to each run. Replace "
    "--stay with --data FILE.",
    "storage": "The run's machine cannot store the pairing. See its screen, or remove --stay.",
    "unreachable": "Cannot connect to {endpoint}. {advice}",
    "closed": "The program at {endpoint} does not accept codes. Check the address, and start the "
    "run with --invite.",
}
Hex = Annotated[str, Field(pattern=r"^([0-9a-f]{2}){0,64}$")]
Name = Annotated[str, Field(pattern=r"^[A-Za-z0-9._-]{1,64}$")]
Message = TypeVar("Message", bound=BaseModel)


class Refused(JoinError):
    """The exchange has failed for one of the reasons in `REFUSALS`."""

    def __init__(self, reason: str, endpoint: str = "") -> None:
        self.reason = reason if reason in REFUSALS else "closed"
        text = REFUSALS[self.reason].format(endpoint=endpoint, advice=doctor_advice(endpoint))
        super().__init__(text)


class Opening(BaseModel):
    """The machine's first message, which is public. It names a code's number or a pairing."""

    number: int = 0
    pairing_id: Hex = ""
    element: Hex = ""


class Challenge(BaseModel):
    """The run's first message, which is public."""

    refusal: str = ""
    element: Hex = ""


class Identity(BaseModel):
    """Identifies one side of a pairing, so that pairing again replaces the older pairing."""

    name: Name
    machine_id: Hex = ""


class Request(BaseModel):
    machine: Identity
    stays: bool = False


class Pairing(BaseModel):
    """The password that two machines share for later runs."""

    id: Hex
    secret: Hex = Field(repr=False)
    peer: Identity


class Grant(BaseModel):
    refusal: str = ""
    key: str = Field(default="", repr=False)
    run_id: Hex = ""
    is_guest: bool = False
    pairing: Pairing | None = None


class Session:
    """One side of an exchange. Invalid messages raise ValueError, and lost connections OSError."""

    def __init__(self, connection: socket.socket, is_run: bool) -> None:
        self._connection, self._is_run = connection, is_run

    def start(self, password: str) -> str:
        """Start the key exchange, and return the public SPAKE2 message for the peer."""
        from spake2 import SPAKE2_A, SPAKE2_B

        side = SPAKE2_B if self._is_run else SPAKE2_A
        self._spake = side(password.encode(), idA=b"coterie-machine", idB=b"coterie-run")
        return str(self._spake.start().hex())

    def finish(self, element: str) -> None:
        """Derive the encryption key from the peer's public SPAKE2 message."""
        from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305

        try:
            self._cipher = ChaCha20Poly1305(self._spake.finish(bytes.fromhex(element)))
        except Exception as error:  # The errors of spake2 have no common base class.
            raise ValueError("The SPAKE2 element is invalid.") from error

    def send(self, message: Opening | Challenge) -> None:
        self._write(message.model_dump_json().encode())

    def receive(self, kind: type[Message]) -> Message:
        return kind.model_validate_json(self._read())

    def send_encrypted(self, message: Request | Grant) -> None:
        """Send this side's only encrypted message. A second one would repeat the nonce."""
        data = message.model_dump_json().encode()
        self._write(self._cipher.encrypt(self._is_run.to_bytes(12), data, None))

    def receive_encrypted(self, kind: type[Message]) -> Message | None:
        """Return the other side's message, or None if that side has another password."""
        from cryptography.exceptions import InvalidTag

        try:
            data = self._cipher.decrypt((not self._is_run).to_bytes(12), self._read(), None)
        except InvalidTag:
            return None
        return kind.model_validate_json(data)

    def reject_password(self) -> None:
        """Respond without using the session key, against which a guess could be tested."""
        self._write(b"")

    def _write(self, data: bytes) -> None:
        self._connection.sendall(PAIRING_SIGNATURE + len(data).to_bytes(2) + data)

    def _read(self) -> bytes:
        deadline_s = time.monotonic() + MESSAGE_TIMEOUT_S
        if self._read_exactly(len(PAIRING_SIGNATURE), deadline_s) != PAIRING_SIGNATURE:
            raise ValueError("The other side uses another protocol.")
        return self._read_exactly(int.from_bytes(self._read_exactly(2, deadline_s)), deadline_s)

    def _read_exactly(self, num_bytes: int, deadline_s: float) -> bytes:
        data = b""
        while len(data) < num_bytes:
            self._connection.settimeout(max(1e-3, deadline_s - time.monotonic()))
            if not (part := self._connection.recv(num_bytes - len(data))):
                raise ConnectionError("The connection has closed.")
            data += part
        return data


def request_grant(endpoint: str, opening: Opening, password: str, request: Request) -> Grant:
    """Obtain the join key from the run at an endpoint, or raise `Refused`."""
    try:
        connection = socket.create_connection(split_host_port(endpoint), CONNECT_TIMEOUT_S)
    except (OSError, UnicodeError):
        raise Refused("unreachable", endpoint) from None
    try:
        session = Session(connection, is_run=False)
        session.send(opening.model_copy(update={"element": session.start(password)}))
        challenge = session.receive(Challenge)
        if challenge.refusal:
            grant = Grant(refusal=challenge.refusal)
        else:
            session.finish(challenge.element)
            session.send_encrypted(request)
            grant = session.receive_encrypted(Grant) or Grant(refusal="wrong")
    except (OSError, ValueError):
        raise Refused("closed", endpoint) from None
    finally:
        connection.close()
    if grant.refusal:
        raise Refused(grant.refusal, endpoint)
    return grant
