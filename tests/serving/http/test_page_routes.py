"""The routes behind the pages, without a browser."""

from __future__ import annotations

import asyncio
import re

import numpy as np
import pytest

from coterie.config.column_spec import ColumnSpec
from coterie.data.samples.arrays import TensorSpec
from coterie.serving.http.access import Access
from coterie.serving.http.app import ServingApp
from coterie.serving.http.body import BodyReader
from coterie.serving.http.pages.files import ASSETS, file_response
from coterie.serving.http.pages.form import _column_field
from coterie.serving.http.pages.results import MAX_VALUES, NO_PREDICTION
from coterie.serving.replicas.front import FrontApp
from tests.support.asgi import SumModel, answer_of, ask
from tests.support.failing_replicas import failing_replicas


class Constant(SumModel):
    """Returns `values` for every sample."""

    def __init__(self, values, logits=()):
        super().__init__(outputs=(TensorSpec("output", "FP32", (-1, *np.shape(values))),))
        self.values, self.logits = np.float32(values), frozenset(logits)

    def predict(self, inputs):
        return {"output": np.stack([self.values] * len(inputs["input"]))}


def submit(model, /, value="[1, 2, 3]", **changes):
    body = {"model": "sums", "values": {"input": value}, **changes}
    return answer_of(ServingApp(model), "POST", "/page/predict", body)


@pytest.mark.parametrize("name", ["predict.html", "chat.html"])
def test_a_page_runs_only_the_files_of_its_server(name):
    response = file_response(name)
    assert b"script-src 'self';" in dict(response.headers)[b"content-security-policy"]
    named = re.findall(r'(?:src|href)="([^"]*)"', response.body.decode())
    assert {f"/{path}" for path in named} - ASSETS.keys() == {"/data:,"}


def test_only_the_files_of_the_pages_need_no_token():
    app = ServingApp(SumModel(), access=Access("the-token"))
    assert {answer_of(app, "GET", path).status for path in ("/", *ASSETS)} == {200}
    for method, path in ("GET", "/page/model"), ("POST", "/page/predict"), ("GET", "/page/../v2"):
        assert answer_of(app, method, path).status == 401


@pytest.mark.parametrize(
    ("changes", "named"),
    [
        ({"value": "1, 2, three"}, "Write it like [0, 1.5, 2]."),
        ({"value": "[1, 2]"}, "samples of shape [3]"),
        ({"value": '["a", "b", "c"]'}, "but the form has texts"),
        ({"value": "null"}, "needs numbers"),
        ({"value": {"b64": ""}}, "Reload the page."),
        ({"model": "former"}, "Reload the page."),
        ({"values": {"age": "3"}}, "Reload the page."),
        ({"values": []}, "Reload the page."),
    ],
)
def test_a_form_that_does_not_fit_is_refused(changes, named):
    response = submit(SumModel(), **changes)
    assert response.status == 400
    assert named in response.json["error"]


def test_an_empty_text_is_refused():
    response = submit(SumModel((TensorSpec("input", "BYTES", (-1,), "text"),)), " ")
    assert response.json["error"] == "The field input is empty. Enter a text."


def test_a_transform_of_records_gets_a_cell_for_each_column():
    class Echo(SumModel):
        columns = "weight", "job"

        def predict(self, inputs):
            return {"output": inputs["cells"]}

    model = Echo((TensorSpec("cells", "BYTES", (-1, 2), "record"),))
    [table] = submit(model, values={"job": "nurse", "weight": "85,5"}).json["tables"]
    assert table["rows"] == [["85.5", "nurse"]]


def test_the_pages_work_through_a_front_server():
    async def ask_front():
        front = FrontApp("sums", None, BodyReader(1 << 20, 1 << 20), Access())
        replicas = failing_replicas({"own": ServingApp(SumModel())}, num_parts=1000)
        async with replicas as front.router:
            body = {"model": "sums", "values": {"input": "[1, 2, 3]"}}
            script = await ask(front, "GET", "/page/predict.js")
            return script, await ask(front, "POST", "/page/predict", body)

    script, result = asyncio.run(ask_front())
    assert script.headers[b"content-type"].startswith(b"text/javascript")
    assert result.json["tables"][0]["rows"] == [["6.0", "-6.0"]]


def test_only_logits_get_probabilities():
    [plain] = submit(Constant([-1, 1])).json["tables"]
    assert (plain["rows"], plain["bars"]) == ([["-1.0", "1.0"]], [])
    chosen, classes = submit(Constant([-1, 1], ["output"])).json["tables"]
    assert (chosen["columns"], chosen["rows"]) == (
        ["prediction", "probability"],
        [["1", "0.880797"]],
    )
    assert classes["bars"] == pytest.approx([0.8808, 0.1192], abs=1e-4)


def test_logits_that_are_not_finite_give_a_warning_instead_of_a_class():
    result = submit(Constant([np.nan, 1], ["output"])).json
    assert result["warnings"] == [NO_PREDICTION]
    assert [table["rows"] for table in result["tables"]] == [[["", ""]]]


def test_each_of_several_samples_gets_a_row():
    [table] = submit(SumModel(), "[[1, 2, 3], [1, 1, 1]]").json["tables"]
    assert table["rows"] == [["6.0", "-6.0"], ["3.0", "-3.0"]]


def test_a_huge_output_says_that_it_is_cut():
    [table] = submit(Constant(np.ones((2, MAX_VALUES)))).json["tables"]
    assert table["rows"][0][0].count("1.0") == MAX_VALUES
    assert f"the first {MAX_VALUES:,}" in table["columns"][0]


@pytest.mark.parametrize(
    ("version", "text"), [("7", "Weights from training step 7"), ("1799151786", "")]
)
def test_a_timestamp_is_not_called_a_step(version, text):
    assert submit(SumModel(version=version)).json["weights"] == text


@pytest.mark.parametrize(
    ("keys", "hint"),
    [
        ({"type": "number", "bins": [0, 1], "decimal": ","}, "number, with a decimal comma"),
        ({"type": "date", "order": "dmy"}, "date, day first"),
    ],
)
def test_a_field_says_how_its_value_is_written(keys, hint):
    assert _column_field(ColumnSpec(name="a", **keys)).hint == hint
