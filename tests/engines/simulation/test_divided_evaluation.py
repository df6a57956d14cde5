"""Evaluations whose batches are divided among simulated agents."""

from __future__ import annotations

from functools import partial
from types import SimpleNamespace

import pytest
import torch
from safetensors.torch import load
from torch import nn
from torch.utils.data import TensorDataset

from coterie.engines.simulation.faults import Fault
from coterie.rounds.agents.group import evaluation
from coterie.rounds.agents.profiling import speed
from coterie.rounds.coordinator.coordinator import restore_run
from coterie.rounds.coordinator.state.run_state import Run
from coterie.tasks.supervised import Supervised
from tests.support.simulate import simulate
from tests.support.simulated_jobs import INPUTS, TARGETS, job, setup, supervised, world
from tests.support.timed_rounds import of_kind

TEST_INPUTS = torch.randn(2_500, 4, generator=torch.Generator().manual_seed(3))


def ordered_median(predictions, targets):
    """Compute a metric that depends on all samples and on their order."""
    return predictions[:, 0].cumsum(0).median()


def evaluations(
    strategy="local-sgd(4)", faults=(), metric=ordered_median, first=nn.BatchNorm1d, **options
):
    """Check a run's last metrics against those of one agent, and return its `scores` events."""
    model = nn.Sequential(first(4), nn.Linear(4, 3))
    test = TensorDataset(TEST_INPUTS, TEST_INPUTS[:, :3].argmax(1))
    train = TensorDataset(INPUTS, TARGETS)
    task = Supervised("t", model, train, test, metrics={"accuracy": metric}, **options)
    given = job(strategy=strategy, until={"epochs": 2}, agents={"use_all": True})
    result = simulate(given, setup(task=task), world("ab"), faults)
    assert not of_kind(result, "error")
    scores = of_kind(result, "scores")
    worker = result.workers[scores[-1]["member"]]
    worker.learner.load_vector(worker.global_params())
    assert scores[-1]["metrics"] == worker.learner.score()
    return scores


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["all-reduce", "chain(Timed(2), Reduce(), Outer(1.0))"])
def test_a_divided_evaluation_is_shorter_and_gives_the_same_metrics(strategy):
    alone, divided = evaluations(strategy)
    assert divided["seconds"] < 0.8 * alone["seconds"]


def test_outputs_of_a_model_with_other_buffers_are_not_used():
    assert len(evaluations("chain(Every(4, overlap=1), Reduce(), Outer(1.0))")) == 2


class Shifted(nn.Identity):
    shift = 0.0

    def forward(self, inputs):
        if self.training:
            self.shift = float(inputs.mean())
        return inputs - self.shift


class ShiftedByList(nn.Identity):
    def forward(self, inputs):
        if self.training:
            self.state = {"shifts": [inputs.mean()]}
        return inputs - self.state["shifts"][0]


class ShiftedByObject(nn.Identity):
    def forward(self, inputs):
        if self.training:
            self.state = SimpleNamespace(shift=inputs.mean(0).numpy())
        return inputs - torch.from_numpy(self.state.shift)


@pytest.mark.slow
@pytest.mark.parametrize("first", [Shifted, ShiftedByList, ShiftedByObject])
def test_outputs_of_a_model_with_other_attributes_are_not_used(first):
    assert len(evaluations(first=first)) == 2


def test_outputs_that_cannot_be_sent_are_computed_by_the_first_agent():
    scores = evaluations(
        predict=lambda model, data: (model(data[0]), [SimpleNamespace(labels=data[1])]),
        loss=lambda outputs, targets: nn.functional.cross_entropy(outputs, targets[0].labels),
    )
    assert len(scores) == 2


@pytest.mark.slow
@pytest.mark.parametrize(("killed", "survivor"), ["ab", "ba"])
def test_an_evaluation_is_repeated_if_an_agent_is_lost(killed, survivor):
    last = evaluations()[-1]
    fault = Fault(killed, last["time_s"] - last["seconds"] / 2)
    assert evaluations(faults=[fault])[-1]["member"] == survivor


def test_a_joined_agent_has_no_part_in_the_metrics_while_an_own_agent_trains(monkeypatch):
    monkeypatch.setattr(Run, "is_remote", lambda run, name: name == "a")
    score_batches, models = Supervised.score_batches, set()

    def record(task, model, *bounds):
        models.add(model)
        return score_batches(task, model, *bounds)

    monkeypatch.setattr(Supervised, "score_batches", record)
    assert {event["member"] for event in evaluations()} == {"b"}
    assert len(models) == 1


def shared_evaluation(monkeypatch, share_data=True, **agents):
    """Return the only `scores` event of a run whose faster agent has joined by itself."""
    monkeypatch.setattr(Run, "is_remote", lambda run, name: name == "a")
    task = supervised(lambda: nn.Linear(4, 3)).with_small_test_batches()
    given = job(until={"epochs": 1}, share_data=share_data, agents={"use_all": True, **agents})
    [scores] = of_kind(simulate(given, setup(task=task), world("ab")), "scores")
    return scores


@pytest.mark.slow
@pytest.mark.parametrize("key", ["share_evaluation", "in_pool"])
def test_an_invited_agent_helps_with_the_first_evaluation(monkeypatch, key):
    alone = shared_evaluation(monkeypatch, **{key: True, "share_evaluation": False})
    divided = shared_evaluation(monkeypatch, **{key: True})
    assert (divided["member"], [*divided["helpers"]], alone.get("helpers")) == ("b", ["a"], None)
    assert (divided["metrics"], divided["baseline"]) == (alone["metrics"], alone["baseline"])


@pytest.mark.parametrize("receives_test", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_an_invited_agent_evaluates_a_users_dataset_only_if_it_receives_it(
    monkeypatch, receives_test
):
    profile = partial(speed.StepProfile, receives_test=receives_test)
    monkeypatch.setattr(speed, "StepProfile", profile)
    monkeypatch.setattr(Run, "is_remote", lambda run, name: name == "a")
    test = TensorDataset(TEST_INPUTS, TEST_INPUTS[:, :3].argmax(1))
    train = TensorDataset(INPUTS, TARGETS)
    task = Supervised("t", nn.Linear(4, 3), train, test, metrics={"accuracy": ordered_median})
    given = job(share_data=True, agents={"use_all": True, "share_evaluation": True})
    scores = of_kind(simulate(given, setup(task=task), world("ab")), "scores")
    assert {"helpers" in each for each in scores} == {False, receives_test}


def test_an_agent_whose_test_set_was_not_compared_does_not_help(monkeypatch):
    assert "helpers" not in shared_evaluation(monkeypatch, share_data=False, share_evaluation=True)


@pytest.mark.slow
@pytest.mark.parametrize(
    "damage", [lambda part: "text", lambda p: (p[0], p[1][1:]), lambda p: (p[0], [1] * len(p[1]))]
)
def test_malformed_outputs_of_a_helper_are_computed_again(monkeypatch, damage):
    pack = evaluation.pack_state
    monkeypatch.setattr(evaluation, "pack_state", lambda part: pack(damage(part)))
    scores = shared_evaluation(monkeypatch, share_evaluation=True)
    assert "helpers" not in scores
    assert scores["metrics"] == shared_evaluation(monkeypatch)["metrics"]


@pytest.mark.slow
@pytest.mark.parametrize("until", [{"epochs": 2}, {"steps": 24}])
@pytest.mark.parametrize("strategy", ["streaming-diloco(8)", "asynchronous(2)", "gossip(2)"])
def test_the_last_metrics_are_those_of_the_last_checkpoint(strategy, until):
    model, pairs = nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 3)), TensorDataset(INPUTS, TARGETS)
    given = job(strategy=strategy, batch=24, until=until, agents={"use_all": True})
    slow_first = [Fault("a", 0.0, kind="slow", factor=8.0)]
    task = Supervised("t", model, pairs, pairs)
    result = simulate(given, setup(task=task), world("ab"), slow_first)
    model.load_state_dict(load(bytes(result.checkpoints[-1].files["model.safetensors"])))
    loss = nn.functional.cross_entropy(model.eval()(INPUTS), TARGETS).item()
    assert result.summary["metrics"]["test_loss"] == pytest.approx(loss)


def test_a_restarted_coordinator_knows_whose_model_was_evaluated(harness):
    run = harness().run
    restore_run(run, [{"kind": "scores", "round": 1, "metrics": {}, "seconds": 1.0, "member": "b"}])
    assert run.results.evaluator == "b"
