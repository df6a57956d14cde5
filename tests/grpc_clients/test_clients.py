"""Triton's client and TensorFlow Serving's API call real servers. `nox -s grpc` installs them.

Servers in a thread also show that Coterie's messages do not clash with those of these libraries.
"""

from __future__ import annotations

import json
import socket
import subprocess
from contextlib import contextmanager

import grpc
import numpy as np
import pytest
import tensorflow as tf
import tritonclient.grpc as triton
from tensorflow_serving.apis import (
    get_model_metadata_pb2,
    get_model_status_pb2,
    model_service_pb2_grpc,
    predict_pb2,
    prediction_service_pb2_grpc,
)
from tritonclient.grpc import service_pb2, service_pb2_grpc

from coterie import __version__
from coterie.data.samples.arrays import DATATYPES
from coterie.serving.http.tensors import binary_from_array
from tests.support.asgi import SumModel
from tests.support.grpc_calls import echo_model, extreme_values
from tests.support.http_server import serving
from tests.support.served_run import make_run, save_weights

pytestmark = pytest.mark.slow

ROW = np.float32([[1, 2]])
TYPED_FIELDS = {
    **dict.fromkeys(("INT8", "INT16", "INT32"), "int"),
    **dict.fromkeys(("UINT8", "UINT16", "UINT32"), "uint"),
}


@pytest.fixture(scope="module")
def server():
    with serving(SumModel(), has_grpc=True) as (_, running):
        yield running


@contextmanager
def clients(server, model):
    server._app.replace_model(model)
    address = server._endpoint.grpc.address
    with triton.InferenceServerClient(address) as client, grpc.insecure_channel(address) as channel:
        yield client, channel


def infer(client, model, array, datatype="FP32", **options):
    tensor = triton.InferInput("input", array.shape, datatype).set_data_from_numpy(array)
    return client.infer(model, [tensor], **options)


def predict(channel, model, tensor, **options):
    request = predict_pb2.PredictRequest(model_spec={"name": model}, inputs={"input": tensor})
    return prediction_service_pb2_grpc.PredictionServiceStub(channel).Predict(request, **options)


@pytest.mark.parametrize("datatype", DATATYPES)
def test_every_datatype_keeps_its_values(server, datatype):
    values = extreme_values(datatype)
    dtype = tf.as_dtype(values.dtype)
    with clients(server, echo_model(datatype)) as (client, channel):
        received = [infer(client, "echo", values, datatype).as_numpy("output")]
        tensor = tf.make_tensor_proto(values, dtype)
        for _ in range(2):  # The second request sends the typed values of the first response.
            tensor = predict(channel, "echo", tensor).outputs["output"]
            received.append(tf.make_ndarray(tensor))
        for each in received:
            np.testing.assert_array_equal(each, values, strict=True)
        filled = tf.make_tensor_proto(values[0, 1], dtype, shape=[3, 2])
        response = predict(channel, "echo", filled)
        assert tf.make_ndarray(response.outputs["output"]).tolist() == [[values[0, 1]] * 2] * 3
        config = client.get_model_config("echo", as_json=True)["config"]
        assert config["input"][0]["data_type"] == f"TYPE_{datatype.replace('BYTES', 'STRING')}"


@pytest.mark.parametrize("datatype", [name for name in DATATYPES if name != "FP16"])
def test_typed_contents_keep_their_values(server, datatype):
    values = extreme_values(datatype)
    contents = {f"{TYPED_FIELDS.get(datatype, datatype.lower())}_contents": values.ravel().tolist()}
    tensor = {"name": "input", "datatype": datatype, "shape": [2, 2], "contents": contents}
    with clients(server, echo_model(datatype)) as (_, channel):
        request = service_pb2.ModelInferRequest(model_name="echo", inputs=[tensor])
        response = service_pb2_grpc.GRPCInferenceServiceStub(channel).ModelInfer(request)
    assert response.raw_output_contents == [binary_from_array(values)]


def test_triton_reads_health_metadata_classes_and_errors(server):
    with clients(server, SumModel(class_names=("plus", "minus"))) as (client, _):
        assert client.is_server_live()
        assert client.is_server_ready()
        assert client.is_model_ready("sums", "7")
        assert not client.is_model_ready("other")
        assert client.get_server_metadata().version == __version__
        metadata = client.get_model_metadata("sums")
        assert (metadata.versions, metadata.inputs[0].shape) == (["7"], [-1, 3])
        config = client.get_model_config("sums").config
        assert (config.max_batch_size, config.input[0].dims, config.output[0].dims) == (
            64,
            [3],
            [2],
        )
        ranked = [triton.InferRequestedOutput("output", class_count=1)]
        options = {"outputs": ranked, "request_id": "a", "compression_algorithm": "gzip"}
        result = infer(client, "sums", np.float32([[1, 2, 3]]), priority=1, **options)
        assert result.as_numpy("output").tolist() == [[b"6.0:0:plus"]]
        assert result.get_response().id == "a"
        with pytest.raises(triton.InferenceServerException, match=r"INVALID_ARGUMENT.*\[-1, 3\]"):
            infer(client, "sums", ROW)
        with pytest.raises(triton.InferenceServerException, match=r"NOT_FOUND.*serves 'sums'"):
            infer(client, "猫", ROW)
        with pytest.raises(triton.InferenceServerException, match="UNIMPLEMENTED"):
            client.get_inference_statistics()


def test_tensorflow_serving_reads_the_status_and_signature(server):
    spec = {"model_spec": {"name": "sums"}}
    with clients(server, SumModel()) as (_, channel):
        request = get_model_status_pb2.GetModelStatusRequest(**spec)
        response = model_service_pb2_grpc.ModelServiceStub(channel).GetModelStatus(request)
        (status,) = response.model_version_status
        assert (status.version, status.state) == (7, status.AVAILABLE)
        request = get_model_metadata_pb2.GetModelMetadataRequest(
            **spec, metadata_field=["signature_def"]
        )
        stub = prediction_service_pb2_grpc.PredictionServiceStub(channel)
        response = stub.GetModelMetadata(request)
    signatures = get_model_metadata_pb2.SignatureDefMap()
    assert response.metadata["signature_def"].Unpack(signatures)
    assert response.model_spec.version.value == 7
    tensor = signatures.signature_def["serving_default"].inputs["input"]
    assert tensor.dtype == tf.float32.as_datatype_enum
    assert tf.TensorShape(tensor.tensor_shape).as_list() == [None, 3]


@pytest.mark.processes
@pytest.mark.parametrize("layout", ["--replicas=2", "--stages=2"])
def test_the_command_serves_newer_weights_with_tls_and_a_token(desk, layout):
    run = make_run(desk.runs)
    command = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=localhost -keyout key -out cert"
    extension = ["-addext", "subjectAltName=IP:127.0.0.1"]
    subprocess.run([*command.split(), *extension], cwd=desk.folder, check=True)
    options = "--port 0 --grpc-port 0 --token-file token --tls-cert cert --tls-key key --json"
    process = desk.start("serve", "double", layout, *options.split())
    started = json.loads(process.stdout.readline())
    headers = {"authorization": f"Bearer {started['token']}"}
    certificate = desk.folder / "cert"
    credentials = grpc.ssl_channel_credentials(certificate.read_bytes())
    with (
        triton.InferenceServerClient(started["grpc"], creds=credentials) as client,
        grpc.secure_channel(started["grpc"], credentials) as channel,
    ):
        assert infer(client, "double", ROW, headers=headers).as_numpy("output").tolist() == [[2, 4]]
        with pytest.raises(triton.InferenceServerException, match="UNAUTHENTICATED"):
            infer(client, "double", ROW)
        save_weights(run, 3)
        version = 2
        while version != 3:
            tensor = tf.make_tensor_proto(ROW)
            response = predict(channel, "double", tensor, metadata=[*headers.items()])
            version = response.model_spec.version.value
            assert response.outputs["output"].float_val == [version, 2 * version]
        process.terminate()
        end = desk.finish(process)
    assert end.code == 0
    assert [line for line in end.err.splitlines() if " ready: " not in line] == []
    assert not desk.await_empty()


@pytest.mark.processes
def test_a_queued_server_responds(desk, monkeypatch):
    monkeypatch.setenv("COTERIE_POOL", str(desk.folder / ".pool"))
    make_run(desk.runs)
    with socket.create_server(("127.0.0.1", 0)) as a, socket.create_server(("127.0.0.1", 0)) as b:
        port, grpc_port = (each.getsockname()[1] for each in (a, b))
    options = "--port", port, "--grpc-port", grpc_port, "--max-wait-s", 300
    assert desk.run("submit", "serve", "double", *options).code == 0
    pool = desk.start("pool", "--json", "--listen", "127.0.0.1:0")
    desk.await_event(lambda event: event.get("state") == "ready", "serve-double")
    with grpc.insecure_channel(f"127.0.0.1:{grpc_port}") as channel:
        response = predict(channel, "double", tf.make_tensor_proto(ROW))
    assert response.outputs["output"].float_val == [2, 4]
    assert desk.run("cancel", "serve-double").code == 0
    pool.terminate()
    desk.finish(pool)
