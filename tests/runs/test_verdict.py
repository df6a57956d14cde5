"""A run whose best weights do not beat their trivial baseline says so."""

import math
import random

import pytest
import torch
import torch.nn.functional as F
from safetensors.torch import load_file
from torch import nn
from torch.utils.data import TensorDataset

import coterie
from coterie.errors import JobError
from coterie.monitor.summary_table import summary_rows
from coterie.runs.verdict import BASE_MODEL, CONSTANT
from coterie.tasks.supervised import Supervised
from coterie.tasks.tabular import accuracy
from coterie.tasks.unsupervised.autoencoder import Autoencoder
from coterie.training.baseline import Baseline
from tests.support.three_classes import INPUTS, LABELS, classifier, train

IS_LAST = INPUTS[:, 2:]
HISTORY = []


def entropy(*probabilities):
    return -sum(p * math.log(p) for p in probabilities)


def measure(task):
    baseline = Baseline(task, model := task.build())
    return task.score(model), baseline.scores().get(CONSTANT, {})


@pytest.mark.parametrize(
    ("width", "head", "loss", "targets", "expected"),
    [
        (3, nn.Identity(), F.cross_entropy, LABELS, entropy(0.1, 0.2, 0.7)),
        (3, nn.LogSoftmax(1), F.nll_loss, LABELS, entropy(0.1, 0.2, 0.7)),
        (3, nn.Softmax(1), lambda p, t: F.nll_loss(p.log(), t), LABELS, entropy(0.1, 0.2, 0.7)),
        (3, nn.Identity(), nn.CrossEntropyLoss(1 / INPUTS.sum(0)), LABELS, math.log(3)),
        (3, nn.Unflatten(1, (3, 1)), F.cross_entropy, LABELS[:, None], entropy(0.1, 0.2, 0.7)),
        (1, nn.Sigmoid(), nn.BCELoss(), IS_LAST, entropy(0.3, 0.7)),
        (1, nn.Flatten(0), nn.BCEWithLogitsLoss(), IS_LAST[:, 0], entropy(0.3, 0.7)),
        (1, nn.Identity(), F.mse_loss, 1e5 + 1e3 * IS_LAST, 0.21e6),
        (1, nn.Identity(), F.l1_loss, 50 + IS_LAST, 0.3),
        (3, nn.Tanh(), lambda p, t: -(p * t).mean(), INPUTS, math.inf),
    ],
)
def test_the_constant_minimises_the_tasks_own_loss(width, head, loss, targets, expected):
    torch.manual_seed(0)
    data = TensorDataset(INPUTS, targets)
    _, found = measure(Supervised("t", nn.Sequential(nn.Linear(3, width), head), data, data, loss))
    assert min(found.get("test_loss", [math.inf])) == pytest.approx(expected, rel=0.01)


def test_metrics_keep_their_state_and_random_streams():
    values = iter([1.0, 2.0])
    num_calls = 0

    def stateful(predictions, targets):
        nonlocal num_calls
        num_calls += 1
        HISTORY.append(random.random())
        return next(values)

    HISTORY.clear()
    random.seed(1)
    assert measure(classifier(stateful=stateful))[0]["stateful"] == 1.0
    assert (num_calls, HISTORY) == (1, [random.Random(1).random()])


def test_an_evaluation_measures_nothing_unless_a_run_asks():
    task = classifier(hits=accuracy)
    assert task.score(task.build()).keys() == {"hits", "test_loss"}
    assert task.constant_scores == ()


@pytest.mark.parametrize("is_useless", [True, False])
def test_the_summary_warns_of_a_useless_model(tmp_path, is_useless):
    summary = train(classifier(inputs=INPUTS * (not is_useless), hits=accuracy), tmp_path).summary
    (entry,) = summary["baseline"]
    assert (entry["metric"], entry["value"], bool(entry["warning"])) == ("hits", 0.7, is_useless)
    assert dict(summary_rows(summary)).get("warning", "") == entry["warning"]
    assert summary_rows(summary)[0][0] == ("warning" if is_useless else "result")


@pytest.mark.parametrize(("base_hits", "is_delivered"), [(0.5, True), (0.705, True), (0.9, False)])
def test_weights_that_lose_to_the_base_model_are_not_delivered(tmp_path, base_hits, is_delivered):
    class Finetuned(Supervised):
        def trivial_scores(self, model):
            return BASE_MODEL, {"hits": base_hits}

    data = TensorDataset(INPUTS, LABELS)
    task = Finetuned("t", nn.Linear(3, 3), data, data, metrics={"hits": lambda p, t: 0.7})
    result = train(task, tmp_path)
    assert ("load_code" in result.summary) == is_delivered
    step = result.summary["best"][0]["step"]
    if not is_delivered:
        with pytest.raises(JobError, match=f"base model is better.*--step {step}"):
            coterie.load(result, model=nn.Linear(3, 3))
    model = coterie.load(result, "best" if is_delivered else step, model=nn.Linear(3, 3))
    assert torch.equal(model.weight, load_file(result.summary["best"][0]["path"])["weight"])


def test_the_job_gives_the_direction_of_a_metric(tmp_path):
    task = classifier(accuracy=lambda p, t: 1 - accuracy(p, t))
    (entry,) = train(task, tmp_path, best={"metric": "accuracy", "mode": "min"}).summary["baseline"]
    assert (entry["value"], entry["warning"]) == (pytest.approx(0.3), "")


def test_the_loss_decides_if_a_metric_fails_on_constants(tmp_path):
    task = classifier(spread=lambda p, t: 1 / float((p - p[0]).abs().max()))
    (entry,) = train(task, tmp_path, lr=0.0).summary["baseline"]
    assert "`test_loss`" in entry["warning"]


@pytest.mark.parametrize("is_shared", [False, True])
def test_each_task_is_compared(tmp_path, is_shared):
    tasks = [classifier("good", hits=accuracy), classifier("bad", 0 * INPUTS, hits=accuracy)]
    task = coterie.MultiTask("both", nn.Identity, tasks) if is_shared else tasks
    entries = train(task, tmp_path).summary["baseline"]
    assert {each["task"]: bool(each["warning"]) for each in entries} == {"good": False, "bad": True}


@pytest.mark.parametrize("lr", [0.0, 0.1])
def test_other_tasks_are_compared_with_the_untrained_model(tmp_path, lr):
    task = Autoencoder("t", lambda: nn.Linear(3, 3), INPUTS, INPUTS)
    result = train(task, tmp_path, lr, until={"epochs": 1})
    assert ("untrained model" in result.summary["baseline"][0]["warning"]) == (lr == 0)
    (model := task.build()).load_state_dict(result.weights())
    assert task.score(model) == result.summary["metrics"]


def test_a_loss_of_nan_does_not_beat_the_baseline(tmp_path):
    data, broken = (TensorDataset(each, LABELS) for each in (INPUTS, INPUTS * math.nan))
    result = train(Supervised("t", nn.Linear(3, 3), data, broken), tmp_path)
    assert "is nan, against 0.80" in result.summary["baseline"][0]["warning"]


def test_a_lower_loss_does_not_hide_an_accuracy_below_that_of_a_constant(tmp_path):
    def with_errors(predictions, targets):
        is_constant = bool((predictions == predictions[0]).all())
        return accuracy(predictions, targets) if is_constant else 0.6

    summary = train(classifier(accuracy=with_errors), tmp_path, best="test_loss").summary
    (entry,) = summary["baseline"]
    assert "its `accuracy` is 0.6, against 0.7" in entry["warning"]
