"""The application answers what fits its model, and says what is wrong with the rest."""

from __future__ import annotations

import asyncio
import gzip
import json
import threading

import numpy as np
import pytest

from coterie.errors import JobError
from coterie.serving.http.access import Access
from coterie.serving.http.app import Limits, ServingApp
from tests.support.asgi import SumModel, answer_of, ask

INFER, PREDICT = "/v2/models/sums/infer", "/v1/models/sums:predict"
ROW = {"name": "input", "datatype": "FP32", "shape": [1, 3], "data": [1, 2, 3]}


@pytest.fixture
def app():
    return ServingApp(SumModel())


def test_an_inference_request_in_json_is_answered_in_json(app):
    answer = answer_of(app, "POST", INFER, {"id": "a1", "inputs": [ROW]})
    assert answer.json == {
        "model_name": "sums",
        "model_version": "7",
        "id": "a1",
        "outputs": [{"name": "output", "datatype": "FP32", "shape": [1, 2], "data": [6.0, -6.0]}],
    }


def test_binary_tensors_of_any_length_are_read_behind_the_json(app):
    rows = np.ones((20_000, 3), np.float32)  # more than comes at once
    head = json.dumps(
        {
            "inputs": [
                {
                    "name": "input",
                    "datatype": "FP32",
                    "shape": [20_000, 3],
                    "parameters": {"binary_data_size": rows.nbytes},
                }
            ],
            "parameters": {"binary_data_output": True},
        }
    ).encode()
    length = {b"inference-header-content-length": b"%d" % len(head)}
    answer = answer_of(app, "POST", INFER, head + rows.tobytes(), length)
    num_json = int(answer.headers[b"inference-header-content-length"])
    (output,) = json.loads(answer.body[:num_json])["outputs"]
    assert output["parameters"]["binary_data_size"] == len(answer.body) - num_json
    assert np.frombuffer(answer.body[num_json:], np.float32)[:2].tolist() == [3.0, -3.0]


@pytest.mark.parametrize(
    ("body", "answer"),
    [
        ({"instances": [[1, 2, 3], [0, 0, 1]]}, {"predictions": [[6.0, -6.0], [1.0, -1.0]]}),
        ({"instances": [{"input": [1, 2, 3]}]}, {"predictions": [[6.0, -6.0]]}),
        ({"inputs": [[1, 2, 3]]}, {"outputs": [[6.0, -6.0]]}),
        ({"inputs": {"input": [[1, 2, 3]]}}, {"outputs": [[6.0, -6.0]]}),
    ],
)
def test_requests_of_tensorflow_serving_are_answered_in_their_form(app, body, answer):
    assert answer_of(app, "POST", PREDICT, body).json == answer


@pytest.mark.parametrize(
    ("path", "body", "named"),
    [
        (INFER, b"{", "not valid JSON"),
        (INFER, b"", "It is empty"),
        (INFER, {"inputs": [{**ROW, "name": "x"}]}, "inputs[0].name must be 'input', not 'x'"),
        (INFER, {"inputs": [{**ROW, "datatype": "INT8"}]}, "inputs[0].datatype must be FP32"),
        (
            INFER,
            {"inputs": [{**ROW, "shape": [3]}]},
            "inputs[0].shape must have the dimensions [-1, 3]",
        ),
        (INFER, {"inputs": [{**ROW, "shape": [0, 3]}]}, "inputs[0].shape[0]"),
        (INFER, {"inputs": [{**ROW, "data": [1, 2]}]}, "inputs[0].data must have 3 values"),
        (INFER, {"inputs": [{**ROW, "data": [1, "2", 3]}]}, "has '2' at position 1"),
        (INFER, {"inputs": []}, "inputs 'input', but the request has none"),
        (INFER, {"input": [ROW]}, "The field inputs is missing"),
        (INFER, {"inputs": [ROW], "outputs": [{"name": "y"}]}, "outputs[0].name"),
        (PREDICT, {"instances": [[1, 2]]}, "instances must have the dimensions [-1, 3]"),
        (PREDICT, {"instances": [[1, 2, 3], [1]]}, "rows of instances must have equal"),
        (PREDICT, {"instances": []}, "instances must be a list of samples"),
        (PREDICT, {"data": [[1, 2, 3]]}, "exactly one of the fields instances and inputs"),
        (PREDICT, [1], "must be an object"),
    ],
)
def test_a_bad_request_gets_400_that_names_the_field(app, path, body, named):
    answer = answer_of(app, "POST", path, body)
    assert answer.status == 400
    assert named in answer.json["error"]


def test_compressed_bodies_are_read(app):
    body = gzip.compress(json.dumps({"inputs": [ROW]}).encode())
    answer = answer_of(app, "POST", INFER, body, {b"content-encoding": b"gzip"})
    assert answer.json["outputs"][0]["data"] == [6.0, -6.0]


def test_a_body_over_the_limit_gets_413_although_most_of_it_is_not_kept(app):
    app = ServingApp(SumModel(), Limits(max_body_bytes=1000))
    answer = answer_of(app, "POST", INFER, b" " * 5000, chunk_bytes=100)
    assert answer.status == 413
    assert "5,000 bytes exceeds the limit of 1,000 bytes" in answer.json["error"]
    assert (b"connection", b"close") in answer.headers.items()


def test_a_token_is_needed_except_by_probes():
    app = ServingApp(SumModel(), access=Access("secret-token"))
    assert answer_of(app, "GET", "/v2/health/ready").status == 200
    assert answer_of(app, "GET", "/v2/models/sums").status == 401
    for token, status in (("other", 401), ("secret-token", 200)):
        headers = {b"authorization": f"Bearer {token}".encode()}
        assert answer_of(app, "POST", INFER, {"inputs": [ROW]}, headers).status == status


def test_a_page_of_another_site_cannot_ask_under_its_name(app):
    answer = answer_of(app, "GET", "/v2/models/sums", headers={b"host": b"example.com:8080"})
    assert answer.status == 403


class Failing(SumModel):
    error = ValueError("no memory")

    def predict(self, inputs):
        raise self.error


def test_a_model_that_fails_is_not_the_clients_fault_unless_it_says_so():
    model = Failing()
    app = ServingApp(model)
    answer = answer_of(app, "POST", INFER, {"inputs": [ROW]})
    assert (answer.status, "no memory" in answer.json["error"]) == (500, True)
    model.error = JobError("expected a PNG file, found text")
    answer = answer_of(ServingApp(model), "POST", INFER, {"inputs": [ROW]})
    assert (answer.status, answer.json["error"]) == (400, "expected a PNG file, found text")


def test_requests_that_came_before_a_newer_model_get_answers_of_theirs(app):
    async def replace_between():
        first = asyncio.create_task(ask(app, "POST", INFER, {"inputs": [ROW]}))
        await asyncio.sleep(0)
        app.replace_model(SumModel(version="8"))
        second = await ask(app, "POST", INFER, {"inputs": [ROW]})
        return (await first).json["model_version"], second.json["model_version"]

    assert asyncio.run(replace_between()) == ("7", "8")


def test_overload_is_refused_with_the_seconds_after_which_to_ask_again():
    class Waiting(SumModel):
        def predict(self, inputs):
            if self.batch_sizes:
                has_begun.set()
                assert may_end.wait(60)
            return super().predict(inputs)

    async def overload():
        app = ServingApp(Waiting(), Limits(max_batch=1, max_wait_s=0.0))
        await ask(app, "POST", INFER, {"inputs": [ROW]})  # now its speed is known
        second = asyncio.create_task(ask(app, "POST", INFER, {"inputs": [ROW]}))
        assert await asyncio.to_thread(has_begun.wait, 60)
        # Only the first of these fits in the next batch.
        later = [asyncio.create_task(ask(app, "POST", INFER, {"inputs": [ROW]})) for _ in range(2)]
        refused = await later[1]
        may_end.set()
        await later[0]
        return refused, await second

    has_begun, may_end = threading.Event(), threading.Event()
    refused, second = asyncio.run(overload())
    assert (refused.status, refused.headers[b"retry-after"], second.status) == (503, b"1", 200)


def test_only_the_openai_routes_have_errors_in_its_format():
    app = ServingApp(SumModel())
    assert [each["id"] for each in answer_of(app, "GET", "/v1/models").json["data"]] == ["sums"]
    refused = answer_of(app, "POST", "/v1/chat/completions", {})
    assert (refused.status, refused.json["error"]["param"]) == (404, "model")
    assert isinstance(answer_of(app, "POST", "/v1/models/sums:predict", {}).json["error"], str)
