"""`me.gather` and `SyncBatchNorm` give the result of one machine on unequal shares."""

from functools import partial

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.testing import assert_close
from torch.utils.data import DataLoader, TensorDataset

from coterie.errors import JobError
from coterie.scripts.user_loop.api import SingleAgent
from tests.support.script_threads import STOP, group, offer, run_agents, steps

INPUTS = torch.randn(32, 3, 2, generator=torch.Generator().manual_seed(0), dtype=torch.float64)


def squared(me, outputs, labels):
    return (outputs.sum(1) - labels).square().mean()


def contrastive(me, outputs, labels):
    outputs = me.gather(outputs)
    return F.cross_entropy(outputs @ outputs.T, torch.arange(len(outputs)))


def own_rows(me, outputs, labels):
    return ((outputs @ me.gather(outputs).T) * me.gather(labels)).logsumexp(1).mean()


def dice(me, outputs, labels):
    scores, labels = me.gather(outputs[:, 0].sigmoid()), me.gather(labels)
    return 1 - 2 * (scores * labels).sum() / (scores.sum() + labels.sum())


def summed(me, outputs, labels):
    return 0.1 * me.gather(outputs).square().sum()


def train(me, loss=squared, norm=nn.Identity, accumulate=1):
    model = nn.Sequential(nn.Conv1d(3, 4, 1), norm(4), nn.Tanh(), nn.Flatten()).double()
    generator = torch.Generator().manual_seed(1)
    for parameter in model.parameters():
        nn.init.normal_(parameter, std=0.5, generator=generator)
    samples = TensorDataset(INPUTS, (INPUTS[:, 0, 0] > 0).long())
    loader = DataLoader(samples, batch_size=8 // accumulate)
    optimizer = torch.optim.SGD(model.parameters(), 0.05)
    reduction = "mean" if loss in (squared, own_rows) else "auto"
    model, optimizer, loader = me.prepare(
        model, optimizer, loader, accumulate=accumulate, reduction=reduction
    )
    for inputs, labels in loader:
        loss(me, model(inputs), labels).backward()
        optimizer.step()
        optimizer.zero_grad()
    return {name: value for name, value in model.state_dict().items() if value.is_floating_point()}


def assert_as_alone(agents, loss, norm, **options):
    plain = train(
        SingleAgent(), loss, nn.BatchNorm1d if norm is nn.SyncBatchNorm else norm, **options
    )
    for agent in agents:
        assert_close(agent.result, plain, rtol=0, atol=1e-6)


CASES = [
    (squared, nn.SyncBatchNorm),
    *((f, nn.Identity) for f in (contrastive, own_rows, dice, summed)),
]


@pytest.mark.slow
@pytest.mark.parametrize(("loss", "norm"), CASES)
@pytest.mark.parametrize("shares", [{"a": 6, "b": 2}, {"a": 5, "c": 3}], ids=["two", "idle"])
def test_agents_compute_on_the_whole_batch(loss, norm, shares):
    names = sorted({"b", *shares})
    orders = [group(1, names), *steps(1, 0, 4, shares), offer(1, 1), STOP]
    agents = run_agents(
        partial(train, loss=loss, norm=norm), dict.fromkeys(names, orders), loss_reduction="auto"
    )
    assert_as_alone(agents, loss, norm)


@pytest.mark.parametrize(("loss", "norm"), CASES[:2])
@pytest.mark.parametrize("shares", [{"a": 4, "b": 4}, {"a": 6, "b": 2}])
def test_accumulated_batches_are_those_of_one_machine(loss, norm, shares):
    orders = [group(1, "ab"), *steps(1, 0, 4, shares), offer(1, 1), STOP]
    script = partial(train, loss=loss, norm=norm, accumulate=2)
    assert_as_alone(run_agents(script, dict.fromkeys("ab", orders)), loss, norm, accumulate=2)


@pytest.mark.parametrize(("loss", "norm"), CASES[:2])
def test_a_step_whose_sum_was_aborted_is_repeated(loss, norm):
    start = [group(1, "ab"), *steps(1, 0, 3, {"a": 5, "b": 3})]
    rest = [group(2, "b", at_once=True), *steps(2, 2, 4, {"b": 8}), offer(2, 1), STOP]
    agents = run_agents(partial(train, loss=loss, norm=norm), {"a": start[:-1], "b": start + rest})
    assert_as_alone(agents[1:], loss, norm)


@pytest.mark.parametrize("strategy", ["auto", "local-sgd(4)"])
def test_gather_is_refused_if_agents_may_take_local_steps(strategy):
    with pytest.raises(JobError, match="Start the run with --exact"):
        run_agents(lambda me: me.gather(INPUTS), {"a": []}, exact=False, strategy=strategy)
