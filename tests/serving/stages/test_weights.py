"""Weights are read in parts, long after their file was opened."""

from __future__ import annotations

import pytest
import safetensors.torch
from torch import nn

from coterie.errors import CheckpointError
from coterie.serving.source import Source
from coterie.serving.stages.weights import MappedWeights


def test_only_named_tensors_are_read_also_of_a_deleted_file(weights_file):
    bias = safetensors.torch.load_file(weights_file)["1.bias"].tolist()
    module = nn.Sequential(nn.Flatten(), nn.Linear(4, 3, device="meta"))
    weights = MappedWeights.open(Source.find(weights_file), "best", module)
    weights_file.unlink()
    (part,) = map(safetensors.torch.load, weights.parts(["1.bias"]))
    assert {name: each.tolist() for name, each in part.items()} == {"1.bias": bias}


def test_those_of_another_model_are_refused_before_any_is_sent(weights_file):
    with pytest.raises(CheckpointError, match="weights do not fit"):
        MappedWeights.open(Source.find(weights_file), "best", nn.Linear(2, 2))
