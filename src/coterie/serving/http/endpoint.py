"""The address that a server listens on, and its TLS certificate."""

from __future__ import annotations

import socket
import ssl
import sys
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from pathlib import Path

from coterie.errors import JobError
from coterie.machine.limits.file_limit import allow_many_connections, limit_unsent_bytes
from coterie.machine.network.addresses import format_host_port


@dataclass(frozen=True)
class Endpoint:
    """A socket that is bound but not yet listening, and the files for TLS.

    >>> endpoint = Endpoint.open("127.0.0.1", 0)
    >>> endpoint.url.rpartition(":")[0]
    'http://127.0.0.1'
    >>> endpoint.sock.close()
    """

    sock: socket.socket
    host: str
    port: int
    certificate: Path | None = None
    key: Path | None = None
    grpc: Endpoint | None = None
    # Stops the stand-in that serves health checks while the model loads. The real server closes it.
    stand_in: ExitStack = field(default_factory=ExitStack, compare=False, repr=False)

    @classmethod
    def open(
        cls, host: str, port: int, certificate: Path | None = None, key: Path | None = None
    ) -> Endpoint:
        """Bind the address, or raise `JobError` if it is taken or the TLS files are invalid."""
        if certificate or key:
            _check_certificate(certificate, key)
        allow_many_connections()
        sock = _bind(host, port)
        host, port = sock.getsockname()[:2]
        return cls(sock, host, port, certificate, key)

    def with_grpc(self, port: int) -> Endpoint:
        """Also bind a port for gRPC, with the same host and TLS files."""
        sock = _bind(self.host, port, "--grpc-port")
        return replace(self, grpc=replace(self, sock=sock, port=sock.getsockname()[1]))

    @property
    def address(self) -> str:
        """The HOST:PORT for clients on this machine."""
        host = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(self.host, self.host)
        return format_host_port(host, self.port)

    @property
    def url(self) -> str:
        """The URL for clients on this machine."""
        return f"{'https' if self.certificate else 'http'}://{self.address}"


def _bind(host: str, port: int, option: str = "--port") -> socket.socket:
    sock = None
    try:
        family, kind, _, _, address = socket.getaddrinfo(
            host or None, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
        )[0]
        sock = socket.socket(family, kind)
        if sys.platform != "win32":  # There, this would allow two servers on one port.
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        limit_unsent_bytes(sock)
        sock.bind(address)
    except OSError as error:
        if sock is not None:
            sock.close()
        raise JobError(
            f"Cannot listen on {host}:{port}: {error.strerror or error}. Choose another address "
            f"with {option} or --host, or any free port with {option} 0."
        ) from None
    return sock


def _check_certificate(certificate: Path | None, key: Path | None) -> None:
    if certificate is None:
        raise JobError(f"The key {key} has no certificate. Add --tls-cert.")
    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(certificate, key)
    except OSError as error:  # also SSLError
        raise JobError(
            "Cannot load a PEM certificate and its key from "
            f"{certificate}{f' and {key}' if key else ''}: {error.strerror or error}. Correct "
            "--tls-cert and --tls-key."
        ) from None
