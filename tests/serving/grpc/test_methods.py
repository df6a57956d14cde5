"""The translations of gRPC methods, without a connection. tests/grpc_clients has real clients."""

from __future__ import annotations

import numpy as np
import pytest

from coterie.data.samples.arrays import TensorSpec
from coterie.serving.grpc.messages import MESSAGES
from coterie.serving.http.app import ServingApp
from coterie.serving.http.response import Refusal
from coterie.serving.http.tensors import binary_from_array
from tests.support.asgi import SumModel
from tests.support.grpc_calls import echo_model, extreme_values, translate

ROW = {"name": "input", "datatype": "FP32", "shape": [1, 3]}
RAW = np.float32([1, 2, 3]).tobytes()
SUMS = {"name": "sums"}


def infer(model=None, **fields):
    request = {**SUMS, "inputs": [ROW], "raw_input_contents": [RAW], **fields}
    return translate(ServingApp(model or SumModel()), "ModelInfer", **request)


def predict(model=None, spec=SUMS, shape=(1, 3), output_filter=(), **fields):
    sizes = {"dim": [{"size": size} for size in shape]}
    inputs = {"input": {"dtype": "DT_FLOAT", "tensor_shape": sizes, **fields}}
    app = ServingApp(model or SumModel())
    return translate(app, "Predict", model_spec=spec, inputs=inputs, output_filter=output_filter)


def typed(datatype="FP32", **contents):
    return {
        "inputs": [ROW | {"datatype": datatype, "contents": contents}],
        "raw_input_contents": [],
    }


def test_a_response_has_raw_outputs_the_id_and_the_version():
    response = infer(id="first")
    assert (response.id, response.model_version, response.outputs[0].shape) == (
        "first",
        "7",
        [1, 2],
    )
    assert response.raw_output_contents == [np.float32([6, -6]).tobytes()]


@pytest.mark.parametrize(
    ("datatype", "field"),
    [("INT8", "int32"), ("UINT64", "uint64"), ("BYTES", "bytes"), ("BOOL", "bool")],
)
def test_typed_contents_keep_their_values(datatype, field):
    values = extreme_values(datatype)
    contents = {field: values.ravel().tolist()}
    tensor = {"name": "input", "datatype": datatype, "shape": [2, 2], "contents": contents}
    response = infer(echo_model(datatype), name="echo", inputs=[tensor], raw_input_contents=[])
    assert response.raw_output_contents == [binary_from_array(values)]


def test_an_output_can_be_ranked():
    ranked = {"name": "output", "parameters": {"classification": MESSAGES["Parameter"](integer=1)}}
    response = infer(SumModel(class_names=("plus", "minus")), outputs=[ranked])
    assert response.raw_output_contents[0][4:] == b"6.0:0:plus"


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        (typed(fp32=[1, 2]), "needs 3 values, but the field for FP32 has 2"),
        (typed(fp64=[1, 2, 3]), "needs 3 values, but the field for FP32 has 0"),
        (typed("FP16"), "send the tensor as raw bytes"),
        (typed("INT8", int32=[1, 2, 300]), "does not fit into INT8"),
        (typed(fp32=[1, 2, 3]) | {"raw_input_contents": [RAW]}, "or only typed contents"),
        ({"raw_input_contents": [RAW, RAW]}, "one raw_input_contents for each input"),
        ({"raw_input_contents": [RAW[:8]]}, "must be 12 for FP32"),
        ({"name": ""}, "names no model"),
        ({"name": "sum"}, "This server serves 'sums'"),
        ({"version": "6"}, "has version 7"),
    ],
)
def test_infer_refuses_bad_requests(fields, message):
    with pytest.raises(Refusal, match=message):
        infer(**fields)


@pytest.mark.parametrize("values", [{"tensor_content": RAW}, {"fp32": [1, 2, 3]}, {"fp32": [2]}])
def test_predict_reads_raw_typed_and_repeated_values(values):
    response = predict(**values)
    assert (response.outputs["output"].fp32, response.model_spec.version.value) == ([6, -6], 7)


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"fp32": [1], "shape": (1 << 40, 3)}, "exceeds the limit"),
        ({"fp32": [1], "shape": (-1, 3)}, "dimensions, each from 1"),
        ({"fp64": [1, 2, 3]}, "the field for FP32 has 0"),
        ({"fp32": [1, 2, 3, 4]}, "needs 3 values"),
        ({"fp32": [1, 2], "shape": (1 << 40, 3)}, "exceeds the limit"),
        ({"dtype": 14}, "unsupported dtype"),
        ({"fp32": [1], "output_filter": ["scores"]}, "must be 'output'"),
        ({"fp32": [1], "spec": SUMS | {"version": {"value": 0}}}, "has version 7"),
        ({"fp32": [1], "spec": SUMS | {"version_label": "stable"}}, "Remove version_label"),
        ({"fp32": [1], "spec": SUMS | {"signature_name": "a\nb"}}, "must be serving_default"),
    ],
)
def test_predict_refuses_bad_requests(fields, message):
    with pytest.raises(Refusal, match=message):
        predict(**fields)


def test_the_signature_chooses_the_outputs():
    state = TensorSpec("state", "FP32", (-1, 2), kind="nested")
    model = SumModel(outputs=(*SumModel.outputs, state))
    model.predict = lambda inputs: dict.fromkeys(("output", "state"), np.ones((1, 2), np.float32))
    assert set(predict(model, fp32=[1]).outputs) == {"output"}
    spec = SUMS | {"signature_name": "all_outputs"}
    assert set(predict(model, spec, fp32=[1]).outputs) == {"output", "state"}
    assert set(predict(model, spec, output_filter=["state"], fp32=[1]).outputs) == {"state"}


def test_metadata_and_health_follow_a_replaced_model():
    app = ServingApp(SumModel())
    app.replace_model(SumModel(version="9"))
    metadata = translate(app, "ModelMetadata", **SUMS)
    assert (metadata.versions, metadata.inputs[0].shape) == (["9"], [-1, 3])
    assert translate(app, "ModelConfig", **SUMS).config.input[0].dims == [3]
    assert translate(app, "GetModelStatus", model_spec=SUMS).model_version_status[0].version == 9
    assert translate(app, "ModelReady", **SUMS, version="9").value
    assert not translate(app, "ModelReady", **SUMS, version="7").value
    app.is_ready = False
    assert translate(app, "ServerLive").value
    assert not translate(app, "ServerReady").value


@pytest.mark.parametrize(("values", "total"), [([1, 4], 9), ([], 0)])
def test_predict_restores_the_values_that_tensorflow_omits(values, total):
    assert predict(fp32=values).outputs["output"].fp32 == [total, -total]
