"""Pages of other origins start no work, unless the server allows them."""

from __future__ import annotations

import pytest

from coterie.errors import JobError
from coterie.serving.http.access import Access
from coterie.serving.http.app import ServingApp
from coterie.serving.http.body import BodyReader
from coterie.serving.replicas.front import FrontApp
from coterie.serving.replicas.router import ReplicaRouter
from tests.support.asgi import SumModel, answer_of

PREDICT, ROWS = "/v1/models/sums:predict", {"instances": [[1, 2, 3]]}
APP, TOKEN = b"https://app.example", {b"authorization": b"Bearer password"}
SHARED = b"access-control-allow-origin"
PREFLIGHT = {
    b"access-control-request-method": b"POST",
    b"access-control-request-headers": b"authorization,x-stainless-os",
}


def front(access):
    app = FrontApp("sums", None, BodyReader(1 << 20, 1 << 20), access)
    app.router = ReplicaRouter.__new__(ReplicaRouter)  # A refused request must not touch it.
    return app


@pytest.mark.parametrize("has_replicas", [False, True])
@pytest.mark.parametrize(
    "headers",
    [
        {b"origin": b"https://other.example"},
        {b"origin": b"https://app.example.other.example"},
        {b"origin": b"null"},
        {b"origin": b"http://localhost:3000"},
        {b"origin": b"https://localhost", b"sec-fetch-site": b"cross-site"},
    ],
)
def test_another_origin_starts_no_work(headers, has_replicas):
    model, access = SumModel(), Access().allowing([APP.decode()])
    app = front(access) if has_replicas else ServingApp(model, access=access)
    for method, more in (("POST", {}), ("OPTIONS", PREFLIGHT)):
        response = answer_of(app, method, PREDICT, ROWS, headers | more)
        assert (response.status, response.num_read, model.batch_sizes) == (403, 0, [])
        assert b"--allow-origin" in response.body
        assert SHARED not in response.headers


@pytest.mark.parametrize(
    "headers",
    [
        {},
        {b"origin": b"http://localhost"},
        {b"origin": APP, b"sec-fetch-site": b"same-origin"},  # behind a proxy
        {b"origin": APP, b"x-forwarded-host": b"app.example"},
    ],
)
def test_programs_and_the_own_page_need_no_option(headers):
    assert answer_of(ServingApp(SumModel()), "POST", PREDICT, ROWS, headers).status == 200


@pytest.mark.parametrize("allowed", ["HTTPS://app.example:443/", "*"])
def test_an_allowed_page_can_read_responses_and_errors(allowed):
    access = Access("password").allowing([allowed])
    app, page = ServingApp(SumModel(), access=access), {b"origin": APP}
    for server in (app, front(access)):
        granted = answer_of(server, "OPTIONS", PREDICT, headers=page | PREFLIGHT)
        assert (granted.status, granted.headers[SHARED]) == (200, APP)
        assert granted.headers[b"access-control-allow-headers"] == b"authorization,x-stainless-os"
    for headers, status in ((page, 401), (page | TOKEN, 200)):
        response = answer_of(app, "POST", PREDICT, ROWS, headers)
        assert (response.status, response.headers[SHARED]) == (status, APP)


@pytest.mark.parametrize(
    ("origin", "problem"),
    [("localhost:3000", "not an origin"), ("http://a/b", "no path"), ("*", "require a token")],
)
def test_a_bad_origin_is_refused(origin, problem):
    with pytest.raises(JobError, match=problem):
        Access().allowing([origin])
