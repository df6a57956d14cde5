"""With whole micro-batches, every agent of an exact run has the plain losses and buffers."""

from functools import partial

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from coterie.scripts.user_loop.api import SingleAgent
from tests.support.losses import make_model, make_samples
from tests.support.script_threads import STOP, group, offer, run_agents, steps
from tests.support.shared_losses import (
    NUM_SAMPLES,
    STEP_SIZE,
    RunningPeak,
    assert_exact,
    hardest,
    run_shared,
)


def train(me, accumulate=3, num_samples=NUM_SAMPLES, on_backward=None):
    model, losses = make_model().insert(1, nn.BatchNorm1d(5)), []
    loader = DataLoader(TensorDataset(*make_samples(num_samples)), STEP_SIZE // accumulate)
    model, optimizer, loader = (me or SingleAgent()).prepare(
        model, torch.optim.SGD(model.parameters(), 0.02), loader, accumulate=accumulate
    )
    for x, y in loader:
        loss = hardest(model(x), y)
        if on_backward:
            loss.register_hook(on_backward)
        (loss / accumulate).backward()
        optimizer.step()
        optimizer.zero_grad()
        losses.append(loss.item())
    return model.state_dict(), losses


@pytest.mark.parametrize("accumulate", [1, 3])
def test_every_agent_has_the_plain_losses_and_buffers(accumulate):
    assert_exact(partial(train, accumulate=accumulate), may_cut=False, loss_reduction="other")


def test_only_one_agent_runs_each_backward_pass():
    passes = []
    (first, _), _ = run_shared(partial(train, on_backward=passes.append), loss_reduction="other")
    assert len(passes) == len(first.result[1])


def whole_steps(*arguments):
    return [order.model_copy(update={"keeps_whole": True}) for order in steps(*arguments)]


def test_a_repeated_step_updates_the_buffers_once_although_an_agent_joins():
    script, shares = partial(train, num_samples=4 * STEP_SIZE), {"a": 8, "b": 4}
    both = [group(1, "ab"), *whole_steps(1, 0, 3, shares)]
    rest = [group(3, "ac"), *whole_steps(3, 2, 4, {"a": 8, "c": 4}), offer(3, 1), STOP]
    orders = {"a": [*both, group(2, "a", at_once=True), *rest], "b": both[:-1], "c": rest}
    for agent in run_agents(script, orders, loss_reduction="auto")[::2]:
        torch.testing.assert_close(agent.result[0], script(None)[0])


def test_a_model_that_changes_its_buffers_gets_whole_batches():
    def script(me):
        model = make_model().append(RunningPeak())
        loader = DataLoader(TensorDataset(*make_samples(NUM_SAMPLES)), STEP_SIZE)
        _, optimizer, loader = (me or SingleAgent()).prepare(
            model, torch.optim.SGD(model.parameters()), loader
        )
        for x, y in loader:
            nn.functional.mse_loss(model(x), y).backward()
            optimizer.step()
            optimizer.zero_grad()
        return model.state_dict()

    agents, _ = assert_exact(script, may_cut=False, exact=False)
    assert not any(each.warnings for each in agents)
