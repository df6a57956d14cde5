"""Stored runs of language models, images and scripts predict as before, and resume."""

import shutil

import pytest

from tests.support import stored_runs

pytest.importorskip("transformers")

SLOW = [pytest.mark.processes, pytest.mark.slow]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("project", "run", "inputs"),
    [
        ("chat", "lora", "new.txt"),
        ("chat", "split", "new.txt"),
        ("chat", "nf4", "new.txt"),
        ("photos", "photos", "photos/red"),
    ],
)
def test_predictions_are_the_same(tmp_path, monkeypatch, project, run, inputs):
    stored_runs.enter_project(project, tmp_path, monkeypatch)
    stored_runs.check_predictions(run, inputs)


def test_an_encoder_predicts_the_same_without_its_base_model(tmp_path, monkeypatch):
    stored_runs.enter_version("version_5_modules", tmp_path, monkeypatch)
    shutil.rmtree("base")
    stored_runs.check_all_columns("moods", "new.csv")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("project", "run"),
    [("post", "dpo"), ("post", "grpo"), ("post", "taught"), ("stages", "second")],
)
def test_post_trained_models_generate_the_same_text(tmp_path, monkeypatch, project, run):
    stored_runs.enter_project(project, tmp_path, monkeypatch)
    stored_runs.check_predictions(run, "new.txt", "--use", "max_tokens=6")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("project", "run", "limit", "num_steps"),
    [
        ("chat", "lora", "until.steps=65", 65),
        pytest.param("chat", "split", "until.steps=45", 45, marks=SLOW),
        pytest.param("chat", "nf4", "until.steps=65", 65, marks=SLOW),
        ("photos", "photos", "until.epochs=3", 3),
        pytest.param("post", "dpo", "until.steps=8", 8, marks=SLOW),
        pytest.param("post", "grpo", "until.steps=8", 8, marks=SLOW),
        pytest.param("post", "taught", "until.steps=8", 8, marks=SLOW),
        pytest.param("stages", "second", "until.steps=8", 8, marks=SLOW),
    ],
)
def test_a_job_resumes(desk, monkeypatch, project, run, limit, num_steps):
    stored_runs.enter_project(project, desk.folder, monkeypatch)
    stored_runs.check_resuming(run, limit, num_steps)


@pytest.mark.slow
@pytest.mark.processes
def test_a_trainer_script_resumes(desk):
    stored_runs.copy_project("trainer", desk.folder)
    end = desk.run("run", "--agents", 2, "--resume", "--json", "train.py", 3)
    assert (end.code, end.answer["steps"]) == (0, 6), end.err
    starts = [event for event in desk.events("train") if event["kind"] == "run"]
    assert starts[-1]["resumed_from"] == "step 4"


@pytest.mark.processes
@pytest.mark.slow
def test_a_keras_script_resumes(desk, monkeypatch):
    monkeypatch.setenv("KERAS_BACKEND", "torch")
    stored_runs.copy_project("keras", desk.folder)
    end = desk.run("run", "--agents", 2, "--resume", "--json", "fit.py", 3)
    assert (end.code, end.answer["steps"]) == (0, 12), end.err
    starts = [event for event in desk.events("fit") if event["kind"] == "run"]
    assert starts[-1]["resumed_from"] == "step 8"
