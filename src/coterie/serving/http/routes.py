"""Which paths a server answers, and with what."""

from __future__ import annotations

import base64
import hashlib
import re
from collections.abc import Awaitable, Callable, Mapping
from importlib.resources import files
from typing import Any

import orjson

from coterie.serving.http import descriptions
from coterie.serving.http.openapi import describe_api
from coterie.serving.http.response import Receive, Refusal, Response, json_response
from coterie.serving.model import ServedModel

RequestHeaders = Mapping[bytes, bytes]
Handler = Callable[[RequestHeaders, Receive], Awaitable[Response]]
Routes = dict[str, dict[str, Handler]]  # by path, then by method

LIVE_PATHS = ("/v2/health/live", "/livez", "/healthz")
READY_PATHS = ("/v2/health/ready", "/readyz")
# Probes have no token, and the page asks for it.
OPEN_PATHS = frozenset({"/", *LIVE_PATHS, *READY_PATHS})

HTML = b"text/html; charset=utf-8"


def reading(response: Callable[[], Response]) -> dict[str, Handler]:
    """The methods of a path that is only read."""

    async def handle(headers: RequestHeaders, receive: Receive) -> Response:
        return response()

    return {"GET": handle, "HEAD": handle}


def health_response(key: str, is_healthy: bool, **more: str) -> Response:
    """The answer to a health check.

    >>> health_response("ready", False)[::3]
    (b'{"ready":false}', 503)
    """
    return json_response({**more, key: is_healthy}, 200 if is_healthy else 503)


def model_routes(
    model: ServedModel,
    infer: Handler,
    predict: Handler,
    max_batch: int,
    is_live: Callable[[], bool] = lambda: True,
) -> Routes:
    """The paths of a model in both protocols, each also with its version."""

    def described(value: Mapping[str, Any]) -> dict[str, Handler]:
        response = json_response(value)
        return reading(lambda: response)

    routes: Routes = {}
    for version in ("", f"/versions/{model.version}"):
        v1, v2 = f"/v1/models/{model.name}{version}", f"/v2/models/{model.name}{version}"
        routes |= {
            f"{v2}/infer": {"POST": infer},
            f"{v2}": described(descriptions.describe_model(model)),
            f"{v2}/ready": reading(lambda: health_response("ready", is_live(), name=model.name)),
            f"{v2}/config": described(descriptions.describe_configuration(model, max_batch)),
            f"{v1}:predict": {"POST": predict},
            f"{v1}": described(descriptions.describe_status(model)),
            f"{v1}/metadata": described(descriptions.describe_signature(model)),
        }
    return routes


def server_routes(
    model: ServedModel,
    max_body_bytes: int,
    readiness: Callable[[], Response],
    metrics: Callable[[], Response],
    is_live: Callable[[], bool] = lambda: True,
) -> Routes:
    """The paths that any server has."""
    index = [{"name": model.name, "version": model.version, "state": "READY"}]
    listed = reading(lambda: Response(orjson.dumps(index)))
    alive = reading(lambda: health_response("live", is_live()))
    server = json_response(descriptions.describe_server())
    page, api = page_response(), json_response(describe_api(model, max_body_bytes))
    return {
        "/": reading(lambda: page),
        "/openapi.json": reading(lambda: api),
        "/metrics": reading(metrics),
        "/v2": reading(lambda: server),
        "/v2/repository/index": {"POST": listed["GET"]},
        **dict.fromkeys(LIVE_PATHS, alive),
        **dict.fromkeys(READY_PATHS, reading(readiness)),
    }


def unknown_path(path: str, model: ServedModel) -> Refusal:
    """Why a path is not answered.

    >>> from types import SimpleNamespace
    >>> str(unknown_path("/v2/models/digit/infer", SimpleNamespace(name="digits", version="40")))
    "expected the model 'digits', found 'digit'"
    """
    found = re.fullmatch(r"/v[12]/models/([^/:]+)(?:/versions/([^/:]+))?([/:].*)?", path)
    if found and found[1] != model.name:
        return Refusal(404, f"expected the model {model.name!r}, found {found[1]!r:.80}")
    if found and found[2] not in (None, model.version):
        return Refusal(
            404,
            f"expected version {model.version} of {model.name}, found {found[2]!r:.40}; leave the "
            "version out for the newest",
        )
    return Refusal(
        404,
        f"expected a path such as /v2/models/{model.name}/infer, found {path!r:.80}; all are in "
        "/openapi.json",
    )


def page_response() -> Response:
    """The page; nothing runs or loads on it except what it holds itself."""
    page = files("coterie.serving.http").joinpath("page.html").read_bytes()
    (script,) = re.findall(rb"<script>(.*?)</script>", page, re.DOTALL)
    digest = base64.b64encode(hashlib.sha256(script).digest()).decode()
    policy = (
        f"default-src 'none'; script-src 'sha256-{digest}'; style-src 'unsafe-inline'; "
        "img-src blob: data:; connect-src 'self'; base-uri 'none'; form-action 'none'; "
        "frame-ancestors 'none'"
    )
    headers = [
        (b"content-security-policy", policy.encode()),
        (b"referrer-policy", b"no-referrer"),
        (b"x-content-type-options", b"nosniff"),
    ]
    return Response(page, HTML, headers)
