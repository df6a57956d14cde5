"""Where a model can be cut."""

from __future__ import annotations

import pytest
import safetensors.torch
from torch import nn

from coterie.errors import CheckpointError, JobError
from coterie.serving.loading.source import Source
from coterie.serving.stages.outline import MappedWeights, Outline


def outline_of(make, folder):
    return Outline.open(Source(folder / "net.safetensors", "net"), make)


def test_layers_know_what_they_hold_and_pass_on_also_frozen_ones(tmp_path):
    def make():
        return nn.Sequential(nn.Linear(6, 4).requires_grad_(False), nn.ReLU(), nn.Linear(4, 2))

    outline = outline_of(make, tmp_path)
    found = [(layer.name, layer.num_bytes, layer.sent_bytes) for layer in outline.chain]
    assert (outline.in_bytes, found) == (24, [("0", 112, 16), ("2", 40, 8)])


def test_layers_that_share_weights_stay_together(tmp_path):
    def make():
        layers = [nn.Linear(4, 4) for _ in range(4)]
        layers[2].weight = layers[1].weight
        return nn.Sequential(*layers)

    assert [layer.name for layer in outline_of(make, tmp_path).chain] == ["0", "1", "3"]


def test_more_stages_than_layers_are_refused(tmp_path):
    with pytest.raises(JobError, match="into 2 stages, because it has only 1 layers"):
        outline_of(lambda: nn.Linear(6, 3), tmp_path).check_stages(2)


def test_only_named_tensors_are_read_also_of_a_deleted_file(weights_file):
    bias = safetensors.torch.load_file(weights_file)["1.bias"].numpy().tobytes()
    module = nn.Sequential(nn.Flatten(), nn.Linear(4, 3, device="meta"))
    weights = MappedWeights.open(Source.find(weights_file), "best", module)
    weights_file.unlink()
    assert weights.tensors["1.bias"].values.read() == bias


def test_those_of_another_model_are_refused_before_any_is_sent(weights_file):
    with pytest.raises(CheckpointError, match="weights do not fit"):
        MappedWeights.open(Source.find(weights_file), "best", nn.Linear(2, 2))
