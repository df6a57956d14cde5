"""Clients learn types, shapes and names in the words of their protocol."""

from __future__ import annotations

import json
import re

from coterie.data.samples.arrays import TensorSpec
from coterie.serving.http.app import ServingApp
from coterie.serving.http.descriptions import (
    describe_api,
    describe_configuration,
    describe_model,
    describe_signature,
)
from tests.support.asgi import SumModel, answer_of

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


def test_all_paths_of_the_description_are_answered():
    app = ServingApp(SumModel())
    for path, methods in describe_api(SumModel(), 100)["paths"].items():
        for method in methods:
            answer = answer_of(app, method.upper(), path)
            assert answer.status == (400 if method == "post" else 200), path


def test_all_references_lead_to_schemas():
    document = describe_api(SumModel(), 100)
    named = re.findall(r"#/components/schemas/(\w+)", json.dumps(document))
    assert {"InferInput", "Error"} <= set(named) <= document["components"]["schemas"].keys()
