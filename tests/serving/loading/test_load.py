"""`coterie.load`: the trained module of a run."""

from __future__ import annotations

import pytest
import torch
from safetensors.torch import save_model
from torch import nn

import coterie
from coterie.serving.exports.export import export_model
from coterie.serving.loading.open import open_model


def test_load_gives_the_trained_module(train):
    import shelf

    folder = train()
    module = coterie.load(folder, device="cpu")
    assert type(module) is type(shelf.model())
    assert not module.training
    best = coterie.load("shelf", step="latest", device="cpu").state_dict()
    assert all(torch.equal(value, best[name]) for name, value in module.state_dict().items())


@pytest.mark.parametrize(
    ("step", "found"), [(7, "has no checkpoint of step 7"), ("newest", "but it is 'newest'")]
)
def test_unknown_steps_are_refused(train, step, found):
    with pytest.raises(coterie.CoterieError, match=found):
        coterie.load(train(), step=step)


def test_a_model_that_only_the_training_process_had_needs_its_name(train):
    folder = train(model=lambda: torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(4, 3)))
    with pytest.raises(coterie.JobError, match="model="):
        coterie.load(folder)
    assert coterie.load(folder, model="shelf:model", device="cpu")[1].out_features == 3


def test_weights_of_another_model_are_refused(train):
    with pytest.raises(coterie.CheckpointError, match=r"shape of weight is \(1, 1\) in the model"):
        coterie.load(train(), model=torch.nn.Linear(1, 1))


def test_unknown_devices_are_refused(train):
    with pytest.raises(coterie.JobError, match="Choose another, such as cpu"):
        coterie.load(train(), device="toaster")


def tied():
    first, last = nn.Linear(2, 2), nn.Linear(2, 2)
    last.weight = first.weight
    return nn.Sequential(first, last)


def test_shared_weights_that_are_stored_once_are_loaded_and_exported(tmp_path):
    save_model(trained := tied(), str(tmp_path / "net.safetensors"))
    model = open_model(tmp_path / "net.safetensors", model=tied, device="cpu")
    assert torch.equal(model.module[1].weight, trained[1].weight)
    assert export_model(model, "safetensors", tmp_path / "out.safetensors").largest_difference == 0
