"""Models with several inputs and outputs are asked by name, by rows and by columns."""

from __future__ import annotations

import json

import numpy as np
import pytest

from coterie.data.samples.arrays import TensorSpec
from coterie.serving.http.response import Refusal
from coterie.serving.http.tf_serving import read_predict, write_predictions
from tests.support.asgi import SumModel

MODEL = SumModel(
    inputs=(TensorSpec("age", "FP32", (-1,)), TensorSpec("photo", "BYTES", (-1,), "image")),
    outputs=(TensorSpec("cat", "FP32", (-1,)), TensorSpec("dog", "FP32", (-1,))),
)
PHOTO = {"b64": "/w=="}


@pytest.mark.parametrize(
    "body",
    [
        {"instances": [{"age": 1, "photo": PHOTO}, {"age": 2, "photo": "x"}]},
        {"inputs": {"age": [1, 2], "photo": [PHOTO, "x"]}, "signature_name": "serving_default"},
    ],
)
def test_rows_and_columns_hold_the_same(body):
    inputs = read_predict(json.dumps(body).encode(), MODEL).inputs
    assert {name: array.tolist() for name, array in inputs.items()} == {
        "age": [1.0, 2.0],
        "photo": [b"\xff", "x"],
    }


def test_several_outputs_have_names():
    outputs = {"cat": np.float32([1, 2]), "dog": np.float32([3, 4])}
    rows = json.loads(write_predictions(outputs, MODEL, is_by_row=True))
    assert rows == {"predictions": [{"cat": 1.0, "dog": 3.0}, {"cat": 2.0, "dog": 4.0}]}
    columns = json.loads(write_predictions(outputs, MODEL, is_by_row=False))
    assert columns == {"outputs": {"cat": [1.0, 2.0], "dog": [3.0, 4.0]}}


@pytest.mark.parametrize(
    ("body", "named"),
    [
        ({"instances": [{"age": 1, "photo": "x"}, {"age": 1}]}, "instances[1] must be an object"),
        ({"instances": [{"age": "1", "photo": "x"}]}, "instances[].age must hold numbers"),
        ({"inputs": {"age": [1]}}, "inputs must be an object with age, photo"),
        ({"inputs": {}, "signature_name": "other"}, "signature_name must be serving_default"),
    ],
)
def test_what_is_missing_is_named(body, named):
    with pytest.raises(Refusal) as refused:
        read_predict(json.dumps(body).encode(), MODEL)
    assert named in str(refused.value)
