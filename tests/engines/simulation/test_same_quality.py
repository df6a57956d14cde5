"""Several machines deliver a model as good as one machine's, with `auto` in virtual time."""

from contextlib import nullcontext
from functools import partial
from itertools import combinations

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

from coterie.engines.simulation.faults import Fault
from coterie.planner.cost.drift import MIN_ROUNDS
from coterie.rounds.agents.group.drift_probe import DriftProbe
from coterie.runs.checkpoints.checkpoint_writer import ResumeState
from coterie.runs.log.audit import audit
from coterie.runs.time_account import TimeAccount
from coterie.sync.parser import parse
from coterie.tasks.supervised import Supervised
from coterie.training import learner
from coterie.training.learner import LearnerSetup
from coterie.training.parameter_vector import ParameterVector
from coterie.training.round_vectors import RoundVectors
from coterie.world import Device, Link, World
from tests.support.refusals import refusal
from tests.support.simulate import simulate
from tests.support.simulated_jobs import job
from tests.support.timed_rounds import final_workers, of_kind

BATCH = 16
NUM_FEATURES = 24
NUM_STEPS = 400
LOW_SGD = partial(torch.optim.SGD, lr=1.5e-4, momentum=0.9)
LOW_ADAM = partial(torch.optim.AdamW, lr=4e-3)
HIGH_SGD = partial(torch.optim.SGD, lr=0.1)


def regression(optimizer, noise):
    generator = torch.Generator().manual_seed(0)
    inputs = torch.randn(NUM_STEPS * BATCH + 500, NUM_FEATURES, generator=generator)
    targets = inputs.sum(1, keepdim=True)
    targets += noise * torch.randn(len(inputs), 1, generator=generator)
    train = TensorDataset(inputs[500:], targets[500:])
    test = TensorDataset(inputs[:500], targets[:500])
    model = partial(nn.Linear, NUM_FEATURES, 1)
    task = Supervised("line", model, train, test, nn.functional.mse_loss)
    decay = partial(torch.optim.lr_scheduler.PolynomialLR, total_iters=NUM_STEPS, power=2)
    return LearnerSetup(task, optimizer, decay, scheduler_every="step")


def gpus(names, latency_s=0.01):
    devices = tuple(Device(name, 0.06, 0.04 / BATCH) for name in names)
    links = tuple(Link(a, b, latency_s, 1e9) for a, b in combinations(names, 2))
    return World(devices, links, BATCH, NUM_STEPS * BATCH)


def train(optimizer, world, faults=(), resume=None, noise=1.0, **settings):
    given = job(**{"strategy": "auto", "batch": BATCH, "until": {"epochs": 1}} | settings)
    return simulate(given, regression(optimizer, noise), world, faults, resume)


def loss_of(result):
    return result.summary["metrics"]["test_loss"]


def plans(result):
    return [event["chosen"] for event in of_kind(result, "decision")]


@pytest.mark.smoke
@pytest.mark.parametrize("optimizer", [LOW_SGD, LOW_ADAM], ids=["sgd", "adam"])
def test_a_rate_that_is_too_low_gets_local_steps_and_the_loss_of_one_machine(optimizer):
    result = train(optimizer, gpus("abcd"))
    assert loss_of(result) <= 1.02 * loss_of(train(optimizer, gpus("a")))
    assert all(parse(plan["strategy"]).is_scaled for plan in plans(result))
    assert len({each.digest() for each in final_workers(result)}) == 1
    assert audit(result.events).is_exact


@pytest.mark.smoke
@pytest.mark.parametrize(("noise", "grows"), [(0.0, False), (30.0, True)])
def test_the_batch_grows_only_if_the_gradients_are_mostly_noise(noise, grows):
    result = train(LOW_SGD, gpus("abcd"), noise=noise)
    largest = max(sum(plan["shares"].values()) for plan in plans(result))
    assert (largest > 2 * BATCH) == grows


@pytest.mark.smoke
def test_a_high_rate_gets_local_steps_only_once_it_has_decayed():
    result = train(HIGH_SGD, gpus("abcd"))
    assert loss_of(result) <= 1.02 * loss_of(train(HIGH_SGD, gpus("a")))
    num_steps = [parse(plan["strategy"]).steps_per_sync for plan in plans(result)]
    assert min(num_steps) == 1 < num_steps[-1]
    assert any("drift" in event["cause"] for event in of_kind(result, "decision"))
    assert audit(result.events).is_exact


@pytest.mark.smoke
def test_a_run_begins_with_the_users_own_batch_and_rate(monkeypatch):
    scales = []
    monkeypatch.setattr(learner, "scaled_step", lambda _, s: scales.append(s) or nullcontext())
    result = train(LOW_SGD, gpus("abcd"), noise=30.0)
    assert sum(plans(result)[0]["shares"].values()) > BATCH
    assert {(each.progress, each.gradient) for each in scales[: 4 * 6]} == {(1.0, 0.5)}
    assert [event["num_steps"] for event in of_kind(result, "work")[: 4 * 6]] == [1] * 24
    assert max(each.progress for each in scales) > 2


@pytest.mark.slow
def test_single_steps_survive_a_failure_and_a_restart_and_blame_nobody():
    faults = [Fault("c", 5.0, 1.0), Fault("", 12.0, 0.4, "coordinator")]
    strategy = "chain(Timed(1, scaled=True), Reduce(), Outer(1.0))"
    optimizer = partial(torch.optim.SGD, lr=0.02, momentum=0.9)
    result = train(optimizer, gpus("abcd"), faults, strategy=strategy)
    assert loss_of(result) <= 1.02 * loss_of(train(optimizer, gpus("a")))
    assert max(event["num_steps"] for event in of_kind(result, "work")) == 1
    assert audit(result.events).is_exact
    assert not of_kind(result, "trust")


@pytest.mark.slow
def test_a_job_that_trades_quality_gets_larger_batches_and_claims_no_gain():
    results = [train(LOW_SGD, gpus("abcd"), trade_quality=each) for each in (False, True)]
    careful, traded = (sum(plans(each)[0]["shares"].values()) for each in results)
    assert careful < traded
    assert [TimeAccount(each.events).alone() is None for each in results] == [False, True]


@pytest.mark.slow
def test_agents_wait_instead_of_drifting_apart_while_a_link_is_slow():
    faults = [Fault("a", 5.0, kind="narrow", factor=1e7)]
    result = train(LOW_SGD, gpus("ab"), faults, agents={"use_all": True})
    round_samples = NUM_STEPS * BATCH / MIN_ROUNDS
    # Each of the two agents may hold its part of two rounds.
    assert max(event["num_samples"] for event in of_kind(result, "work")) <= round_samples + BATCH


@pytest.mark.slow
def test_the_quality_holds_after_a_failure_a_restart_and_a_resume():
    faults = [Fault("c", 5.0, 1.0), Fault("", 8.0, 0.4, "coordinator")]
    first = train(LOW_ADAM, gpus("abcd"), faults, checkpoint_every_s=3.0)
    saved = first.checkpoints[len(first.checkpoints) // 2 - 1]
    second = train(LOW_ADAM, gpus("abe"), resume=ResumeState(saved.files, saved.meta))
    assert max(loss_of(first), loss_of(second)) <= 1.02 * loss_of(train(LOW_ADAM, gpus("a")))


@pytest.mark.smoke
def test_rounds_without_a_measurement_do_not_keep_the_rate_low(monkeypatch):
    monkeypatch.setattr(DriftProbe, "observe_gradient", lambda probe: None)
    assert loss_of(train(LOW_SGD, gpus("ab"))) <= 1.02 * loss_of(train(LOW_SGD, gpus("a")))


def factorisation(rate):
    generator = torch.Generator().manual_seed(0)
    pairs = torch.randint(200, (NUM_STEPS * BATCH + 500, 2), generator=generator)
    targets = torch.randn(200, 2, generator=generator)[pairs].prod(1).sum(1)
    parts = (TensorDataset(pairs[each], targets[each]) for each in (slice(500, None), slice(500)))
    task = Supervised("ratings", Factors, *parts, nn.functional.mse_loss)
    return LearnerSetup(task, partial(torch.optim.Adam, lr=rate))


class Factors(nn.Embedding):
    def __init__(self):
        super().__init__(200, 8)

    def forward(self, pairs):
        return super().forward(pairs).prod(1).sum(1)


@pytest.mark.smoke
@pytest.mark.parametrize(("rate", "turns_exact"), [(1e-3, False), (0.2, True)])
def test_adam_on_embeddings_takes_local_steps_only_at_a_low_rate(rate, turns_exact):
    given = job(strategy="auto", batch=BATCH, until={"epochs": 1})
    result = simulate(given, factorisation(rate), gpus("abcd"))
    causes = [event["cause"] for event in of_kind(result, "decision")]
    assert any("harm the embeddings" in each for each in causes) == turns_exact
    assert (plans(result)[-1]["strategy"] == "chain(Reduce())") == turns_exact
    assert audit(result.events).is_exact


@pytest.mark.slow
def test_embeddings_that_a_few_steps_rewrite_get_no_local_step():
    given = job(strategy="auto", batch=BATCH, until={"epochs": 0.4}, agents={"use_all": True})
    result = simulate(given, factorisation(0.5), gpus("ab"))
    assert {plan["strategy"] for plan in plans(result)} == {"chain(Reduce())"}
    assert any("harm the embeddings" in each["text"] for each in of_kind(result, "note"))


@pytest.mark.slow
def test_an_optimizer_that_cannot_be_scaled_keeps_exact_steps():
    result = train(torch.optim.Adagrad, gpus("ab"), until={"epochs": 0.4}, agents={"use_all": True})
    assert not any(parse(plan["strategy"]).has_local_steps for plan in plans(result))
    assert "only with SGD and Adam" in " ".join(result.summary["reasons"])
    strategy = "chain(Timed(2, scaled=True), Reduce(), Outer(1.0))"
    refused = train(torch.optim.Adagrad, gpus("ab"), strategy=strategy)
    assert refusal("timed/optimizer") in of_kind(refused, "error")[0]["text"]


def test_the_mean_drift_is_the_excess_of_the_agents_loss():
    points = torch.tensor([[1.0, 5.0], [3.0, -1.0]])
    curvatures = torch.tensor([2.0, 0.5])
    mean = points.mean(0)
    drifts = []
    for point in points:
        weights = nn.Parameter(point.clone())
        (curvatures * weights**2).sum().backward()
        probe = DriftProbe(RoundVectors(), ParameterVector([("weights", weights)]))
        probe.observe_gradient()
        weights.grad.zero_()  # Clipping and later steps must not matter.
        probe.observe_gradient()
        drifts.append(probe.drift(mean - point))
    excess = (curvatures * points**2).sum(1).mean() - (curvatures * mean**2).sum()
    assert sum(drifts) / 2 == pytest.approx(excess.item())
