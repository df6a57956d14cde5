"""Folders of Hugging Face answer texts, and are exported."""

from __future__ import annotations

import json

import numpy as np
import pytest

from coterie.errors import JobError
from coterie.serving.choose_batching import generator_batching
from coterie.serving.exports.export import export_model
from coterie.serving.loading.open import open_model
from coterie.serving.outputs.predictions import predict_all
from tests.support.llm.encoders import WORDS, save, transformers


def texts(*found):
    return {"input": np.array(found, dtype=object)}


@pytest.mark.slow
def test_a_classifier(tmp_path):
    sizes = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    names = {"id2label": {0: "no", 1: "yes"}, "label2id": {"no": 0, "yes": 1}}
    config = transformers.BertConfig(vocab_size=len(WORDS), intermediate_size=8, **sizes, **names)
    save(tmp_path, transformers.BertForSequenceClassification(config))
    model = open_model(tmp_path, device="cpu")
    assert (model.class_names, model.logits) == (("no", "yes"), {"output"})
    together = model.predict(texts("good film", "bad"))["output"]
    alone = model.predict(texts("bad"))["output"]
    assert np.allclose(together[1:], alone, atol=1e-5)
    assert model.batching.obstacle == ""
    exported = export_model(model, "torch-export", tmp_path / "bert.pt2")
    assert json.loads(exported.description.read_text())["inputs"][0]["shape"] == [-1, -1]


def test_a_token_classifier_does_not_share_batches(tmp_path):
    sizes = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = transformers.BertConfig(vocab_size=len(WORDS), intermediate_size=8, **sizes)
    save(tmp_path, transformers.BertForTokenClassification(config))
    model = open_model(tmp_path, device="cpu")
    assert "padded" in model.batching.obstacle
    answers = predict_all(model, texts("good", "bad bad film"))
    assert [len(answer["output"]) for answer in answers] == [3, 5]


def test_a_language_model(tmp_path):
    sizes = {"n_positions": 16, "n_embd": 8, "n_layer": 1, "n_head": 2}
    config = transformers.GPT2Config(
        vocab_size=len(WORDS), bos_token_id=2, eos_token_id=3, pad_token_id=0, **sizes
    )
    save(tmp_path, transformers.GPT2LMHeadModel(config))
    model = open_model(tmp_path, device="cpu")
    assert model.batching.obstacle == ""
    model.module.generation_config.repetition_penalty = 1.2
    assert "repetition_penalty" in generator_batching(model).obstacle
    model.module.generation_config.repetition_penalty = 1.0
    found = model.predict(texts("good", "bad film"))["output"]
    assert [type(each) for each in found] == [str, str]
    assert model.predict(texts("good", "bad " * 12))["output"][0] == found[0]
    with pytest.raises(JobError, match="generates text"):
        export_model(model, "onnx", tmp_path / "gpt.onnx")
