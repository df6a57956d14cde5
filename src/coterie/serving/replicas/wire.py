"""Serialises HTTP requests and responses as frames between a front server and its replicas."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from coterie.serving.http.response import Headers, Response

Frames = Sequence[Any]  # bytes or other buffers
SEPARATOR = b"\n"  # occurs in no method or header


class Request(NamedTuple):
    """An HTTP request with its complete body."""

    method: str
    path: str
    headers: Headers
    body: Any = b""

    def frames(self) -> Frames:
        """Serialise the request.

        >>> request = Request("POST", "/v2/models/digits/infer", [(b"accept", b"*/*")], b"{}")
        >>> Request.from_frames(request.frames()) == request
        True
        """
        return _packed([self.method.encode()], self.headers), self.path.encode(), self.body

    def was_predicted(self, response: Frames) -> bool:
        """Check whether the model computed a response, unlike metadata or an error.

        >>> request = Request("POST", "/v2/models/digits/infer", [])
        >>> [request.was_predicted(response_frames(Response(b"", status=s))) for s in (200, 400)]
        [True, False]
        """
        return self.path.endswith(("/infer", ":predict")) and status_of(response) == 200

    @classmethod
    def from_frames(cls, frames: Frames) -> Request:
        """Restore a request from received frames."""
        method, *headers = bytes(frames[0]).split(SEPARATOR)
        return cls(method.decode(), bytes(frames[1]).decode(), _pairs(headers), bytes(frames[2]))


def response_frames(response: Response) -> Frames:
    """Serialise a response.

    >>> response = Response(b"{}", headers=[(b"allow", b"GET")], status=405)
    >>> response_from_frames(response_frames(response)) == response
    True
    """
    return _packed(
        [b"%d" % response.status, response.content_type], response.headers
    ), response.body


def status_of(response: Frames) -> int:
    """Return the status of a serialised response."""
    return int(bytes(response[0][:3]))


def response_from_frames(frames: Frames) -> Response:
    """Restore a response from received frames."""
    status, content_type, *headers = bytes(frames[0]).split(SEPARATOR)
    return Response(bytes(frames[1]), content_type, _pairs(headers), int(status))


def _packed(first: Sequence[bytes], headers: Headers) -> bytes:
    return SEPARATOR.join([*first, *(part for header in headers for part in header)])


def _pairs(parts: Sequence[bytes]) -> list[tuple[bytes, bytes]]:
    return list(zip(parts[::2], parts[1::2], strict=True))
