import pytest
import torch
from torch import nn

from coterie.federation.shared_values import SharedValues


@pytest.mark.parametrize("dtype", [torch.float64, torch.bfloat16])
def test_tied_parameters_travel_once_and_frozen_ones_never(dtype):
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2, bias=False)).to(dtype)
    model[1].weight = model[0].weight
    model[0].bias.requires_grad = False
    values = SharedValues(model)
    values.load(torch.arange(4.0))
    assert model[1].weight.flatten().tolist() == values.read().tolist() == [0, 1, 2, 3]
