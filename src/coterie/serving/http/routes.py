"""The paths that a server handles, including the page for trying a model in a browser."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any

import orjson

from coterie.serving.http import descriptions
from coterie.serving.http.descriptions import describe_api
from coterie.serving.http.other_servers import is_ollama_path
from coterie.serving.http.pages.files import ASSETS, file_response
from coterie.serving.http.response import (
    API_PATHS,
    MODELS_PATH,
    NOTHING_STORED,
    RESPONSES_PATH,
    TOKENIZER_PATH,
    UNKNOWN_URL,
    Message,
    Receive,
    Refusal,
    Response,
    json_response,
    unknown_model,
)
from coterie.serving.models.model import ServedModel, served_models

RequestHeaders = Mapping[bytes, bytes]
Handler = Callable[[RequestHeaders, Receive], Awaitable[Response]]
Routes = dict[str, dict[str, Handler]]  # by path, then by method

LIVE_PATHS = ("/v2/health/live", "/livez", "/healthz")
READY_PATHS = ("/v2/health/ready", "/readyz", "/health", "/v1/health")
# Probes send no token, and the web page has to load before it can ask for one.
OPEN_PATHS = frozenset({"/", *ASSETS, *LIVE_PATHS, *READY_PATHS})

# A front names the address that its client has used in this header, which no client can send.
ADDRESS = b":address"


def reading(response: Callable[[], Response]) -> dict[str, Handler]:
    """Return the GET and HEAD handlers of a read-only path."""

    async def handle(headers: RequestHeaders, receive: Receive) -> Response:
        return response()

    return {"GET": handle, "HEAD": handle}


def health_response(key: str, is_healthy: bool, **more: str) -> Response:
    """Return the response to a health check, with status 200 or 503.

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
    """Return a model's routes in both protocols, each with and without its version."""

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
            f"{v1}": reading(lambda: json_response(descriptions.describe_status(model))),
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
    """Return the routes that are not below a model's path."""
    served = served_models(model)
    index = [{"name": each.name, "version": each.version, "state": "READY"} for each in served]
    listed = reading(lambda: Response(orjson.dumps(index)))
    alive = reading(lambda: health_response("live", is_live()))
    server = json_response(descriptions.describe_server())
    page = "chat.html" if descriptions.can_chat(model) else "predict.html"
    api = json_response(describe_api(model, max_body_bytes))

    def models() -> Response:  # The context of a split model changes with its agents.
        entries = [*map(descriptions.describe_for_openai, served)]
        return json_response({"object": "list", "data": entries})

    tokenizer = json_response(descriptions.describe_tokenizer(model))
    return {
        **({TOKENIZER_PATH: reading(lambda: tokenizer)} if descriptions.can_chat(model) else {}),
        "/": reading(partial(file_response, page)),
        **{path: reading(partial(file_response, name)) for path, name in ASSETS.items()},
        "/openapi.json": reading(lambda: api),
        "/metrics": reading(metrics),
        MODELS_PATH: reading(models),
        "/v2": reading(lambda: server),
        "/v2/repository/index": {"POST": listed["GET"]},
        **dict.fromkeys(LIVE_PATHS, alive),
        **dict.fromkeys(READY_PATHS, reading(readiness)),
    }


def server_address(scope: Message, headers: RequestHeaders) -> str:
    """Return the URL at which a client has reached this server."""
    if forwarded := headers.get(ADDRESS):
        return forwarded.decode()
    host = headers.get(b"host", b"HOST:PORT").decode("latin-1")
    return f"{scope.get('scheme', 'http')}://{host:.200}{scope.get('root_path', '').rstrip('/')}"


def unknown_path(path: str, model: ServedModel, address: str = "") -> Refusal:
    """Return a 404 error that explains what is wrong with a path.

    >>> from types import SimpleNamespace
    >>> str(unknown_path("/v2/models/digit/infer", SimpleNamespace(name="digits", version="40")))
    "There is no model 'digit'. This server serves 'digits'."
    """
    found = re.fullmatch(r"/v[12]/models/([^/:]+)(?:/versions/([^/:]+))?([/:].*)?", path)
    has_openai_api = descriptions.has_openai_api(model)
    models = {each.name: each for each in served_models(model)}
    if found and found[1] not in models:
        is_retrieval = path == f"{MODELS_PATH}/{found[1]}"
        return unknown_model(found[1], [*models], is_openai=has_openai_api and is_retrieval)
    model = models[found[1]] if found else model
    if found and found[2] not in (None, model.version):
        return Refusal(
            404,
            f"This server has version {model.version} of {model.name}, not {found[2]!r:.40}. Omit "
            "the version to use the newest.",
        )
    problem = f"There is no path {path!r:.80}."
    if has_openai_api and is_ollama_path(path):  # Its clients show an error that is a plain text.
        return Refusal(
            404,
            f"This server does not have Ollama's API. In your application, choose an "
            f"OpenAI-compatible provider with the base URL {address}/v1.",
        )
    if has_openai_api and not found and not path.startswith("/v2"):
        return Refusal(404, f"{problem} {_client_remedy(path)}", code=UNKNOWN_URL)
    return Refusal(
        404,
        f"{problem} Send requests to /v2/models/{model.name}/infer, or see /openapi.json for all "
        "paths.",
    )


def _client_remedy(path: str) -> str:
    if f"/v1{path}" in (*API_PATHS, MODELS_PATH):
        return "Add /v1 to the client's base URL."
    if path.startswith("/v1/v1/"):
        return "Remove /v1 from the client's base URL."
    if path.startswith((f"{RESPONSES_PATH}/", "/v1/conversations")):
        return NOTHING_STORED
    return "See /openapi.json for all paths."
