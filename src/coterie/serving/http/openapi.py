"""Builds `/openapi.json` from the same types that validate requests."""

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
        "instances": {
            "type": "array",
            "items": {},
            "description": "A list with one entry for each sample.",
        },
        "inputs": {"description": "A batch, or an object with a batch for each input."},
    },
}
_REASONS = {
    "400": "The request does not fit the model. The error names the invalid field.",
    "413": "The body exceeds the server's size limit.",
    "503": "The server is overloaded. Retry-After gives the number of seconds to wait.",
}


def describe_api(model: ServedModel, max_body_bytes: int) -> dict[str, Any]:
    """Return the OpenAPI document for a server with this model."""
    request = TypeAdapter(InferRequest).json_schema(ref_template=f"{SCHEMAS}{{model}}")
    schemas = {**request.pop("$defs"), "InferRequest": request, "Error": _ERROR}
    v2, v1 = f"/v2/models/{model.name}", f"/v1/models/{model.name}"
    infer = _request(
        "Predict with the Open Inference Protocol v2", {"$ref": f"{SCHEMAS}InferRequest"}
    )
    return {
        "openapi": "3.1.0",
        "info": {
            "title": model.name,
            "version": __version__,
            "description": f"A request body may have at most {max_body_bytes:,} bytes.",
        },
        "paths": {
            f"{v2}/infer": {"post": infer | _responses(_INFER_RESPONSE, "400", "413", "503")},
            f"{v1}:predict": {
                "post": _request("Predict with the TensorFlow Serving API", _ROWS)
                | _responses({"type": "object"}, "400", "413", "503")
            },
            v2: _read("Get the model's inputs and outputs"),
            f"{v2}/ready": _read("Check whether the model is ready"),
            f"{v2}/config": _read("Get the model's configuration in Triton's format"),
            v1: _read("Get the model's status in TensorFlow Serving's format"),
            f"{v1}/metadata": _read("Get the signature in TensorFlow Serving's format"),
            "/v2": _read("Get the server's version and protocol extensions"),
            "/v2/health/live": _read("Check whether the server is alive"),
            "/v2/health/ready": _read("Check whether the server accepts requests"),
            "/metrics": _read("Get Prometheus metrics", "text/plain"),
        },
        "components": {"schemas": schemas, "securitySchemes": {"token": _TOKEN}},
        "security": [{}, {"token": []}],
    }


_TOKEN = {"type": "http", "scheme": "bearer", "description": "Required if the server has a token."}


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
            "200": {"description": "Success.", "content": {content_type: {"schema": schema}}},
            **{code: {"description": _REASONS[code], "content": error} for code in refusals},
        }
    }
