"""Requests and answers travel unchanged."""

from __future__ import annotations

import pytest

from coterie.serving.http.response import Response
from coterie.serving.replicas.wire import Request, response_frames, response_from_frames


@pytest.mark.parametrize("path", ["/", "/v2/models/a b/infer", "/line\nbreak", "/é"])
@pytest.mark.parametrize("headers", [[], [(b"accept", b"*/*"), (b"x", b"")]])
def test_requests_are_the_same_after_the_way(path, headers):
    request = Request("POST", path, headers, bytes(range(256)))
    assert Request.from_frames([memoryview(frame) for frame in request.frames()]) == request


def test_answers_are_the_same_after_the_way():
    answer = Response(b"{}", b"text/html", [(b"retry-after", b"1")], 503)
    assert response_from_frames([memoryview(frame) for frame in response_frames(answer)]) == answer
