"""`coterie evaluate RUN FILE` and `coterie predict --id`, which both read one more column."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn
from typer.testing import CliRunner

import coterie
from coterie.cli import app
from coterie.serving.loading.open import open_model
from coterie.serving.outputs.scores import classification_scores

ROWS = torch.randn(9, 4, generator=torch.Generator().manual_seed(1)).round(decimals=2)
NAMES = ["age", "size", "weight", "height"]
ONE_OUTPUT = """
import torch

def model():
    return torch.nn.Sequential(torch.nn.Linear(4, 1), torch.nn.Flatten(0))

def rows():
    return torch.utils.data.TensorDataset(torch.eye(4).repeat(2, 1), torch.arange(8.0) % 2)
"""


def run(*words, exit_code=0):
    done = CliRunner().invoke(app, [*map(str, words)])
    assert done.exit_code == exit_code, done.output
    return done


def as_json(*words):
    return json.loads(run(*words, "--json").stdout)


def write_table(path, column, cells):
    rows = [[cell, *(f"{value:.2f}" for value in ROWS[n])] for n, cell in enumerate(cells)]
    Path(path).write_text("".join(";".join(row) + "\n" for row in [[column, *NAMES], *rows]))


def outputs_of(folder):
    with torch.no_grad():
        return coterie.load(folder)(ROWS)


@pytest.fixture
def named(train):
    import shelf

    return train(shelf.Named)


def test_a_classifier_is_scored_on_the_rows_that_have_a_label(named):
    write_table("a.csv", "label", ["cat", "Dog", "", "cow", "cat", "NA", "dog", "cow", "cat"])
    logits, labels = outputs_of(named)[[0, 1, 3, 4, 6, 7, 8]], torch.tensor([0, 1, 2, 0, 1, 2, 0])
    done = run("evaluate", named, "a.csv", "--json")
    scores = json.loads(done.stdout)
    assert scores["accuracy"] == pytest.approx((logits.argmax(1) == labels).double().mean())
    assert scores["test_loss"] == pytest.approx(F.cross_entropy(logits, labels))
    assert [each["samples"] for each in scores["classes"].values()] == [3, 2, 2]
    assert "label is missing: sample 3, sample 6." in done.stderr


def test_a_model_without_column_names_does_not_read_the_other_column(train):
    folder = train()
    write_table("a.csv", "kind", "012012012")
    logits = outputs_of(folder)
    scores = as_json("evaluate", folder, "a.csv", "--label", "Kind")
    assert scores["test_loss"] == pytest.approx(F.cross_entropy(logits, torch.arange(9) % 3))
    found = as_json("predict", folder, "a.csv", "--id", "kind")["answers"]
    assert np.allclose([each["output"] for each in found], logits, atol=1e-6)


@pytest.mark.parametrize(
    "loss", [F.mse_loss, F.binary_cross_entropy_with_logits, F.soft_margin_loss]
)
def test_the_loss_decides_how_a_single_output_is_scored(train, project, loss):
    (project / "one_output.py").write_text(ONE_OUTPUT)
    sys.modules.pop("one_output", None)
    import one_output

    folder = train(one_output.rows, model=one_output.model, loss=loss)
    write_table("a.csv", "label", "010101010")
    outputs, labels = outputs_of(folder), torch.arange(9.0) % 2
    if loss is F.soft_margin_loss:
        assert "It is not known how" in run("evaluate", folder, "a.csv", exit_code=2).stderr
        return
    scores = as_json("evaluate", folder, "a.csv")
    found = scores["rmse"] ** 2 if loss is F.mse_loss else scores["test_loss"]
    assert found == pytest.approx(loss(outputs, labels).item(), rel=1e-5)


@pytest.mark.parametrize("labels", [["a", "b"] * 10, [str(n / 2) for n in range(20)]])
def test_the_run_of_a_table_gets_the_scores_of_its_own_evaluation(project, labels):
    rows = (f"{n},{'xyz'[n % 3]},{label}\n" for n, label in enumerate(labels))
    Path("t.csv").write_text("age,job,pay\n" + "".join(rows))
    words = ["--label", "pay", "--set", "task.test=t.csv", "--set", "until={steps: 2}"]
    run("train", "t.csv", *words)
    own = open_model("t").metrics
    done = run("evaluate", "t", "t.csv", "--json")
    metric = "accuracy" if "accuracy" in own else "r2"
    assert json.loads(done.stdout)[metric] == pytest.approx(own[metric])
    assert "was trained on this data" in done.stderr
    assert as_json("predict", "t", "t.csv", "--id", "age")["answers"][19]["age"] == "19"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["a.csv"], "'bird' in sample 2 is not one of the classes"),
        (["a.csv", "--label", "kind"], "no column kind"),
        (["a.csv", "--episodes", "3"], "--episodes applies only to episodes"),
        (["--label", "kind"], "--label applies only if a labelled file"),
        ([], "coterie evaluate RUN FILE"),
        (["runs"], "does not classify images"),
        (["none.csv"], "Cannot read none.csv"),
    ],
)
def test_what_cannot_be_scored_is_refused(named, words, message):
    write_table("a.csv", "label", ["cat", "bird"])
    assert message in run("evaluate", named, *words, exit_code=2).stderr


def test_outputs_that_are_not_finite_get_no_scores(named):
    from safetensors.torch import save_file

    weights = nn.Sequential(nn.Flatten(), nn.Linear(4, 3)).state_dict()
    weights["1.bias"][1] = torch.nan
    save_file(weights, "nan.safetensors")
    write_table("a.csv", "label", "aa")
    words = ["nan.safetensors", "a.csv", "--model", "shelf:model", "--use", "classes=[a,b,c]"]
    assert "not finite for 2 of 2" in run("evaluate", *words, exit_code=2).stderr


def test_of_many_classes_the_worst_are_listed():
    labels = np.arange(40)
    outputs = np.eye(40)[[*range(39), 0]]
    lines = classification_scores(outputs, labels, [f"c{n}" for n in labels], False).describe()
    assert lines[6].split() == ["c39", "-", "0.000", "1"]
    assert "all 40 classes" in lines[-1]


def test_ids_keep_their_text_and_their_rows(named):
    write_table("a.csv", "id", ["007", "=A1", "12345678901234567890"])
    with Path("a.csv").open("a") as file:
        file.write(";;;;\nTotal;;;;\n")
    records = [{"id": 5, **dict(zip(NAMES, ROWS[3].tolist(), strict=True))}]
    Path("b.jsonl").write_text(json.dumps(records[0]))
    found = as_json("predict", named, "a.csv", "b.jsonl", "--id", "id")["answers"]
    assert [each["id"] for each in found] == ["007", "=A1", "12345678901234567890", 5]
    assert np.allclose([each["output"] for each in found], outputs_of(named)[:4], atol=1e-6)
    lines = run("predict", named, "a.csv", "--id", "id").stdout.splitlines()
    assert [line.split(",")[0] for line in lines[:3]] == ["id", "007", "'=A1"]


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["--id", "id"], "none is given"),
        (["a.csv", "--id", "id"], "no column id"),
        (["a.csv", "--id", "prediction"], "their own column prediction"),
        (["a.npy", "--id", "id"], "not a table"),
    ],
)
def test_an_id_that_cannot_be_carried_is_refused(named, words, message):
    write_table("a.csv", "prediction", "ab")
    np.save("a.npy", ROWS.numpy())
    assert message in run("predict", named, *words, exit_code=2).stderr
