"""Secures a connection with TLS 1.3, in which each side accepts exactly one certificate."""

from __future__ import annotations

import datetime
import os
import secrets
import socket
import ssl
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated

from pydantic import BaseModel, Field

from coterie.machine.files.open_files import memory_file

Certificate = Annotated[str, Field(pattern=r"^([0-9a-f]{2}){1,1024}$")]  # in DER
# Certificates are pinned, so they never expire. A machine's clock may also be wrong.
_VALID_FROM = datetime.datetime(1970, 1, 1)
_VALID_UNTIL = datetime.datetime(9999, 12, 31)


class OwnKey(BaseModel, frozen=True):
    """An Ed25519 key with its self-signed certificate."""

    secret: str = Field(repr=False, pattern=r"^[0-9a-f]{64}$")
    certificate: Certificate

    @classmethod
    def make(cls, is_run: bool, seed: bytes = b"") -> OwnKey:
        """Create a random key. With a seed of 32 bytes, every machine computes the same one."""
        from cryptography import x509
        from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
        from cryptography.hazmat.primitives.serialization import Encoding

        key = Ed25519PrivateKey.from_private_bytes(seed := seed or secrets.token_bytes(32))
        name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, _side(is_run))])
        builder = x509.CertificateBuilder(
            name, name, key.public_key(), 1, _VALID_FROM, _VALID_UNTIL
        )
        certificate = builder.sign(key, None).public_bytes(Encoding.DER)
        return cls(secret=seed.hex(), certificate=certificate.hex())

    def to_pem(self) -> bytes:
        from cryptography.hazmat.primitives import serialization
        from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

        key = Ed25519PrivateKey.from_private_bytes(bytes.fromhex(self.secret)).private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.NoEncryption(),
        )
        return key + ssl.DER_cert_to_PEM_cert(bytes.fromhex(self.certificate)).encode()


class PinnedKeys(BaseModel, frozen=True):
    """This side's key, and the only certificate that it accepts from the other side."""

    own: OwnKey
    peer_certificate: Certificate

    @classmethod
    def derive(cls, shared_secret: bytes, is_run: bool) -> PinnedKeys:
        """Return the keys of one side of two that share a strong secret, which is not a password.

        >>> run, machine = (PinnedKeys.derive(bytes(32), is_run) for is_run in (True, False))
        >>> run.peer_certificate == machine.own.certificate != run.own.certificate
        True
        """
        from cryptography.hazmat.primitives.hashes import SHA256
        from cryptography.hazmat.primitives.kdf.hkdf import HKDF

        own, peer = (
            OwnKey.make(side, HKDF(SHA256(), 32, None, _side(side).encode()).derive(shared_secret))
            for side in (is_run, not is_run)
        )
        return cls(own=own, peer_certificate=peer.certificate)

    def secure(self, connection: socket.socket, is_run: bool) -> ssl.SSLSocket:
        """Take over a connection. Raise `ssl.SSLError` if the other side has another key."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_run else ssl.PROTOCOL_TLS_CLIENT)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.check_hostname, context.verify_mode = False, ssl.CERT_REQUIRED
        context.load_verify_locations(cadata=bytes.fromhex(self.peer_certificate))
        with _as_file(self.own.to_pem()) as path:
            context.load_cert_chain(path)
        secured = context.wrap_socket(connection, server_side=is_run)
        if secured.getpeercert(binary_form=True) != bytes.fromhex(self.peer_certificate):
            secured.close()
            raise ssl.SSLCertVerificationError("The certificate is not the pinned one.")
        return secured


def _side(is_run: bool) -> str:
    return "coterie-run" if is_run else "coterie-machine"


@contextmanager
def _as_file(content: bytes) -> Iterator[str]:
    """Yield a private file, because `ssl` reads keys only from files. On Linux it needs no disk."""
    if os.path.isdir("/proc/self/fd") and (file := memory_file("key")):
        with file:
            file.write(content)
            yield f"/proc/self/fd/{file.fileno()}"
    else:
        with tempfile.TemporaryDirectory() as folder:
            (path := Path(folder, "key.pem")).write_bytes(content)
            yield str(path)
