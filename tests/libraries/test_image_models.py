"""Fine-tuning a pretrained image model from a folder."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import torch

import coterie
from coterie.errors import JobError
from coterie.tasks.image_models import pretrained_classifier
from coterie.tasks.optimizers import fine_tuning_adamw
from tests.libraries.tiny_models import llama, transformers
from tests.support.image_jobs import run, task_keys, write_images


@pytest.fixture
def base(tmp_path, monkeypatch):
    """A tiny ViT with five classes and half-precision weights, in the folder `base`."""
    monkeypatch.chdir(tmp_path)
    write_images("photos")
    sizes = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}
    config = transformers.ViTConfig(
        image_size=8, patch_size=4, intermediate_size=8, num_labels=5, **sizes
    )
    torch.manual_seed(0)
    model = transformers.ViTForImageClassification(config).bfloat16()
    model.save_pretrained("base")
    processor = {"image_processor_type": "ViTImageProcessor", "size": 8, "image_std": [1, 2, 4]}
    Path("base/preprocessor_config.json").write_text(json.dumps(processor))
    return model


def test_the_backbone_is_kept_in_float32_and_gets_a_new_head(base):
    model = pretrained_classifier("base", ["a", "b"], is_pretrained=True)
    for name, value in base.vit.state_dict().items():
        found = model.vit.state_dict()[name]
        assert found.dtype == torch.float32
        assert torch.equal(found, value.float())
    assert model.classifier.out_features == 2
    _, head = fine_tuning_adamw([*model.parameters()], lr=1e-5, head_lr=0.1).param_groups
    assert ([*map(id, head["params"])], head["lr"]) == (
        [*map(id, model.classifier.parameters())],
        0.1,
    )


def test_a_run_has_the_models_preprocessing_and_predicts_without_its_weights(base):
    run("train", "photos", "--model", "base", "--epochs", "3")
    spec = coterie.load_job("photos.yaml").task
    assert (spec.pretrained, spec.size, spec.std) == ("base", [8, 8], [1, 2, 4])
    Path("base/model.safetensors").unlink()
    assert "photos/no/0.png,no," in run("predict", "photos", "photos").stdout
    run("export", "photos", "--to", "huggingface", "--out", "exported")
    assert transformers.AutoConfig.from_pretrained("exported").id2label == {0: "007", 1: "no"}
    from_run, from_export = (
        [
            each["output"]
            for each in json.loads(run("predict", name, "photos", "--json").stdout)["answers"]
        ]
        for name in ("photos", "exported")
    )
    torch.testing.assert_close(from_export, from_run, atol=1e-6, rtol=1e-4)


def test_a_language_model_is_refused(base):
    llama().save_pretrained("llama")
    with pytest.raises(JobError, match="llama model, which cannot classify images"):
        task_keys(model="llama")
