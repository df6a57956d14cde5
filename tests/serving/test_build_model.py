"""Layers that share their weights, as the first and last of language models do."""

from __future__ import annotations

import torch
from safetensors.torch import save_model
from torch import nn

from coterie.serving.export import export_model
from coterie.serving.open import open_model


def tied():
    first, last = nn.Linear(2, 2), nn.Linear(2, 2)
    last.weight = first.weight
    return nn.Sequential(first, last)


def test_shared_weights_that_are_stored_once_are_loaded_and_exported(tmp_path):
    save_model(trained := tied(), str(tmp_path / "net.safetensors"))
    model = open_model(tmp_path / "net.safetensors", model=tied, device="cpu")
    assert torch.equal(model.module[1].weight, trained[1].weight)
    assert export_model(model, "safetensors", tmp_path / "out.safetensors").largest_difference == 0
