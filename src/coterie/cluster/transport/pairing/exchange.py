"""The exchange in which a machine obtains a run's join key with a code or a stored pairing.

The request and the key travel in TLS 1.3, and each side accepts only one certificate. A pairing
stores these certificates. With a code, both sides derive them from the result of SPAKE2, so an
eavesdropper learns nothing about the code, and an impostor can test one guess per connection.
"""

from __future__ import annotations

import socket
import ssl
import time
from contextlib import closing, suppress
from typing import Annotated, TypeVar

from pydantic import BaseModel, Field

import coterie
from coterie.cluster.transport.control.port_forwarder import PAIRING_SIGNATURE
from coterie.cluster.transport.pairing.assignments import Assignment, DeviceState
from coterie.cluster.transport.pairing.assignments import Hex as Hex
from coterie.cluster.transport.pairing.assignments import Name as Name
from coterie.cluster.transport.pairing.codes import Code
from coterie.cluster.transport.pairing.tls import Certificate, PinnedKeys
from coterie.errors import JoinError
from coterie.machine.network.addresses import split_host_port
from coterie.machine.network.obstacles import unreachable_advice

PROTOCOL = 2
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
    "starting": "The run at {endpoint} is still starting. Try again in a minute.",
    "ended": "The run at {endpoint} has ended before it was ready. See its screen for the cause.",
    "unknown": "The run at {endpoint} has no code with this number. Use the newest code that it "
    "has printed.",
    "guests": "This code invites a guest of a federation, who has to agree to each run. Replace "
    "--stay with --data FILE.",
    "stay": "This code belongs to a pool, which takes only machines that stay. Use it again with "
    "--stay.",
    "storage": "The run's machine cannot store the pairing. See its screen, or remove --stay.",
    "version": "The run at {endpoint} has another version of Coterie. Install the same version on "
    "both machines.",
    "unreachable": "Cannot connect to {endpoint}. {advice}",
    "closed": "The program at {endpoint} does not accept codes. Check the address, and start the "
    "run with --invite.",
}
Message = TypeVar("Message", bound=BaseModel)


class Refused(JoinError):
    """The exchange has failed for one of the reasons in `REFUSALS`."""

    def __init__(self, reason: str, endpoint: str = "", workload: str = "") -> None:
        self.workload = workload
        self.reason = reason if reason in REFUSALS else "closed"
        text = REFUSALS[self.reason].format(endpoint=endpoint, advice=unreachable_advice(endpoint))
        super().__init__(text)


class NoResponse(Refused):
    """The run has not responded. Trying again is safe, because it cannot have tested a guess."""


class Opening(BaseModel):
    """The machine's first message, which is public. It names a code's number or a pairing."""

    protocol: int = PROTOCOL
    number: int = 0
    pairing_id: Hex = ""
    element: Hex = ""


class Challenge(BaseModel):
    """The run's first message, which is public."""

    protocol: int = PROTOCOL
    refusal: str = ""
    element: Hex = ""
    workload: str = ""  # While the run starts, this says which libraries its agents will import.


class Identity(BaseModel):
    """Identifies one side of a pairing, so that pairing again replaces the older pairing."""

    name: Name
    machine_id: Hex = ""  # of the folder with the pairings, which machines may share
    key_id: Hex = ""  # of the machine's own key; the pool's own and added machines state none

    def replaces(self, earlier: Identity) -> bool:
        """Check whether this is the same user on the same machine.

        A machine's key identifies it whatever its name is now. Without a key, its name does.
        """
        is_same = self.key_id == earlier.key_id if earlier.key_id else self.name == earlier.name
        return is_same and self.machine_id == earlier.machine_id


class Request(BaseModel):
    machine: Identity
    certificate: Certificate | None = None  # of a machine that wants to stay
    version: str = Field(default="", max_length=40)  # `GrantClient` fills it in.
    devices: list[DeviceState] = []


class Pairing(BaseModel):
    """The run's response to a machine that wants to stay."""

    id: Hex
    certificate: Certificate
    peer: Identity


class Grant(BaseModel):
    refusal: str = ""
    key: str = Field(default="", repr=False)
    run_id: Hex = ""
    is_guest: bool = False
    pairing: Pairing | None = None
    is_pool: bool = False  # A pool sends no key, and its `run_id` survives restarts.
    assignments: list[Assignment] | None = None  # With None, a machine keeps its work.
    # The ports of the owner's runs that invite, which cannot have the usual port beside a pool.
    inviting_ports: list[Annotated[int, Field(gt=0, lt=1 << 16)]] = []
    # An added machine sees the pool's ports shifted in its tunnel, and may have a way around that.
    tunnelled_port: int = 0
    direct_endpoint: str = ""


class Session:
    """One side of an exchange. Invalid messages raise ValueError, and lost connections OSError."""

    def __init__(self, connection: socket.socket, is_run: bool) -> None:
        self._connection = connection
        self._is_run = is_run

    def start(self, password: str) -> str:
        """Start the key exchange, and return the public SPAKE2 message for the peer."""
        from spake2 import SPAKE2_A, SPAKE2_B

        side = SPAKE2_B if self._is_run else SPAKE2_A
        self._spake = side(password.encode(), idA=b"coterie-machine", idB=b"coterie-run")
        return str(self._spake.start().hex())

    def finish(self, element: str) -> PinnedKeys:
        """Derive the keys of this connection from the peer's public SPAKE2 message."""
        try:
            shared_secret = self._spake.finish(bytes.fromhex(element))
        except Exception as error:  # The errors of spake2 have no common base class.
            raise ValueError("The SPAKE2 element is invalid.") from error
        return PinnedKeys.derive(shared_secret, self._is_run)

    def secure(self, keys: PinnedKeys) -> None:
        """Encrypt all further messages. Raise `ssl.SSLError` if the other side has other keys."""
        self._connection.settimeout(MESSAGE_TIMEOUT_S)
        self._connection = keys.secure(self._connection, self._is_run)

    def send(self, message: Opening | Challenge | Request | Grant) -> None:
        is_public = isinstance(message, Opening | Challenge)
        if not (is_public or isinstance(self._connection, ssl.SSLSocket)):
            raise ValueError("The connection is not secured.")
        self._write(message.model_dump_json().encode())

    def receive(self, kind: type[Message], timeout_s: float | None = None) -> Message:
        return kind.model_validate_json(self._read(timeout_s or MESSAGE_TIMEOUT_S))

    def close(self) -> None:
        self._connection.close()

    def _write(self, data: bytes) -> None:
        self._connection.sendall(PAIRING_SIGNATURE + len(data).to_bytes(2) + data)

    def _read(self, timeout_s: float) -> bytes:
        deadline_s = time.monotonic() + timeout_s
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


def request_grant(endpoint: str, proof: Code | tuple[str, PinnedKeys], request: Request) -> Grant:
    """Obtain the join key with a code, or with a pairing's ID and keys. Raise `Refused`."""
    with closing(GrantClient(endpoint, proof)) as client:
        return client.request(request)


class GrantClient:
    """Requests grants. It keeps its connection to a pool, since a handshake costs far more."""

    def __init__(self, endpoint: str, proof: Code | tuple[str, PinnedKeys]) -> None:
        self._endpoint = endpoint
        self._proof = proof
        self._session: Session | None = None

    def request(self, request: Request) -> Grant:
        """Return the response to a request, or raise `Refused`."""
        request = request.model_copy(update={"version": coterie.__version__})
        grant = None
        try:
            grant = self._request_again(request) or self._connect_and_request(request)
        finally:
            if not (grant and grant.is_pool):
                self.close()
        if grant.refusal:
            raise Refused(grant.refusal, self._endpoint)
        return grant

    def close(self) -> None:
        if self._session is not None:
            self._session.close()
            self._session = None

    def _request_again(self, request: Request) -> Grant | None:
        if self._session is not None:
            with suppress(OSError, ValueError):  # The pool may close the connection at any time.
                self._session.send(request)
                return self._session.receive(Grant, CONNECT_TIMEOUT_S)
        self.close()
        return None

    def _connect_and_request(self, request: Request) -> Grant:
        endpoint = self._endpoint
        try:
            connection = socket.create_connection(split_host_port(endpoint), CONNECT_TIMEOUT_S)
        except (OSError, UnicodeError) as error:
            raise NoResponse("unreachable", endpoint) from error
        self._session = Session(connection, is_run=False)
        try:
            return _exchange(self._session, self._proof, request, endpoint)
        except ssl.SSLCertVerificationError:
            raise Refused("wrong", endpoint) from None
        except OSError, ValueError:
            raise Refused("closed", endpoint) from None


def _exchange(
    session: Session, proof: Code | tuple[str, PinnedKeys], request: Request, endpoint: str
) -> Grant:
    try:
        if isinstance(proof, Code):
            session.send(Opening(number=proof.number, element=session.start(str(proof))))
        else:
            session.send(Opening(pairing_id=proof[0]))
        challenge = session.receive(Challenge)
    except OSError as error:
        raise NoResponse("closed", endpoint) from error
    if challenge.refusal or challenge.protocol != PROTOCOL:
        raise Refused(challenge.refusal or "version", endpoint, challenge.workload)
    session.secure(session.finish(challenge.element) if isinstance(proof, Code) else proof[1])
    session.send(request)
    return session.receive(Grant)
