"""The description of the API in `/openapi.json`, from the types that check requests."""

from __future__ import annotations

from typing import Any

from pydantic import TypeAdapter

from coterie import __version__
from coterie.serving.http.open_inference import InferRequest
from coterie.serving.model import ServedModel

SCHEMAS = "#/components/schemas/"
_ERROR = {"type": "object", "properties": {"error": {"type": "string"}}, "required": ["error"]}
_TENSOR = {
    "type": "object",
    "properties": {
        "name": {"type": "string"},
        "datatype": {"type": "string"},
        "shape": {"type": "array", "items": {"type": "integer"}},
        "data": {"type": "array", "items": {}},
        "parameters": {"type": "object"},
    },
    "required": ["name", "datatype", "shape"],
}
_INFER_RESPONSE = {
    "type": "object",
    "properties": {
        "model_name": {"type": "string"},
        "model_version": {"type": "string"},
        "id": {"type": "string"},
        "outputs": {"type": "array", "items": _TENSOR},
    },
    "required": ["model_name", "outputs"],
}
_ROWS = {
    "type": "object",
    "properties": {
        "instances": {"type": "array", "items": {}, "description": "one value a sample"},
        "inputs": {"description": "one batch, or an object with one for each input"},
    },
}
_REASONS = {
    "400": "The request does not fit the model; the error names the field.",
    "413": "The body is larger than the server takes.",
    "503": "Too much work waits; Retry-After says for how many seconds.",
}


def describe_api(model: ServedModel, max_body_bytes: int) -> dict[str, Any]:
    """The OpenAPI document of a server with this model."""
    request = TypeAdapter(InferRequest).json_schema(ref_template=f"{SCHEMAS}{{model}}")
    schemas = {**request.pop("$defs"), "InferRequest": request, "Error": _ERROR}
    v2, v1 = f"/v2/models/{model.name}", f"/v1/models/{model.name}"
    infer = _request(
        "Predict, by the Open Inference Protocol v2", {"$ref": f"{SCHEMAS}InferRequest"}
    )
    return {
        "openapi": "3.1.0",
        "info": {
            "title": model.name,
            "version": __version__,
            "description": f"Bodies have at most {max_body_bytes:,} bytes.",
        },
        "paths": {
            f"{v2}/infer": {"post": infer | _responses(_INFER_RESPONSE, "400", "413", "503")},
            f"{v1}:predict": {
                "post": _request("Predict, as TensorFlow Serving does", _ROWS)
                | _responses({"type": "object"}, "400", "413", "503")
            },
            v2: _read("Inputs and outputs of the model"),
            f"{v2}/ready": _read("Whether the model can answer"),
            f"{v2}/config": _read("The configuration, as Triton names it"),
            v1: _read("The state of the model, as TensorFlow Serving names it"),
            f"{v1}/metadata": _read("The signature, as TensorFlow Serving names it"),
            "/v2": _read("The server and the extensions of its protocol"),
            "/v2/health/live": _read("Whether the server runs"),
            "/v2/health/ready": _read("Whether the server takes requests"),
            "/metrics": _read("Figures for Prometheus", "text/plain"),
        },
        "components": {"schemas": schemas, "securitySchemes": {"token": _TOKEN}},
        "security": [{}, {"token": []}],
    }


_TOKEN = {"type": "http", "scheme": "bearer", "description": "if the server has a token"}


def _request(summary: str, schema: dict[str, Any]) -> dict[str, Any]:
    body = {"required": True, "content": {"application/json": {"schema": schema}}}
    return {"summary": summary, "requestBody": body}


def _read(summary: str, content_type: str = "application/json") -> dict[str, Any]:
    return {"get": {"summary": summary, **_responses({}, content_type=content_type)}}


def _responses(
    schema: dict[str, Any], *refusals: str, content_type: str = "application/json"
) -> dict[str, Any]:
    error = {"application/json": {"schema": {"$ref": f"{SCHEMAS}Error"}}}
    return {
        "responses": {
            "200": {"description": "The answer.", "content": {content_type: {"schema": schema}}},
            **{code: {"description": _REASONS[code], "content": error} for code in refusals},
        }
    }
