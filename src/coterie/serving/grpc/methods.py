"""Translates the gRPC methods of both protocols to the HTTP routes."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any

import numpy as np
from google.protobuf.json_format import ParseDict

from coterie.data.samples.arrays import DATATYPES, as_objects
from coterie.serving.grpc.call import Call
from coterie.serving.grpc.messages import MESSAGES
from coterie.serving.http.descriptions import TENSORFLOW_TYPES
from coterie.serving.http.response import Refusal
from coterie.serving.http.tensors import array_from_binary, binary_from_array
from coterie.serving.http.tf_serving import SIGNATURE, check_signature

INFER = "/v2/{}/infer"
MAX_DIMENSIONS = 32
SERVING = 1
NOT_SERVING = 2
SERVICE_UNKNOWN = 3
SIGNATURES_TYPE = "type.googleapis.com/tensorflow.serving.SignatureDefMap"
_TF_DATATYPES = {MESSAGES["TfTensor"](dtype=tf).dtype: v2 for v2, tf in TENSORFLOW_TYPES.items()}
# Protobuf has no small integers, so they travel in the field of a wider type.
_WIDER = {"INT8": "INT32", "INT16": "INT32", "UINT8": "UINT32", "UINT16": "UINT32"}
_TF_WIDER = dict.fromkeys(_WIDER, "INT32")


def _message(kind: str, values: Any) -> Any:
    return ParseDict(values, MESSAGES[kind](), ignore_unknown_fields=True)


def _path(route: str, request: Any) -> str:
    """Replace {} in a route with the model and version that a request of either protocol names."""
    if "{}" not in route:
        return route
    spec = getattr(request, "model_spec", request)
    version = spec.version
    if spec is not request:
        if spec.version_label:
            raise Refusal(400, "This server has no version labels. Remove version_label.")
        version = str(version.value) if spec.HasField("version") else ""
    if not spec.name:
        raise Refusal(400, "The request names no model. Add the name of the served model.")
    return route.format(f"models/{spec.name}{version and f'/versions/{version}'}")


def _num_values(name: str, shape: Sequence[int]) -> int:
    if len(shape) > MAX_DIMENSIONS or min(shape, default=1) < 1:
        raise Refusal(400, f"{name!r} must have at most {MAX_DIMENSIONS} dimensions, each from 1.")
    return math.prod(shape)


def _binary(name: str, datatype: str, values: Sequence[Any], num_values: int) -> bytes:
    """Convert the values of a typed field to a binary tensor, if they all fit its datatype."""
    if len(values) != num_values:
        raise Refusal(
            400,
            f"The shape of {name!r} needs {num_values} values, but the field for {datatype:.20} "
            f"has {len(values)}. Fill that field, or send the tensor as raw bytes.",
        )
    if datatype == "BYTES":
        return binary_from_array(as_objects(values))
    wide = np.fromiter(values, np.int64 if datatype in _WIDER else DATATYPES[datatype], num_values)
    array = wide.astype(DATATYPES[datatype], copy=False)
    if datatype in _WIDER and (array != wide).any():
        raise Refusal(400, f"{name!r} has a number that does not fit into {datatype}.")
    return array.tobytes()


async def _health(route: str, call: Call, request: Any) -> Any:
    response = await call.send("GET", _path(route, request), probe=True)
    return MESSAGES["Flag"](value=response.status == 200)


async def _health_status(call: Call, request: Any) -> Any:
    if request.service and request.service not in {path.split("/")[1] for path in METHODS}:
        return MESSAGES["Health"](status=SERVICE_UNKNOWN)
    is_ready = (await _health("/readyz", call, request)).value
    return MESSAGES["Health"](status=SERVING if is_ready else NOT_SERVING)


async def _standard_health(call: Call, request: Any) -> Any:
    response = await _health_status(call, request)
    if response.status == SERVICE_UNKNOWN:
        raise Refusal(404, f"There is no service {request.service!r:.80}. Leave the name empty.")
    return response


async def _metadata(kind: str, route: str, call: Call, request: Any) -> Any:
    return _message(kind, await call.get(_path(route, request)))


async def _config(call: Call, request: Any) -> Any:
    return _message("ConfigResponse", {"config": await call.get(_path("/v2/{}/config", request))})


def _parameters(message: Any) -> dict[str, Any]:
    given = message.parameters.items()
    return {key: value for key, each in given for _, value in each.ListFields()}


def _contents(request: Any) -> Sequence[bytes]:
    """Return the raw or typed contents of each input as a binary tensor."""
    if raw := request.raw_input_contents:
        if len(raw) != len(request.inputs) or any(x.contents.ListFields() for x in request.inputs):
            raise Refusal(
                400, "Send either one raw_input_contents for each input, or only typed contents."
            )
        return [*raw]
    contents = []
    for each in request.inputs:
        field = _WIDER.get(each.datatype, each.datatype).lower()
        values = getattr(each.contents, field, ()) if each.datatype in DATATYPES else ()
        num_values = _num_values(each.name, each.shape)
        contents.append(_binary(each.name, each.datatype, values, num_values))
    return contents


async def _infer(call: Call, request: Any) -> Any:
    inputs = [
        ({"name": each.name, "datatype": each.datatype, "shape": [*each.shape]}, data)
        for each, data in zip(request.inputs, _contents(request), strict=True)
    ]
    wanted = [
        {"name": each.name, "parameters": _parameters(each) | {"binary_data": True}}
        for each in request.outputs
    ]
    options = {"outputs": wanted, "parameters": _parameters(request)}
    version, outputs = await call.infer(_path(INFER, request), options, inputs)
    response = MESSAGES["InferResponse"](
        model_name=request.name, model_version=version, id=request.id
    )
    for tensor, data in outputs:
        response.outputs.add(**tensor)
        response.raw_output_contents.append(data)
    if call.warnings:
        response.parameters["warnings"].text = call.warnings
    return response


def _read_tf_tensor(name: str, tensor: Any) -> tuple[dict[str, Any], bytes, bytes, int]:
    """Return a tensor's description, its binary values, the last one, and its repeats."""
    if (datatype := _TF_DATATYPES.get(tensor.dtype)) is None:
        raise Refusal(400, f"{name!r} has an unsupported dtype. Use that of the model's metadata.")
    shape = [each.size for each in tensor.tensor_shape.dim]
    described = {"name": name, "datatype": datatype, "shape": shape}
    if datatype != "BYTES" and (data := tensor.tensor_content):
        return described, data, b"", 0
    values = getattr(tensor, _TF_WIDER.get(datatype, datatype).lower())
    datatype = "UINT16" if datatype == "FP16" else datatype  # The field holds their bits.
    num_values = _num_values(name, shape)
    # TensorFlow omits trailing repeats, and all values of a tensor of zeros.
    if {field.name for field, _ in tensor.ListFields()} <= {"dtype", "tensor_shape"}:
        values = [b"" if datatype == "BYTES" else 0]
    num_given = min(len(values), num_values) or num_values
    data = _binary(name, datatype, values, num_given)
    return described, data, _binary(name, datatype, values[-1:], 1), num_values - num_given


def _write_tf_tensor(tensor: Any, data: bytes, name: str, datatype: str, shape: list[int]) -> None:
    """Fill the typed field, as TensorFlow Serving does, because many clients read only that."""
    tensor.dtype = TENSORFLOW_TYPES[datatype]
    for size in shape:
        tensor.tensor_shape.dim.add(size=size)
    stored = "UINT16" if datatype == "FP16" else datatype
    values = array_from_binary(data, (0, len(data)), stored, [math.prod(shape)], name)
    getattr(tensor, _TF_WIDER.get(datatype, datatype).lower()).extend(values.tolist())


async def _predict(call: Call, request: Any) -> Any:
    spec = request.model_spec
    signature = check_signature(spec.signature_name)
    given = [_read_tf_tensor(*each) for each in request.inputs.items()]
    call.app.bodies.check_size(sum(len(data) + len(last) * num for _, data, last, num in given))
    inputs = [(tensor, data + last * num) for tensor, data, last, num in given]
    del given
    options = {"outputs": [{"name": name} for name in request.output_filter]}
    headers = [(SIGNATURE, signature.encode())]
    version, outputs = await call.infer(_path(INFER, request), options, inputs, headers)
    used = {"name": spec.name, "version": {"value": int(version)}, "signature_name": signature}
    response = MESSAGES["PredictResponse"](model_spec=used)
    for tensor, data in outputs:
        _write_tf_tensor(response.outputs[tensor["name"]], data, **tensor)
    return response


async def _signatures(call: Call, request: Any) -> Any:
    found = await call.get(_path("/v1/{}/metadata", request))
    spec = found["model_spec"] | {"version": {"value": found["model_spec"]["version"]}}
    packed = {"type_url": SIGNATURES_TYPE, "value": found["metadata"]["signature_def"]}
    return _message(
        "SignatureResponse", {"model_spec": spec, "metadata": {"signature_def": packed}}
    )


_V1 = "/tensorflow.serving"
_V2 = "/inference.GRPCInferenceService"
_CHECK = "/grpc.health.v1.Health/Check"
WATCH = "/grpc.health.v1.Health/Watch"
# Probes send no token.
OPEN_METHODS = (_CHECK, WATCH, f"{_V2}/ServerLive", f"{_V2}/ServerReady")
# For each method, the type of its request and the function that responds.
METHODS: dict[str, tuple[str, Callable[[Call, Any], Awaitable[Any]]]] = {
    _CHECK: ("HealthRequest", _standard_health),
    WATCH: ("HealthRequest", _health_status),
    f"{_V2}/ServerLive": ("Empty", partial(_health, "/livez")),
    f"{_V2}/ServerReady": ("Empty", partial(_health, "/readyz")),
    f"{_V2}/ServerMetadata": ("Empty", partial(_metadata, "Server", "/v2")),
    f"{_V2}/ModelReady": ("Model", partial(_health, "/v2/{}/ready")),
    f"{_V2}/ModelMetadata": ("Model", partial(_metadata, "Metadata", "/v2/{}")),
    f"{_V2}/ModelConfig": ("Model", _config),
    f"{_V2}/ModelInfer": ("InferRequest", _infer),
    f"{_V1}.PredictionService/Predict": ("PredictRequest", _predict),
    f"{_V1}.PredictionService/GetModelMetadata": ("SpecRequest", _signatures),
    f"{_V1}.ModelService/GetModelStatus": ("SpecRequest", partial(_metadata, "Statuses", "/v1/{}")),
}
