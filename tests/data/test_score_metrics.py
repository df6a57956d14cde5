import math

import numpy as np
import pytest
import torch
from sklearn import metrics as reference
from sklearn.dummy import DummyClassifier, DummyRegressor
from torch.utils.data import TensorDataset

from coterie.data import metrics
from coterie.serving.outputs.class_predictions import softmax
from coterie.serving.outputs.scores import classification_scores, regression_scores
from coterie.tasks import tabular
from coterie.tasks.supervised import Supervised


@pytest.mark.parametrize("classes", ["ab", "abcde"])
def test_class_metrics_equal_those_of_scikit_learn(classes):
    random = np.random.default_rng(0)
    labels = random.integers(0, len(classes), (2, 500)).min(axis=0)
    logits = random.integers(0, 3, (500, len(classes))) + np.eye(len(classes))[labels]  # with ties
    expected = {
        "accuracy": reference.accuracy_score(labels, logits.argmax(1)),
        "balanced_accuracy": reference.balanced_accuracy_score(labels, logits.argmax(1)),
        "test_loss": reference.log_loss(labels, softmax(logits)),
        "trivial_accuracy": DummyClassifier().fit(logits, labels).score(logits, labels),
    }
    if len(classes) == 2:
        expected["auroc"] = reference.roc_auc_score(labels, softmax(logits)[:, 1])
    assert classification_scores(logits, labels, classes, True).metrics == pytest.approx(expected)


def test_regression_metrics_equal_those_of_scikit_learn():
    labels, outputs = 1e6 + np.random.default_rng(0).normal(size=(2, 500))
    constant = DummyRegressor().fit(labels, labels).predict(labels)
    expected = {
        "r2": reference.r2_score(labels, outputs),
        "rmse": reference.root_mean_squared_error(labels, outputs),
        "mae": reference.mean_absolute_error(labels, outputs),
        "trivial_rmse": reference.root_mean_squared_error(labels, constant),
    }
    assert regression_scores(outputs, labels).metrics == pytest.approx(expected)
    for each in (outputs, np.ones(500)):
        assert metrics.r2(each, np.ones(500)) == reference.r2_score(np.ones(500), each)


def test_auroc_needs_both_classes():
    assert math.isnan(metrics.auroc(np.eye(2), np.array([1, 1])))
    assert "auroc" not in classification_scores(np.eye(2), np.array([1, 1]), "ab", True).metrics


def test_auroc_is_right_if_each_agent_evaluates_one_class():
    logits = torch.randn(100, 2, generator=torch.Generator().manual_seed(0))
    labels, model = torch.arange(100) // 70, torch.nn.Identity()
    data = TensorDataset(logits, labels)
    task = Supervised("t", model, data, data, metrics={"auroc": tabular.auroc})
    parts = [
        part for bounds in ([0, 70], [70, 100]) for _, part in task.score_batches(model, bounds)
    ]
    expected = reference.roc_auc_score(labels, logits.softmax(1)[:, 1])
    assert task.combine_scores(parts)["auroc"] == pytest.approx(expected)
