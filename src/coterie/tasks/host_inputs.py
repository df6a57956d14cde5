"""Leaves inputs on the host for the models that trim their texts there before they copy them."""

from __future__ import annotations

from typing import Any

import torch
from torch import nn

from coterie.tasks.datasets.samples import to_device


def takes_host_inputs(model: nn.Module) -> bool:
    """Return whether a model's first layer declares that it moves its inputs to its own device.

    >>> takes_host_inputs(nn.Sequential(nn.Linear(2, 2)))
    False
    """
    if type(model) is nn.Sequential and len(model):
        return takes_host_inputs(model[0])
    return getattr(model, "takes_host_inputs", False) is True


def pair_to_device(model: nn.Module, data: Any, device: torch.device) -> Any:
    """Move a batch of inputs and targets to a device, except for inputs that the model moves."""
    if not (isinstance(data, tuple | list) and takes_host_inputs(model)):
        return to_device(data, device)
    return [data[0], *to_device(data[1:], device)]
