"""`coterie plot` and `result.plot()` on real runs."""

import csv
import json
import shutil

import pytest
from typer.testing import CliRunner

from coterie.cli import app
from tests.support.tracked_runs import logged_losses, train


@pytest.fixture(scope="module")
def results(tmp_path_factory):
    runs = tmp_path_factory.mktemp("runs")
    return train(runs), train(runs, lr=0.5)


@pytest.fixture
def plot(results, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    runs = str(results[0].folder.parent)
    return lambda *words: CliRunner().invoke(app, ["plot", "--runs", runs, *words])


def rows_of(name):
    with open(name, newline="") as file:
        return list(csv.DictReader(file))


def test_a_table_has_the_losses_of_the_log_and_scores_at_their_steps(plot, results):
    assert plot("eye", "--out", "new/all.CSV").exit_code == 0
    rows = rows_of("new/all.CSV")
    losses = [(int(r["step"]), float(r["value"])) for r in rows if r["curve"] == "train/loss"]
    assert losses == logged_losses(results[0].folder)
    assert [row["step"] for row in rows if row["curve"] == "eval/hits@1"] == ["2", "4", "6"]


def test_runs_are_compared_by_the_settings_that_differ(plot):
    runs = json.loads(plot("eye", "eye-2", "--out", "a.csv", "--json").stdout)["runs"]
    assert [run["settings"] for run in runs.values()] == [
        {"optimizer.with.lr": v} for v in (0.1, 0.5)
    ]
    lines = plot("eye", "eye-2", "--out", "a.csv").stdout.splitlines()
    assert [line.split()[-1] for line in lines[:3]] == ["DIFFER", "lr=0.1", "lr=0.5"]


def test_a_result_is_drawn_with_others_by_step_and_by_time(results):
    figure = results[0].plot("eye-2", metrics="test_loss")
    for axes in figure.axes:
        last = [line.get_ydata()[-1] for line in axes.lines[-2:]]
        assert last == [result.summary["metrics"]["test_loss"] for result in results]
    assert [axes.get_xlabel() for axes in figure.axes] == ["step", "seconds of training"]
    assert figure._repr_png_().startswith(b"\x89PNG")


def test_a_name_is_no_formula_in_a_picture_or_a_table(plot, results, tmp_path):
    name = "=$a^^b$"
    shutil.copytree(results[0].folder, name)
    for out in ("a.svg", "a.csv"):
        assert plot(name, "--metric", "loss", "--out", out).exit_code == 0
    assert name in (tmp_path / "a.svg").read_text()
    assert rows_of("a.csv")[0]["run"] == f"'{name}"


def test_runs_of_one_name_are_told_apart(plot, results):
    shutil.copytree(results[0].folder, "copy/eye")
    assert len(json.loads(plot("eye", "copy/eye", "--out", "a.csv", "--json").stdout)["runs"]) == 2


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["--out", "a.xlsx"], ".png, .svg"),
        (["--metric", "los"], "Did you mean loss?"),
        (["nose"], "The newest runs there are"),
        (["."], "Wait for the first steps"),
        (["--out", "events.jsonl/a.csv"], "Cannot write"),
    ],
)
def test_bad_input_is_refused(plot, tmp_path, words, message):
    (tmp_path / "events.jsonl").touch()
    done = plot(*words)
    assert done.exit_code == 2
    assert message in done.stderr
