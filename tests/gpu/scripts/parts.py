"""The options, the model and the data of the scripts in this folder."""

import json
import sys

import torch
from torch import nn
from torch.utils.data import TensorDataset

OPTIONS = json.loads(sys.argv[1])
HAS_GPU = torch.cuda.is_available()
INPUTS = torch.randn(48, 4, generator=torch.Generator().manual_seed(0))
DATA = TensorDataset(INPUTS, INPUTS[:, :3].argmax(1))


def make_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 3))


def save(model, device):
    """Save the weights, and the device on which the script has seen them train."""
    weights = {name: value.cpu() for name, value in model.state_dict().items()}
    torch.save({"weights": weights, "device": torch.device(device).type}, "result.pt")
