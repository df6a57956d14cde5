"""Requests of the Open Inference Protocol are read once, and written as they ask."""

from __future__ import annotations

import json
from types import SimpleNamespace

import numpy as np
import pytest

from coterie.config.column_spec import ColumnSpec
from coterie.serving.http.open_inference import OpenInference, highest_classes
from coterie.serving.http.response import Refusal
from coterie.serving.inputs.preprocessing import encode_columns
from tests.support.asgi import SumModel


def request(num_bytes, **fields):
    tensor = {"name": "input", "datatype": "FP32", "shape": [1, 3]}
    parameters = {"parameters": {"binary_data_size": num_bytes}}
    return json.dumps({"inputs": [tensor | parameters], **fields}).encode()


def read(head, values, length=None):
    protocol = OpenInference(SumModel(class_names=("plus", "minus")))
    return protocol, *protocol.read(head + values, length or b"%d" % len(head))


def test_the_highest_classes_are_given_by_name():
    wanted = [{"name": "output", "parameters": {"classification": 1}}]
    protocol, plan, inputs = read(request(12, outputs=wanted), np.float32([1, 2, 3]).tobytes())
    assert inputs["input"].tolist() == [[1.0, 2.0, 3.0]]
    body, num_json = protocol.write(plan, {"output": np.float32([[6, -6]])})
    assert num_json is None
    (output,) = json.loads(body)["outputs"]
    assert (output["datatype"], output["data"]) == ("BYTES", ["6.0:0:plus"])


def test_outputs_are_binary_or_json_one_by_one():
    wanted = [{"name": "output", "parameters": {"binary_data": True}}, {"name": "output"}]
    protocol, plan, _ = read(request(12, outputs=wanted), bytes(12))
    body, num_json = protocol.write(plan, {"output": np.float32([[6, -6]])})
    first, second = json.loads(body[:num_json])["outputs"]
    assert (first["parameters"], second["data"]) == ({"binary_data_size": 8}, [6.0, -6.0])
    assert np.frombuffer(body[num_json:], np.float32).tolist() == [6.0, -6.0]


@pytest.mark.parametrize(
    ("num_bytes", "num_sent", "length", "message"),
    [
        (8, 8, None, "binary_data_size must be 12 for FP32 [1, 3], not 8"),
        (12, 11, None, "binary_data_size adds up to 12"),
        (12, 12, b"9999", "Inference-Header-Content-Length must be the length"),
        (12, 12, b"-1", "Inference-Header-Content-Length must be the length"),
    ],
)
def test_lengths_that_do_not_fit_are_refused(num_bytes, num_sent, length, message):
    with pytest.raises(Refusal) as refused:
        read(request(num_bytes), bytes(num_sent), length)
    assert message in str(refused.value)


@pytest.mark.parametrize("named", [{}, {"id": "7"}])
def test_binary_answers_describe_their_own_outputs_each_time(named):
    head = request(12, parameters={"binary_data_output": True}, **named)
    protocol, plan, _ = read(head, bytes(12))
    for output, datatype, num_bytes in (
        (np.float32([[6, -6]]), "FP32", 8),
        (np.int32([[6, -6]]), "INT32", 8),
        (np.int32([[6], [-6]]), "INT32", 8),
        (np.array(["a"], object), "BYTES", 5),
        (np.array(["abc"], object), "BYTES", 7),
    ):
        body, num_json = protocol.write(plan, {"output": output})
        answer = json.loads(body[:num_json])
        (found,) = answer["outputs"]
        assert (found["datatype"], found["shape"]) == (datatype, list(output.shape))
        assert found["parameters"]["binary_data_size"] == len(body) - num_json == num_bytes
        assert answer.get("id") == named.get("id")


def test_an_output_of_another_width_does_not_get_the_class_names():
    assert highest_classes(np.array([[5, 1, 2]]), 1, ["cat", "dog"]).tolist() == [["5:0"]]


@pytest.mark.parametrize("keys", [{"categories": ["007", "4711"], "factors": 4}, {}])
def test_a_category_may_be_sent_as_a_number(keys):
    preprocessing = encode_columns([ColumnSpec(name="user", type="category", **keys)])
    described = {"name": "m", "version": "1", "outputs": (), "class_names": ()}
    model = SimpleNamespace(inputs=preprocessing.inputs, preprocessing=preprocessing, **described)

    def encoded(datatype, binary=b"", **given):
        tensor = {"name": "user", "datatype": datatype, "shape": [2], **given}
        text = json.dumps({"inputs": [tensor]}).encode()
        _, arrays = OpenInference(model).read(text + binary, b"%d" % len(text))
        return preprocessing.prepare(arrays).tolist()

    expected = encoded("BYTES", data=["4711", "007"])
    assert encoded("FP64", data=[4711, 7]) == encoded("INT64", data=[4711, 7]) == expected
    missing = encoded("FP64", np.array([7, np.nan]).tobytes(), parameters={"binary_data_size": 16})
    assert missing == encoded("BYTES", data=["007", ""])
    with pytest.raises(Refusal, match="rounded"):
        encoded("FP64", data=[7, 2**53 + 1])
