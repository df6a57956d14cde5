"""HTTP requests and answers as frames, for replicas behind a front server."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from coterie.serving.http.response import Response

Frames = Sequence[Any]  # bytes, or what has a buffer
Headers = Sequence[tuple[bytes, bytes]]

SEPARATOR = b"\n"  # which no method or header has


class Request(NamedTuple):
    """An HTTP request that has come whole."""

    method: str
    path: str
    headers: Headers
    body: Any = b""

    def frames(self) -> Frames:
        """What travels.

        >>> request = Request("POST", "/v2/models/digits/infer", [(b"accept", b"*/*")], b"{}")
        >>> Request.from_frames(request.frames()) == request
        True
        """
        return _packed([self.method.encode()], self.headers), self.path.encode(), self.body

    def was_predicted(self, response: Frames) -> bool:
        """Whether the model has computed an answer: descriptions and refusals take no time.

        >>> request = Request("POST", "/v2/models/digits/infer", [])
        >>> [request.was_predicted(response_frames(Response(b"", status=s))) for s in (200, 400)]
        [True, False]
        """
        return self.path.endswith(("/infer", ":predict")) and bytes(response[0][:3]) == b"200"

    @classmethod
    def from_frames(cls, frames: Frames) -> Request:
        """The request in what has come."""
        method, *headers = bytes(frames[0]).split(SEPARATOR)
        return cls(method.decode(), bytes(frames[1]).decode(), _pairs(headers), bytes(frames[2]))


def response_frames(response: Response) -> Frames:
    """What travels back.

    >>> response = Response(b"{}", headers=[(b"allow", b"GET")], status=405)
    >>> response_from_frames(response_frames(response)) == response
    True
    """
    return _packed(
        [b"%d" % response.status, response.content_type], response.headers
    ), response.body


def response_from_frames(frames: Frames) -> Response:
    """The answer in what has come."""
    status, content_type, *headers = bytes(frames[0]).split(SEPARATOR)
    return Response(bytes(frames[1]), content_type, _pairs(headers), int(status))


def _packed(first: Sequence[bytes], headers: Headers) -> bytes:
    return SEPARATOR.join([*first, *(part for header in headers for part in header)])


def _pairs(parts: Sequence[bytes]) -> list[tuple[bytes, bytes]]:
    return list(zip(parts[::2], parts[1::2], strict=True))
