"""Clients learn types, shapes and names in the words of their protocol."""

from __future__ import annotations

from coterie.data.arrays import TensorSpec
from coterie.serving.http.descriptions import (
    describe_configuration,
    describe_model,
    describe_signature,
)
from tests.support.asgi import SumModel

MODEL = SumModel(inputs=(TensorSpec("input", "BYTES", (-1,), "text"),), class_names=("a", "b"))


def test_both_protocols_describe_the_same_tensors():
    described = describe_model(MODEL)
    assert described["inputs"] == [{"name": "input", "datatype": "BYTES", "shape": [-1]}]
    assert described["parameters"] == {
        "contents": {"input": "text"},
        "class_names": ["a", "b"],
        "logits": [],
        "batch_axes": {"output": 0},
        "runs_alone": "",
    }
    configured = describe_configuration(MODEL, 64)
    assert configured["input"] == [{"name": "input", "data_type": "TYPE_STRING", "dims": []}]
    signature = describe_signature(MODEL)["metadata"]["signature_def"]["signature_def"]
    tensor = signature["serving_default"]["inputs"]["input"]
    assert tensor["dtype"] == "DT_STRING"
    assert tensor["tensor_shape"]["dim"] == [{"size": "-1", "name": ""}]
