"""Decides who may ask: whoever has the token, or without one, programs of this machine."""

from __future__ import annotations

import ipaddress
import re
import secrets
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from hmac import compare_digest
from pathlib import Path

from coterie.config.text_encoding import decode_text
from coterie.errors import JobError
from coterie.serving.http.response import Refusal
from coterie.transport.control.keys import write_secret

# Names that only this machine or its network gives; others belong to whoever owns the domain.
LOCAL_ENDINGS = (".localhost", ".local", ".internal")
TOKEN = r"[!-~]{8,}"


@dataclass(frozen=True)
class Access:
    """What a request needs; without a token, a name of this machine as its Host.

    A page of another site can make a browser resolve that site's name to 127.0.0.1, and then read
    the answers; its Host gives it away.

    >>> Access().check({b"host": b"localhost:8080"})
    >>> Access("secret").check({b"authorization": b"Bearer secret"})
    """

    token: str = field(default="", repr=False)

    @classmethod
    def choose(cls, host: str, token_file: Path | None) -> Access:
        """What a server at this address asks for: a token, if it has a file or others reach it.

        A missing file is made, for its owner only.

        >>> Access.choose("127.0.0.1", None).token, len(Access.choose("0.0.0.0", None).token)
        ('', 43)
        """
        if token_file is None:
            return cls("" if _is_loopback(host) else secrets.token_urlsafe())
        try:
            if not token_file.exists():
                write_secret(token_file, f"{secrets.token_urlsafe()}\n")
            token = decode_text(token_file.read_bytes(), errors="replace").strip()
        except OSError as error:
            raise JobError(
                f"expected a file for the token, found {error.strerror} for {token_file}; "
                "correct --token-file"
            ) from None
        if not re.fullmatch(TOKEN, token):
            raise JobError(
                f"expected a token of at least 8 letters, digits and signs in {token_file}, found "
                "something else; correct it, or name a file that is to be made"
            )
        return cls(token)

    def check(self, headers: Mapping[bytes, bytes]) -> None:
        """Raise Refusal for a request that may not ask."""
        if self.token:
            given, expected = headers.get(b"authorization", b""), f"Bearer {self.token}".encode()
            if not compare_digest(given, expected):
                raise Refusal(
                    401,
                    "expected the header Authorization: Bearer TOKEN of this server, found "
                    + ("another value" if given else "none"),
                    [(b"www-authenticate", b"Bearer")],
                )
        elif (host := headers.get(b"host")) is not None and not _is_local_name(host):
            raise Refusal(
                403,
                f"expected a Host of this machine, such as localhost, found "
                f"{host.decode('latin-1')!r:.80}; to answer under other names, start the server "
                "with --token-file",
            )


def _is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


@lru_cache(64)
def _is_local_name(host: bytes) -> bool:
    """Whether a Host header names an address, or a name that no other site can have."""
    text = host.decode("latin-1").lower()
    name = text[1:].partition("]")[0] if text.startswith("[") else text.partition(":")[0]
    if "." not in name and ":" not in name:
        return True
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return name.endswith(LOCAL_ENDINGS)
    return True
