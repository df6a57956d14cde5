"""A classifier with unequal classes names its weakest one, and keeps weights that serve all."""

from pathlib import Path

import pytest

import coterie
from coterie.config.best_metric import BestMetric
from coterie.runs.checkpoints.best_weights import BestScore, read_score
from tests.support.image_jobs import run, write_images


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def train_images(num_rare):
    write_images("parts", ["a", "b"], num=30)
    write_images("parts", ["cracked"], num=num_rare)
    return run("train", "parts", "--epochs", "2")


def train_table(num_rare):
    rows = [f"{n / 7},{name}" for name in "ab" for n in range(30)]
    rows += [f"{n / 7 + 0.01},cracked" for n in range(num_rare)]
    Path("parts.csv").write_text("\n".join(["size,state", *rows]))
    return run("train", "parts.csv", "--label", "state", "--epochs", "2")


@pytest.mark.parametrize("train", [train_images, train_table])
def test_the_summary_names_the_weakest_class_of_the_best_weights(train):
    output = " ".join(train(num_rare=6).output.split())
    best = read_score(Path("runs/parts/best.safetensors"))
    name = coterie.load_job("parts.yaml").task.classes[int(best.metrics["weakest_class"])]
    assert best.metric == "balanced_accuracy"
    assert f"The weakest class is {name}, with a recall of 0." in output
    assert "weakest_" not in output


@pytest.mark.parametrize("train", [train_images, train_table])
def test_equal_classes_need_neither(train):
    assert "weakest" not in train(num_rare=25).output
    assert read_score(Path("runs/parts/best.safetensors")).metric != "balanced_accuracy"


def test_the_loss_decides_between_equal_balanced_accuracies():
    metrics = {"balanced_accuracy": 0.5, "test_loss": 0.2}
    score = BestScore.of(metrics, BestMetric(metric="balanced_accuracy"), 1, 1.0)
    assert [score.beats(0.5, 0.3), score.beats(0.5, 0.1), score.beats(0.6, 0.3)] == [1, 0, 0]
