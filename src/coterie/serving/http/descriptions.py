"""The metadata, status and OpenAPI document that clients can request about a server and model."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Any

from pydantic import TypeAdapter

from coterie import __version__
from coterie.data.samples.arrays import DATATYPES, TensorSpec
from coterie.serving.http.client_apis import LANGUAGE_ROUTES
from coterie.serving.http.open_inference import InferRequest
from coterie.serving.http.openai_api.embeddings import embedding_model
from coterie.serving.http.openai_api.parameters import EmbeddingParameters
from coterie.serving.http.openai_api.transcriptions import (
    TranscriptionParameters,
)
from coterie.serving.http.rerank import RerankParameters
from coterie.serving.http.response import (
    CONTEXT_FIELDS,
    EMBEDDINGS_PATH,
    MESSAGES_PATH,
    MODELS_PATH,
    RERANK_PATHS,
    TOKENIZER_PATH,
    TRANSCRIPTIONS_PATH,
)
from coterie.serving.http.table_responses import table_columns
from coterie.serving.http.tf_serving import DEFAULT_SIGNATURE, FULL_SIGNATURE, signature_outputs
from coterie.serving.models.model import (
    RERANKING,
    SPEECH,
    Context,
    ServedModel,
    batching_of,
)
from coterie.serving.models.results_model import task_name

SCHEMAS = "#/components/schemas/"
_ERROR = {"type": "object", "properties": {"error": {"type": "string"}}, "required": ["error"]}
_CLIENT_ERRORS = {
    name: {**_ERROR, "properties": {"error": {"type": "object", "required": fields}}}
    for name, fields in {
        "OpenAiError": ["message", "type", "param", "code"],
        "AnthropicError": ["message", "type"],
    }.items()
}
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
_FILE = {"type": "string", "format": "binary"}
_FILES = {"type": "object", "properties": {"image": {"type": "array", "items": _FILE}}}
_REASONS = {
    "400": "The request does not fit the model. The error names the invalid field.",
    "413": "The body exceeds the server's size limit.",
    "503": "The server is overloaded. Retry-After gives the number of seconds to wait.",
}
PLATFORM = "pytorch_coterie"
EXTENSIONS = ("binary_tensor_data", "classification", "model_configuration")
TENSORFLOW_TYPES = {name: f"DT_{name}" for name in DATATYPES} | {
    "FP16": "DT_HALF",
    "FP32": "DT_FLOAT",
    "FP64": "DT_DOUBLE",
    "BYTES": "DT_STRING",
}


def describe_api(model: ServedModel, max_body_bytes: int) -> dict[str, Any]:
    """Return the OpenAPI document for a server with this model."""
    request = TypeAdapter(InferRequest).json_schema(ref_template=f"{SCHEMAS}{{model}}")
    schemas = {**request.pop("$defs"), "InferRequest": request, "Error": _ERROR}
    schemas |= _CLIENT_ERRORS if has_openai_api(model) else {}
    v2, v1 = f"/v2/models/{model.name}", f"/v1/models/{model.name}"
    infer = _request(
        "Predict with the Open Inference Protocol v2", {"$ref": f"{SCHEMAS}InferRequest"}
    )
    reads_images = [spec.content for spec in model.inputs] == ["image"]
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
                "post": _request("Predict with the TensorFlow Serving API", _ROWS, reads_images)
                | _responses({"type": "object"}, "400", "413", "503")
            },
            **_client_paths(model),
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


def can_chat(model: ServedModel) -> bool:
    """Check whether a served model has an engine for chat completions and text completions."""
    return getattr(model, "async_engine", None) is not None


def context_of(model: Any) -> Context | None:
    """Return the present context of a model that can chat."""
    return model.context if can_chat(model) else None


def has_openai_api(model: ServedModel) -> bool:
    """Check whether OpenAI's clients can use a served model."""
    return (
        can_chat(model)
        or embedding_model(model) is not None
        or task_name(model) in (RERANKING, SPEECH)
    )


def task_path(model: ServedModel) -> str:
    """Return the route that gives the results of a Hub model's task, or "" if it has no task."""
    paths = {"": "", RERANKING: RERANK_PATHS[0], SPEECH: TRANSCRIPTIONS_PATH}
    return paths.get(task_name(model), f"/v1/models/{model.name}:predict")


def _client_paths(model: ServedModel) -> dict[str, Any]:
    """Describe the routes of the OpenAI and Anthropic APIs that this model supports."""
    routes = {path: route[:2] for path, route in LANGUAGE_ROUTES.items() if can_chat(model)}
    if embedding_model(model) is not None:
        routes[EMBEDDINGS_PATH] = "Compute embeddings with the OpenAI API", EmbeddingParameters
    if task_name(model) == RERANKING:
        routes[RERANK_PATHS[0]] = "Order documents by their relevance to a query", RerankParameters
    if task_name(model) == SPEECH:
        routes[TRANSCRIPTIONS_PATH] = "Transcribe an audio file", TranscriptionParameters
    paths: dict[str, Any] = {}
    for path, (summary, parameters) in routes.items():
        schema = parameters.model_json_schema()
        if nested := schema.pop("$defs", None):
            schema["properties"]["stream_options"] = nested["StreamOptions"]
        error = "AnthropicError" if path.startswith(MESSAGES_PATH) else "OpenAiError"
        responses = _responses({"type": "object"}, "400", "413", "503", error=error)
        paths[path] = {"post": _request(summary, schema) | responses}
        if path == TRANSCRIPTIONS_PATH:
            schema["properties"]["file"] = _FILE
            paths[path]["post"]["requestBody"]["content"] = {
                "multipart/form-data": {"schema": schema}
            }
    if can_chat(model):
        paths[TOKENIZER_PATH] = _read("Get the tokenizer's special tokens")
    return paths and {**paths, MODELS_PATH: _read("List the models in OpenAI's format")}


_TOKEN = {"type": "http", "scheme": "bearer", "description": "Required if the server has a token."}


def _request(summary: str, schema: dict[str, Any], takes_files: bool = False) -> dict[str, Any]:
    form = {"multipart/form-data": {"schema": _FILES}} if takes_files else {}
    body = {"required": True, "content": {"application/json": {"schema": schema}, **form}}
    return {"summary": summary, "requestBody": body}


def _read(summary: str, content_type: str = "application/json") -> dict[str, Any]:
    return {"get": {"summary": summary, **_responses({}, content_type=content_type)}}


def _responses(
    schema: dict[str, Any],
    *refusals: str,
    content_type: str = "application/json",
    error: str = "Error",
) -> dict[str, Any]:
    content = {"application/json": {"schema": {"$ref": f"{SCHEMAS}{error}"}}}
    return {
        "responses": {
            "200": {"description": "Success.", "content": {content_type: {"schema": schema}}},
            **{code: {"description": _REASONS[code], "content": content} for code in refusals},
        }
    }


def describe_server() -> dict[str, Any]:
    """Return the body for `GET /v2`."""
    return {"name": "coterie", "version": __version__, "extensions": EXTENSIONS}


def describe_model(model: ServedModel) -> dict[str, Any]:
    """Return the body for `GET /v2/models/NAME`."""
    categories = {column.name: column.categories for column in table_columns(model)}
    return {
        "name": model.name,
        "versions": [model.version],
        "platform": PLATFORM,
        "inputs": [_tensor(spec) for spec in model.inputs],
        "outputs": [_tensor(spec) for spec in model.outputs],
        "parameters": {
            "contents": {spec.name: spec.content for spec in model.inputs if spec.content},
            "class_names": list(model.class_names),
            "logits": sorted(getattr(model, "logits", ())),
            "batch_axes": {spec.name: spec.batch_axis for spec in model.outputs},
            "runs_alone": batching_of(model).obstacle,
            **({"categories": categories} if categories else {}),
            **(
                {"chat_template": getattr(model, "applies_template", False)}
                if can_chat(model)
                else {}
            ),
        },
    }


def describe_configuration(model: ServedModel, max_batch: int) -> dict[str, Any]:
    """Return the body for `GET /v2/models/NAME/config`, as Triton clients read it."""
    # For Triton, a maximum of 0 means that shapes are complete, without an implied batch axis.
    first_axis = int(all(spec.batch_axis == 0 for spec in model.outputs))
    return {
        "name": model.name,
        "platform": PLATFORM,
        "max_batch_size": max_batch if first_axis else 0,
        "input": _triton_tensors(model.inputs, first_axis),
        "output": _triton_tensors(model.outputs, first_axis),
    }


def describe_status(model: ServedModel) -> dict[str, Any]:
    """Return the body for `GET /v1/models/NAME`."""
    status = {"error_code": "OK", "error_message": ""}
    versions = [{"version": model.version, "state": "AVAILABLE", "status": status}]
    # OpenAI's clients retrieve a model from the same path.
    entry = describe_for_openai(model) if has_openai_api(model) else {}
    return {"model_version_status": versions, **entry}


def describe_tokenizer(model: ServedModel) -> dict[str, Any]:
    """Return the body for `GET /tokenizer_info`."""
    tokenizer = getattr(model, "tokenizer", None)
    return {
        name: getattr(tokenizer, name, None) for name in ("bos_token", "eos_token", "pad_token")
    }


def describe_for_openai(model: ServedModel) -> dict[str, Any]:
    """Return the model's entry for `GET /v1/models`."""
    created = int(datetime.now(UTC).timestamp())
    entry = {"id": model.name, "object": "model", "created": created, "owned_by": "coterie"}
    context = context_of(model)
    return entry | (dict.fromkeys(CONTEXT_FIELDS, context.tokens) if context else {})


def describe_signature(model: ServedModel) -> dict[str, Any]:
    """Return the body for `GET /v1/models/NAME/metadata`."""
    outputs = {DEFAULT_SIGNATURE: signature_outputs(model, DEFAULT_SIGNATURE)}
    if len(outputs[DEFAULT_SIGNATURE]) < len(model.outputs):
        outputs[FULL_SIGNATURE] = model.outputs
    signatures = {
        name: {
            "inputs": {spec.name: _tensorflow_tensor(spec) for spec in model.inputs},
            "outputs": {spec.name: _tensorflow_tensor(spec) for spec in specs},
            "method_name": "tensorflow/serving/predict",
        }
        for name, specs in outputs.items()
    }
    return {
        "model_spec": {"name": model.name, "signature_name": "", "version": model.version},
        "metadata": {"signature_def": {"signature_def": signatures}},
    }


def _tensor(spec: TensorSpec) -> dict[str, Any]:
    return {"name": spec.name, "datatype": spec.datatype, "shape": list(spec.shape)}


def _triton_tensors(specs: Sequence[TensorSpec], first_axis: int) -> list[dict[str, Any]]:
    return [
        {
            "name": spec.name,
            "data_type": f"TYPE_{'STRING' if spec.datatype == 'BYTES' else spec.datatype}",
            "dims": list(spec.shape[first_axis:]),
        }
        for spec in specs
    ]


def _tensorflow_tensor(spec: TensorSpec) -> dict[str, Any]:
    sizes = [{"size": str(size), "name": ""} for size in spec.shape]
    return {
        "name": spec.name,
        "dtype": TENSORFLOW_TYPES[spec.datatype],
        "tensor_shape": {"dim": sizes, "unknown_rank": False},
    }
