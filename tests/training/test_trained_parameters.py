"""Members share what the optimizer trains, as a script changes it."""

from __future__ import annotations

import torch
from torch import nn

from coterie.training.parameter_vector import TrainedParameters


def test_parameters_beside_the_model_are_shared_when_the_optimizer_gets_them() -> None:
    model, criterion = nn.Linear(2, 1), nn.PReLU()
    sgd = torch.optim.SGD(model.parameters())
    trained = TrainedParameters(model, sgd)
    assert trained.follow() is None
    sgd.add_param_group({"params": criterion.parameters()})
    assert trained.follow() is not None
    assert trained.vector.layout.names == ("weight", "bias", "optimizer.1.0")


def test_what_is_frozen_later_stays_shared() -> None:
    model = nn.Linear(2, 1)
    trained = TrainedParameters(model, torch.optim.SGD(model.parameters()))
    model.bias.requires_grad_(False)
    assert trained.follow() is None
    assert trained.vector.layout.names == ("weight", "bias")
