"""Answers for people: classes with probabilities, or values."""

from __future__ import annotations

import csv
import json
from types import SimpleNamespace

import numpy as np

from coterie.serving.outputs.class_predictions import describe_outputs
from coterie.serving.outputs.predictions import predict_all
from coterie.serving.outputs.text_formats import as_csv, write_predictions


def test_several_outputs_have_classes_of_their_own():
    outputs = {"digit": np.array([[0.0, 9.0]]), "size": np.array([[2.5]])}
    [answer] = describe_outputs(outputs, (), frozenset({"digit"}))
    assert (answer["digit_prediction"], answer["size"]) == (1, [2.5])
    assert next(iter(as_csv([answer]))) == "digit_prediction,digit_probability,size"


def test_texts_with_line_ends_survive(tmp_path):
    answers = [{"output": 'one\ntwo, "three"'}, {"output": "é"}]
    write_predictions(answers, tmp_path / "a.csv")
    with (tmp_path / "a.csv").open(encoding="utf-8-sig", newline="") as file:
        assert [*csv.DictReader(file)] == answers
    write_predictions(answers, tmp_path / "a.jsonl")
    lines = (tmp_path / "a.jsonl").read_text(encoding="utf-8").splitlines()
    assert [json.loads(line) for line in lines] == answers


def test_many_samples_are_answered_in_batches():
    sizes = []

    def predict(inputs):
        sizes.append(len(inputs["input"]))
        return {"output": inputs["input"]}

    model = SimpleNamespace(predict=predict, class_names=())
    found = [answer["output"] for answer in predict_all(model, {"input": np.arange(600)})]
    assert found == [*range(600)]
    assert max(sizes) <= 256


def test_texts_are_not_written_as_formulas():
    texts = ["=1+1", "@A1", "-2+3", "\t=1", "-1", "a\rb"]
    lines = as_csv({"=name": text, "value": -1.5} for text in texts)
    assert [*csv.reader(lines)] == [
        ["'=name", "value"],
        *([text, "-1.5"] for text in ["'=1+1", "'@A1", "'-2+3", "'\t=1", "-1", "a\rb"]),
    ]


def test_outputs_of_unequal_length_stay_in_their_columns():
    lines = as_csv([{"a": [1, 2], "b": 7}, {"a": [3, 4, 5], "b": 8}])
    assert [*csv.DictReader(lines)] == [
        {"a_0": "1", "a_1": "2", "a_2": "", "b": "7"},
        {"a_0": "3", "a_1": "4", "a_2": "5", "b": "8"},
    ]


def test_scores_that_are_nan_get_no_class(tmp_path):
    outputs = {"output": np.array([[np.nan, 1.0], [-np.inf, 1.0]])}
    answers = [*describe_outputs(outputs, ("cat", "dog"), frozenset({"output"}))]
    assert [*as_csv(answers)] == ["prediction,probability", ",", "dog,1"]
    write_predictions(answers, tmp_path / "a.json")
    first = json.loads((tmp_path / "a.json").read_text())[0]
    assert first == {"prediction": None, "probability": None, "output": [None, 1.0]}
