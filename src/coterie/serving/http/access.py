"""Authorises requests by a bearer token or, without one, by a local Host header."""

from __future__ import annotations

import ipaddress
import re
import secrets
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from functools import lru_cache
from hmac import compare_digest
from pathlib import Path

from coterie.cluster.transport.control.keys import write_secret
from coterie.config.text_encoding import decode_text
from coterie.errors import JobError
from coterie.serving.http.origins import Origins
from coterie.serving.http.response import Refusal

# Only this machine or its network can assign these names, so no other site can own them.
LOCAL_ENDINGS = (".localhost", ".local", ".internal")
TOKEN = r"[!-~]{8,}"


@dataclass(frozen=True)
class Access:
    """Requires a token, or a Host header that names this machine if there is no token.

    The Host check prevents DNS rebinding, in which another site makes a browser resolve that
    site's name to 127.0.0.1 and then reads the responses.

    >>> Access().check({b"host": b"localhost:8080"})
    >>> Access("secret").check({b"authorization": b"Bearer secret"})
    >>> Access("secret").check({b"x-api-key": b"secret"})
    """

    token: str = field(default="", repr=False)
    origins: Origins = field(default_factory=Origins)

    def allowing(self, origins: Collection[str]) -> Access:
        """Return the same access, which pages of these origins may use too."""
        allowed = Origins.parse(origins)
        if allowed.allows_any and not self.token:
            raise JobError(
                "With --allow-origin '*', every site that you visit could use this server. Name "
                "the origins, or require a token with --token-file."
            )
        return replace(self, origins=allowed)

    @classmethod
    def choose(cls, host: str, token_file: Path | None, origins: Collection[str] = ()) -> Access:
        """Require a token if there is a token file or the address is not loopback.

        A missing token file is created, readable only by its owner.

        >>> Access.choose("127.0.0.1", None).token, len(Access.choose("0.0.0.0", None).token)
        ('', 43)
        """
        if token_file is None:
            return cls("" if _is_loopback(host) else secrets.token_urlsafe()).allowing(origins)
        try:
            if not token_file.exists():
                write_secret(token_file, f"{secrets.token_urlsafe()}\n")
            token = decode_text(token_file.read_bytes(), errors="replace").strip()
        except OSError as error:
            raise JobError(
                f"Cannot use the token file {token_file}: {error.strerror}. Correct --token-file."
            ) from None
        if not re.fullmatch(TOKEN, token):
            raise JobError(
                f"The token in {token_file} must have at least 8 ASCII letters, digits or "
                "punctuation marks, without spaces. Correct it, or name a new file to have a "
                "token generated."
            )
        return cls(token).allowing(origins)

    def check(self, headers: Mapping[bytes, bytes]) -> None:
        """Raise `Refusal` if a request is not authorised."""
        if self.token:
            given = headers.get(b"authorization", b"")
            expected = f"Bearer {self.token}".encode()
            key = headers.get(b"x-api-key", b"")  # Anthropic's clients send the token here.
            if not (compare_digest(given, expected) or compare_digest(key, self.token.encode())):
                raise Refusal(
                    401,
                    f"The token is {'wrong' if given or key else 'missing'}. Send the header "
                    "Authorization: Bearer TOKEN, with the token of this server.",
                    [(b"www-authenticate", b"Bearer")],
                    code="invalid_api_key",
                )
        elif (host := headers.get(b"host")) is not None and not _is_local_name(host):
            raise Refusal(
                403,
                f"The Host {host.decode('latin-1')!r:.80} is not a local name such as localhost. "
                "To accept other names, start the server with --token-file.",
            )


def _is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


@lru_cache(64)
def _is_local_name(host: bytes) -> bool:
    """Check whether a Host header is an IP address or a name that no other site can own."""
    text = host.decode("latin-1").lower()
    name = text[1:].partition("]")[0] if text.startswith("[") else text.partition(":")[0]
    if "." not in name and ":" not in name:
        return True
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return name.endswith(LOCAL_ENDINGS)
    return True
