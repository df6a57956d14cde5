"""Modules are tried on made-up inputs."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from coterie.errors import JobError
from coterie.runs.signature import InputTensor, Signature
from coterie.serving.inputs.made_up_inputs import find_outputs, make_up_inputs


def signature(**shapes):
    inputs = [InputTensor(name=n, datatype="FP32", shape=shape) for n, shape in shapes.items()]
    return Signature(inputs=tuple(inputs))


def test_open_sizes_are_those_that_work():
    net = nn.Sequential(nn.Conv2d(1, 2, 30), nn.AdaptiveAvgPool2d(1), nn.Flatten())
    wanted = signature(input=(1, -1, -1))
    assert find_outputs(net, wanted)[0].shape == (-1, 2)
    assert make_up_inputs(net, wanted, 3)["input"].shape == (3, 1, 32, 32)


def test_named_inputs_and_outputs():
    class Both(nn.Module):
        def forward(self, left, right):
            return {"sum": left + right, "long": torch.cat([left, right], 1)}

    found = find_outputs(Both(), signature(left=(3,), right=(3,)))
    assert [(each.name, each.shape) for each in found] == [("sum", (-1, 3)), ("long", (-1, 6))]


def test_other_inputs_are_refused():
    with pytest.raises(JobError, match="--use shape"):
        find_outputs(nn.Linear(3, 1), signature(input=(4,)))
