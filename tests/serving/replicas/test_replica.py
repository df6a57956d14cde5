"""What a replica answers to forwarded requests."""

from __future__ import annotations

import asyncio

from coterie.serving.http.app import ServingApp
from coterie.serving.replicas.replica import respond
from coterie.serving.replicas.wire import Request, response_from_frames
from tests.support.asgi import SumModel


def answered(*request):
    return response_from_frames(
        asyncio.run(respond(ServingApp(SumModel()), Request(*request).frames()))
    )


def test_status_headers_and_type_are_kept():
    refused = answered("DELETE", "/v2/models/sums", [])
    assert (refused.status, refused.headers) == (405, [(b"allow", b"GET, HEAD")])
    page = answered("GET", "/", [])
    assert page.content_type.startswith(b"text/html")
    assert b"content-length" not in dict(page.headers)
