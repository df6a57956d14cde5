"""Decides which web pages may call a server, and writes the CORS headers for them.

A browser sends a page's POST request to any server, and only hides the response from the page. A
request from another origin must therefore be refused before it starts any work.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass

from coterie.errors import JobError
from coterie.serving.http.response import Message, Refusal, Response, Send

ANY = "*"
PREFLIGHT_S = 600
_ORIGIN = re.compile(r"[a-z][a-z0-9+.-]*://([a-z0-9._-]+|\[[0-9a-f:]+\])(:\d{1,5})?")
_DEFAULT_PORT = re.compile(r"(?<=^http://)(.*):80$|(?<=^https://)(.*):443$")


@dataclass(frozen=True)
class Origins:
    """The origins besides the server's own whose pages may send requests."""

    allowed: frozenset[bytes] = frozenset()

    @classmethod
    def parse(cls, texts: Collection[str]) -> Origins:
        """Write each origin as a browser does, or raise JobError.

        >>> Origins.parse(["HTTPS://App.example:443/"]).allowed
        frozenset({b'https://app.example'})
        """
        origins = [text.strip().lower().removesuffix("/") for text in texts]
        for text, origin in zip(texts, origins, strict=True):
            if origin != ANY and not _ORIGIN.fullmatch(origin):
                raise JobError(
                    f"{text!r:.80} is not an origin. Give a scheme, a host and any port, but no "
                    "path, as in --allow-origin http://localhost:3000."
                )
        return cls(frozenset(_DEFAULT_PORT.sub(r"\1\2", each).encode() for each in origins))

    @property
    def allows_any(self) -> bool:
        """Whether every site may send requests."""
        return ANY.encode() in self.allowed

    def admit(self, method: str, headers: Mapping[bytes, bytes]) -> Response | None:
        """Raise `Refusal` for a page of another origin, and respond to a preflight request."""
        if (origin := headers.get(b"origin")) is None:
            return None
        if not self._allows(origin) and not _is_own(origin, headers):
            raise Refusal(
                403,
                f"Pages from {origin.decode('latin-1')!r:.80} may not use this server. To accept "
                "them, start it with --allow-origin.",
            )
        if method != "OPTIONS" or b"access-control-request-method" not in headers:
            return None
        granted = [
            (b"access-control-allow-methods", b"GET, HEAD, POST"),
            (b"access-control-allow-headers", headers.get(b"access-control-request-headers", b"")),
            (b"access-control-allow-private-network", b"true"),
            (b"access-control-max-age", b"%d" % PREFLIGHT_S),
        ]
        return Response(b"", b"text/plain", granted)

    def sharing(self, scope: Message, send: Send) -> Send:
        """Return a `send` that lets an allowed page read any response."""
        origin = dict(scope["headers"]).get(b"origin") if self.allowed else None
        if origin is None or not self._allows(origin):
            return send
        added = [
            (b"access-control-allow-origin", origin),
            (b"access-control-expose-headers", b"*"),
            (b"vary", b"origin"),
        ]

        async def send_shared(message: Message) -> None:
            if message["type"] == "http.response.start":
                message = {**message, "headers": [*message["headers"], *added]}
            await send(message)

        return send_shared

    def _allows(self, origin: bytes) -> bool:
        return self.allows_any or origin.lower() in self.allowed


def _is_own(origin: bytes, headers: Mapping[bytes, bytes]) -> bool:
    """Check that a page comes from this server. A proxy may have replaced the Host header."""
    if (site := headers.get(b"sec-fetch-site")) is not None:  # No page can set this header.
        return site == b"same-origin"
    hosts = (headers.get(name, b"").lower() for name in (b"host", b"x-forwarded-host"))
    return origin.lower().partition(b"://")[2] in filter(None, hosts)
