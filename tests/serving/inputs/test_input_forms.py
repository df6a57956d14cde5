"""A model that also reads text pairs gets them from both protocols and from files."""

from __future__ import annotations

import json
from types import SimpleNamespace

import pytest

from coterie.errors import JobError
from coterie.serving.http.open_inference import OpenInference
from coterie.serving.http.response import Refusal
from coterie.serving.http.tf_serving import read_predict
from coterie.serving.inputs.choose_preprocessing import NAMED_PAIRS, PAIRS, TEXTS
from coterie.serving.inputs.input_forms import read_files

MODEL = SimpleNamespace(
    name="ranker",
    version="1",
    inputs=TEXTS,
    outputs=(),
    class_names=(),
    preprocessing=SimpleNamespace(other_inputs=(PAIRS, NAMED_PAIRS)),
)
SINGLE, PAIRED, NAMED = (
    {"input": ["a", "b"]},
    {"input": [["a", "b"]]},
    {"text": ["a"], "text_pair": ["b"]},
)


def as_lists(arrays):
    return {name: array.tolist() for name, array in arrays.items()}


@pytest.mark.parametrize(
    ("body", "wanted"),
    [
        ({"instances": ["a", "b"]}, SINGLE),
        ({"instances": [["a", "b"]]}, PAIRED),
        ({"instances": [{"text": "a", "text_pair": "b"}]}, NAMED),
        ({"inputs": NAMED}, NAMED),
    ],
)
def test_tensorflow_serving_requests(body, wanted):
    assert as_lists(read_predict(json.dumps(body).encode(), MODEL).inputs) == wanted


def test_an_incomplete_pair_is_refused_by_its_own_names():
    with pytest.raises(Refusal, match="text, text_pair"):
        read_predict(b'{"instances": [{"text_pair": "b"}]}', MODEL)


@pytest.mark.parametrize(("wanted", "shape"), [(SINGLE, [2]), (PAIRED, [1, 2]), (NAMED, [1])])
def test_open_inference_requests(wanted, shape):
    inputs = [
        {"name": name, "datatype": "BYTES", "shape": shape, "data": values}
        for name, values in wanted.items()
    ]
    _, arrays = OpenInference(MODEL).read(json.dumps({"inputs": inputs}).encode(), None)
    assert as_lists(arrays) == wanted


@pytest.mark.parametrize(
    ("name", "content", "wanted"),
    [
        ("a.json", '["a", "b"]', SINGLE),
        ("a.json", '[["a", "b"]]', PAIRED),
        ("a.jsonl", '["a", "b"]\n', PAIRED),
        ("a.jsonl", '{"text": "a", "text_pair": "b"}\n', NAMED),
        ("a.csv", "text_pair,text\nb,a\n", NAMED),
        ("a.csv", "id,text\n1,a\n2,b\n", SINGLE),
    ],
)
def test_files(tmp_path, name, content, wanted):
    (tmp_path / name).write_text(content)
    assert as_lists(read_files([tmp_path / name], MODEL)[0]) == wanted


def test_a_file_with_an_incomplete_pair_is_not_read_as_single_texts(tmp_path):
    (tmp_path / "a.jsonl").write_text('{"text": "a"}\n{"text": "a", "text_pair": "b"}\n')
    with pytest.raises(JobError, match="text_pair"):
        read_files([tmp_path / "a.jsonl"], MODEL)
