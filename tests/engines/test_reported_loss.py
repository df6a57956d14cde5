"""The reported training loss does not depend on how agents divide a batch."""

import pytest
import torch
from torch import nn

from coterie.tasks.supervised import Supervised
from tests.support.simulate import simulate
from tests.support.simulated_jobs import INPUTS, TARGETS, job, setup, world


def reported_loss(names):
    class_weights = torch.tensor([1.0, 5.0, 25.0])  # Samples count unequally, as with tokens.
    rows = [*zip(INPUTS, TARGETS, strict=True)]
    loss = nn.CrossEntropyLoss(class_weights)
    task = Supervised("t", lambda: nn.Linear(4, 3), rows, rows, loss=loss)
    given = job(strategy="all-reduce", batch=12, until={"epochs": 1}, agents={"use_all": True})
    events = simulate(given, setup(task=task), world(names)).events
    return [event["loss"] for event in events if event["kind"] == "epoch"]


def test_a_weighted_loss_is_that_of_one_agent():
    (alone,) = reported_loss("a")
    assert reported_loss("abc") == [pytest.approx(alone, rel=1e-5)]
