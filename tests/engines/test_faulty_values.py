"""One agent computes wrong but finite values, and the model is as good as without that agent."""

from __future__ import annotations

import random
from functools import cache, partial
from itertools import cycle
from typing import NamedTuple

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

from coterie.engines.simulation.simulation import Simulation
from coterie.planner.cost.drift import DriftMeter
from coterie.rounds.agents.group.member import GroupMember
from coterie.rounds.coordinator.group.divergence import restore_divergence
from coterie.rounds.coordinator.state.loss_watch import LossWatch
from coterie.runs.log.audit import audit
from coterie.tasks.supervised import Supervised
from coterie.training.learner import LearnerSetup, ModelLearner
from coterie.world import Device, Link, World
from tests.engines.conftest import job

NUM_TRAIN, BATCH, NUM_EPOCHS = 2_400, 48, 4
FOREVER = 10**9  # steps
# The best and the worst of three healthy seeds differ by 6 to 16 %.
MAX_LOSS_RATIO, MAX_NAMED_LOSS_RATIO = 1.12, 1.16  # for the strategies of `auto`, and for others
TIMED = "chain(Timed(4), ErrorFeedback(Int4()), Reduce(), Outer(0.9, 0.3, nesterov=True))"
SERVER = "chain(Reduce(transport='server'))"
SCALED = "chain(Timed({}, batch={}, scaled=True), {}Reduce(), Outer(1.0))"
SHORTEST = SCALED.format(1, 16, "")
ONE_BIT = SCALED.format(1, 16, "ErrorFeedback(RotatedSign()), ")
# `auto` chooses among these, and changes between them.
STRATEGIES = [
    "auto",
    "all-reduce",
    "all-reduce-fp16",
    "all-reduce-int8",
    SERVER,
    SHORTEST,
    SCALED.format(2, 16, "ErrorFeedback(Int8()), "),
    SCALED.format(4, 24, "ErrorFeedback(Int4()), "),
]
OPTIMIZERS = {
    "sgd": partial(torch.optim.SGD, lr=0.05, momentum=0.9),
    "adam": partial(torch.optim.Adam, lr=0.01),
    "too fast": partial(torch.optim.SGD, lr=30.0, momentum=0.9),
}


def points(num, seed):
    inputs = torch.randn(num, 20, generator=torch.Generator().manual_seed(seed))
    return TensorDataset(inputs, inputs[:, :5].argmax(1))


def network():
    return nn.Sequential(nn.Linear(20, 32), nn.BatchNorm1d(32), nn.ReLU(), nn.Linear(32, 5))


def rare_samples():
    """Return a regression in which one sample in 300 has a target that is 30 times as large."""
    generator = torch.Generator().manual_seed(1)
    inputs = torch.randn(NUM_TRAIN, 20, generator=generator)
    is_rare = torch.rand(NUM_TRAIN, 1, generator=generator) < 1 / 300
    pairs = TensorDataset(inputs, inputs[:, :5] * (1 + 29 * is_rare))
    return Supervised("t", network, pairs, pairs, nn.functional.mse_loss, metrics={})


class Fault(NamedTuple):
    agent: str
    place: str  # "outputs", "activations", "gradient" or "rows"
    factor: float
    first_step: int  # in steps of a third of the batch
    num_steps: int = FOREVER

    def install(self, patch):
        begin = GroupMember.__post_init__
        num_samples = 0
        spoiled = []

        def spoil(module, _, outputs):
            nonlocal num_samples
            num_samples += module.training * len(outputs)
            has_begun = num_samples >= self.first_step * BATCH / 3
            if not (module.training and has_begun and len(spoiled) < self.num_steps):
                return outputs
            spoiled.append(num_samples)
            if self.place == "gradient":
                outputs.register_hook(lambda gradient: gradient * self.factor)
                return outputs
            if self.place == "rows":  # The first rows no longer match their labels.
                num = round(self.factor * len(outputs))
                return torch.cat([outputs[:num].roll(1, 0), outputs[num:]])
            return outputs * self.factor

        def begin_faulty(member):
            begin(member)
            if member.name == self.agent:
                layer = member.learner.model[0 if self.place == "activations" else -1]
                layer.register_forward_hook(spoil)

        patch.setattr(GroupMember, "__post_init__", begin_faulty)
        return spoiled


def train(strategy, optimizer, names="abc", slowdowns=(1,), task=None, seed=0, **given):
    paces = zip(names, cycle(slowdowns))
    devices = tuple(Device(name, 0.02 * k, 0.004 * k, 10**6) for name, k in paces)
    links = tuple(Link(x, y, 1e-5, 1e9) for i, x in enumerate(names) for y in names[i + 1 :])
    task = task or Supervised("t", network, points(NUM_TRAIN, 1), points(1_000, 2), metrics={})
    with torch.random.fork_rng(devices=[]):
        made = job(strategy, NUM_EPOCHS, batch=BATCH, agents={"use_all": True}, **given)
        setup = LearnerSetup(task, OPTIMIZERS[optimizer], seed=seed)
        simulation = Simulation(made, setup, World(devices, links, BATCH, NUM_TRAIN))
        events = simulation.run(600.0).events
    return simulation.coordinator.run, events


def last_loss(events):
    return [each for each in events if each["kind"] == "scores"][-1]["metrics"]["test_loss"]


def blamed(events):
    return {each["member"] for each in events if each["kind"] in ("offence", "trust")}


@cache
def healthy_loss(strategy, optimizer, names):
    _, events = train(strategy, optimizer, names)
    assert not blamed(events)
    return last_loss(events)


def check(monkeypatch, fault, strategy, optimizer, names="abc"):
    expected = healthy_loss(strategy, optimizer, names[:-1])  # The agents are alike.
    # One more healthy agent has a cost too: smaller batches for BatchNorm, or DiLoCo's own drift.
    if fault.num_steps < FOREVER or strategy not in STRATEGIES:
        expected = max(expected, healthy_loss(strategy, optimizer, names))
    spoiled = fault.install(monkeypatch)
    run, events = train(strategy, optimizer, names)
    assert spoiled
    assert run.failure == ""
    assert blamed(events) <= {fault.agent}
    max_ratio = MAX_LOSS_RATIO if strategy in STRATEGIES else MAX_NAMED_LOSS_RATIO
    assert last_loss(events) < max_ratio * expected
    counts = audit([{"kind": "run", "num_train": NUM_TRAIN}, *events])
    assert (counts.is_exact, len(counts.epochs)) == (True, NUM_EPOCHS)
    return events


def seeded_case(seed):
    rng = random.Random(seed)
    fault = Fault(
        agent=rng.choice("abc"),
        place=rng.choice(["outputs", "activations", "gradient"]),
        factor=rng.choice([1, 1, 1, -1]) * 10 ** rng.choice([0.5, 1, 1.5, 2, 3, 6, 12]),
        first_step=rng.randrange(1, 180),
        num_steps=rng.choice([1, 10, FOREVER]),
    )
    if seed % 5 == 0:  # The values keep their size. The first eight cover all strategies.
        place = "gradient" if seed < 40 else "outputs"
        fault = fault._replace(place=place, factor=-1, num_steps=FOREVER)
    return fault, STRATEGIES[seed % len(STRATEGIES)], rng.choice(["sgd", "adam"])


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["all-reduce", "all-reduce-int8", "diloco(8)", SERVER, TIMED])
@pytest.mark.parametrize("names", ["ab", "abc"])
def test_an_exploding_agent_is_named_and_does_no_harm(monkeypatch, strategy, names):
    events = check(monkeypatch, Fault("b", "gradient", 1e6, 100), strategy, "sgd", names)
    assert blamed(events) == {"b"}


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["all-reduce", SERVER, TIMED])
def test_exploding_batch_statistics_are_not_merged(monkeypatch, strategy):
    check(monkeypatch, Fault("a", "activations", 1e6, 150, 20), strategy, "sgd")


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(50))
def test_a_seeded_fault_does_no_harm(monkeypatch, seed):
    check(monkeypatch, *seeded_case(seed))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "strategy"),
    [
        (Fault("a", "gradient", 10**1.5, 155, 10), "all-reduce"),
        (Fault("a", "outputs", 10**1.5, 179, 1), TIMED),
        (Fault("a", "activations", -(10**0.5), 83), "all-reduce"),
    ],
)
def test_a_moderate_fault_is_named_and_does_no_harm(monkeypatch, fault, strategy):
    assert blamed(check(monkeypatch, fault, strategy, "sgd")) == {"a"}


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["all-reduce", SERVER, SHORTEST])
def test_an_outlier_does_no_harm_if_it_has_most_or_all_samples(monkeypatch, strategy):
    """The slow agent takes no step in most timed rounds."""
    expected = last_loss(train(strategy, "sgd", "ab", (1, 30))[1])
    Fault("a", "gradient", 1e6, 300, 1).install(monkeypatch)
    run, events = train(strategy, "sgd", "ab", (1, 30))
    assert (run.failure, blamed(events)) == ("", {"a"})
    assert last_loss(events) < 1.25 * expected


@pytest.mark.slow
@pytest.mark.parametrize("first_step", [20, 21])
@pytest.mark.parametrize("factor", [1e6, -1e6])
def test_a_faulty_gradient_does_not_count_as_drift(monkeypatch, first_step, factor):
    """The first gradient after a round measures the drift, which limits the learning rate."""
    drifts = []
    add = DriftMeter.add
    monkeypatch.setattr(DriftMeter, "add", lambda *given: (drifts.append(given[1]), add(*given)))
    Fault("b", "gradient", factor, first_step, 1).install(monkeypatch)
    train(SCALED.format(2, 16, ""), "sgd")
    assert max(map(abs, drifts)) < 1


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["all-reduce", SHORTEST])
@pytest.mark.parametrize("has_rare_samples", [False, True])
def test_healthy_agents_of_unequal_speeds_stay(strategy, has_rare_samples):
    task = rare_samples() if has_rare_samples else None
    run, events = train(strategy, "adam", "abcd", (1, 2, 4, 8), task)
    assert len(run.membership.group.members) == 4
    assert not [each for each in events if each["kind"] == "trust"]
    assert len([each for each in events if each["kind"] == "offence"]) <= 1


@pytest.mark.slow
def test_an_exact_group_that_diverges_goes_back_and_keeps_its_checkpoints(monkeypatch):
    Fault("b", "gradient", 1e6, 100, 1).install(monkeypatch)
    run, _ = train("all-reduce", "sgd", exact=True, checkpoint_every_s=1)
    assert run.is_model_lost
    assert "Training has diverged near step 1" in run.failure
    assert 50 < run.results.last_saved_round < 110


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["all-reduce", SHORTEST])
def test_an_agent_with_inverted_outputs_is_left_out(monkeypatch, strategy):
    """Its values have the usual size, so only their direction reveals it."""
    assert blamed(check(monkeypatch, Fault("b", "outputs", -1, 100), strategy, "sgd")) == {"b"}


@pytest.mark.slow
@pytest.mark.parametrize("fraction", [0.25, 1.0])
@pytest.mark.parametrize("strategy", ["auto", "all-reduce", ONE_BIT])
def test_an_agent_with_mismatched_labels_is_left_out(monkeypatch, strategy, fraction):
    events = check(monkeypatch, Fault("b", "rows", fraction, 40), strategy, "sgd")
    assert blamed(events) == {"b"}


@pytest.mark.slow
@pytest.mark.parametrize("place", ["gradient", "outputs"])
@pytest.mark.parametrize("factor", [-1, 30, 1e6])
def test_a_fault_is_found_in_steps_of_one_bit(monkeypatch, place, factor):
    assert blamed(check(monkeypatch, Fault("b", place, factor, 100), ONE_BIT, "sgd")) == {"b"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("names", "first_step", "strategy"),
    [
        ("abc", 80, STRATEGIES[6]),
        ("abc", 0, "auto"),
        ("ab", 120, "auto"),
        ("ab", 120, "all-reduce"),
    ],
)
def test_an_agent_with_the_wrong_sign_is_stopped(monkeypatch, names, first_step, strategy):
    events = check(monkeypatch, Fault("b", "gradient", -1, first_step), strategy, "sgd", names)
    (offence,) = [each for each in events if each["kind"] == "offence"]
    assert "wrong sign" in offence["reason"]


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["all-reduce", SHORTEST])
def test_no_agent_is_blamed_for_gradients_that_all_of_them_reverse(monkeypatch, strategy):
    """Adversarial training does that on purpose."""
    partial_losses = ModelLearner._partial_losses

    def reverse(learner, batch):
        (loss,) = partial_losses(learner, batch)
        return [2 * loss.detach() - loss if 62 <= learner.num_steps < 74 else loss]

    monkeypatch.setattr(ModelLearner, "_partial_losses", reverse)
    _, events = train(strategy, "adam")
    assert not [each for each in events if "wrong sign" in each.get("reason", "")]


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["auto", SERVER])
def test_a_group_that_does_not_recover_goes_back(strategy):
    run, _ = train(strategy, "too fast")
    assert run.is_model_lost
    assert "Training has diverged" in run.failure


@pytest.mark.slow
def test_a_run_that_ends_diverged_fails():
    run, events = train("all-reduce", "too fast", "a")
    assert "Lower the learning rate" in run.failure
    assert not run.is_model_lost

    limit, run.progress.loss_watch = run.progress.loss_watch.limit, LossWatch()
    restore_divergence(run, [each for each in events if each["kind"] == "agreed"])
    assert run.progress.loss_watch.limit == limit  # The first loss after a resume is no standard.


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["all-reduce", "local-sgd(8)"])
def test_a_run_that_has_diverged_before_its_first_report_fails(strategy):
    """The steps are so fast that a report covers many of them."""
    run, _ = train(strategy, "too fast", "ab", (1e-3,))
    assert "Training has diverged" in run.failure
