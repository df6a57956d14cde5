"""`open_model`: preprocessing, names and versions of runs and other sources."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
import torch

import coterie
from coterie.serving.loading.open import newest_version, open_model


def test_open_model_knows_what_the_data_say(train):
    import shelf

    model = open_model(
        train(shelf.Named, model=lambda: torch.nn.Linear(4, 3)), model=torch.nn.Linear(4, 3)
    )
    assert model.columns == ("age", "size", "weight", "height")
    assert model.class_names == ("cat", "dog", "cow")
    assert model.inputs[0].shape == (-1, 4)
    assert model.outputs[0].shape == (-1, 3)
    assert model.version == newest_version("shelf")


def test_the_transform_of_the_test_data_prepares_images(train):
    import shelf
    from PIL import Image

    Image.new("L", (2, 2), 80).save("grey.png")
    model = open_model(train(shelf.Pictures), device="cpu")
    assert (model.inputs[0].datatype, model.inputs[0].content) == ("BYTES", "image")
    raw = np.array([Path("grey.png").read_bytes()], dtype=object)
    expected = model.module(torch.full((1, 1, 2, 2), 80 / 255))
    assert torch.allclose(torch.from_numpy(model.predict({"input": raw})["output"]), expected)


def test_the_use_section_is_kept_and_can_be_changed(train):
    import shelf

    use = {"transform": shelf.halve, "columns": ["a", "b", "c", "d"], "classes": ["x", "y", "z"]}
    folder = train(use=use)
    model = open_model(folder, device="cpu", use={"classes": ["u", "v", "w"]})
    assert (model.columns, model.class_names) == (("a", "b", "c", "d"), ("u", "v", "w"))
    found = model.predict({"input": np.ones((1, 4), np.float32)})["output"]
    assert np.allclose(found, model.module(torch.full((1, 4), 0.5)).detach())
    with pytest.raises(coterie.JobError, match="Did you mean 'classes'"):
        open_model(folder, use={"class": []})


def test_a_plain_module_with_a_file_of_weights(weights_file):
    model = open_model(weights_file, model="shelf:model", device="cpu")
    assert (model.name, model.inputs[0].shape) == ("plain", (-1, 4))
    with pytest.raises(coterie.JobError, match="--model module:callable"):
        open_model(weights_file)
