"""Agents keep training while timed rounds evaluate and save, but scores match the saved weights."""

import random
from functools import partial

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

from coterie.engines.simulation.faults import Fault
from coterie.runs.log.audit import audit
from coterie.tasks.supervised import Supervised
from coterie.training.learner import LearnerSetup
from coterie.training.snapshot import Snapshot
from tests.support.simulate import simulate
from tests.support.simulated_jobs import accuracy
from tests.support.timed_rounds import NUM_TRAIN, of_kind, timed_job, world

INPUTS = 3 + torch.randn(NUM_TRAIN, 4, generator=torch.Generator().manual_seed(0))
TARGETS = INPUTS.argmax(1)
LIMITS = {"accuracy": 0.85}, {"patience": 1}, {"minutes": 0.15}, {"steps": 70}


def model():
    return nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 4))


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(n, marks=pytest.mark.slow) for n in range(1, 8))]
)
def test_scores_belong_to_the_weights_that_are_saved_for_their_round(seed):
    rng = random.Random(seed)
    pairs = TensorDataset(INPUTS, TARGETS)
    task = Supervised("bn", model, pairs, pairs, metrics={"accuracy": accuracy})
    given = timed_job(
        strategy=f"chain(Timed({rng.choice([4, 30])}, batch=12), Reduce(), Outer(1.0, 0.5))",
        until={"epochs": 5} | LIMITS[seed % len(LIMITS)],
        checkpoint_every_s=0.5,
    )
    kind = rng.choice(["kill", "cut", "outage", "coordinator"])
    fault = Fault(rng.choice("abc"), rng.uniform(3, 12), rng.choice([0.5, 6.0]), kind)
    setup = LearnerSetup(task, partial(torch.optim.SGD, lr=0.3))
    result = simulate(given, setup, world(latency_s=0.03), [fault])
    assert not of_kind(result, "error")
    assert audit(result.events).is_exact

    losses = {e["round"]: e["metrics"]["test_loss"] for e in of_kind(result, "scores")}
    assert losses[result.checkpoints[-1].meta["round"]] == result.summary["metrics"]["test_loss"]
    for saved in (each for each in result.checkpoints if each.meta["round"] in losses):
        loaded = model().eval()
        loaded.load_state_dict(Snapshot.from_files(saved.files, saved.meta["members"][0]).weights)
        loss = nn.functional.cross_entropy(loaded(INPUTS), TARGETS).item()
        assert loss == pytest.approx(losses[saved.meta["round"]], rel=1e-4)
