"""The metadata, configuration and status that clients can request about the server and model."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from coterie import __version__
from coterie.data.arrays import TensorSpec
from coterie.serving.http.tf_serving import DEFAULT_SIGNATURE, FULL_SIGNATURE, signature_outputs
from coterie.serving.model import ServedModel, batching_of

PLATFORM = "pytorch_coterie"
EXTENSIONS = ("binary_tensor_data", "classification", "model_configuration")
# The datatypes that have a different name in TensorFlow.
_TENSORFLOW_TYPES = {
    "FP16": "DT_HALF",
    "FP32": "DT_FLOAT",
    "FP64": "DT_DOUBLE",
    "BYTES": "DT_STRING",
}


def describe_server() -> dict[str, Any]:
    """Return the body for `GET /v2`."""
    return {"name": "coterie", "version": __version__, "extensions": EXTENSIONS}


def describe_model(model: ServedModel) -> dict[str, Any]:
    """Return the body for `GET /v2/models/NAME`."""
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
    return {
        "model_version_status": [{"version": model.version, "state": "AVAILABLE", "status": status}]
    }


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
        "dtype": _TENSORFLOW_TYPES.get(spec.datatype, f"DT_{spec.datatype}"),
        "tensor_shape": {"dim": sizes, "unknown_rank": False},
    }
