"""Timed rounds keep their global state in main memory while the model trains on a GPU."""

from functools import partial

import torch
from torch import nn

from coterie.runs.log.audit import audit
from tests.support.simulate import simulate
from tests.support.simulated_jobs import job, setup, supervised, world

STRATEGY = "chain(Timed(3, batch=8), Reduce(), Outer(1.0, 0.5, nesterov=True))"


def final_states(device):
    task = supervised(lambda: nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 3)))
    given = job(strategy=STRATEGY, until={"epochs": 3}, agents={"use_all": True})
    learner = setup(partial(torch.optim.SGD, lr=0.1), task=task, device=device)
    result = simulate(given, learner, world("ab", latency_s=0.02))
    assert audit(result.events).is_exact
    assert result.summary["epochs"] == 3
    return [worker.learner.model.state_dict() for worker in result.workers.values()]


def test_a_model_with_batch_norm_learns_what_it_learns_on_the_cpu(gpu):
    gpu.configure(no_float64=True)
    expected, _ = final_states("cpu")
    assert expected["0.num_batches_tracked"] > 3
    for state in final_states("cuda"):
        assert not any(values.is_cpu for values in state.values())
        torch.testing.assert_close({name: each.cpu() for name, each in state.items()}, expected)
