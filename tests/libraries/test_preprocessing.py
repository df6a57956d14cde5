"""Folders of Hugging Face get the preprocessing and the pooling that they describe."""

from __future__ import annotations

import asyncio
import io
import json

import numpy as np
import pytest
import torch
from PIL import Image
from safetensors.torch import load_file, save_file
from typer.testing import CliRunner

from coterie.cli import app
from coterie.errors import JobError
from coterie.launch.measure_needs import measure_serving
from coterie.serving.exports.export import export_model
from coterie.serving.exports.export_folder import export_folder
from coterie.serving.http.app import ServingApp
from coterie.serving.inputs.input_forms import read_files
from coterie.serving.inputs.longest_input import longest_input
from coterie.serving.loading.load import load_trained
from coterie.serving.loading.open import open_model
from coterie.serving.loading.source import Source
from coterie.serving.models.sentence_embeddings import pool
from tests.libraries.tiny_models import bert, gpt2, transformers
from tests.support.asgi import ask
from tests.support.llm.encoders import list_modules, write

WORDS = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "good", "bad", "film"]


def save(folder, module):
    tokenizer = transformers.BertTokenizer(vocab={word: n for n, word in enumerate(WORDS)})
    module.eval().save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    return lambda *texts: module(**tokenizer(*texts, return_tensors="pt"))[0].detach()


def objects(*values):
    return np.array(values, dtype=object)


@pytest.mark.slow
def test_pairs_have_their_token_types_also_in_an_export(tmp_path):
    reference = save(tmp_path, bert("BertForSequenceClassification", initializer_range=0.5))
    model = open_model(tmp_path, device="cpu")
    wanted = torch.cat([reference("good film", "bad"), reference("bad", "film")])
    for inputs in (
        {"input": objects(["good film", "bad"], ["bad", "film"])},
        {"text": objects("good film", "bad"), "text_pair": objects("bad", "film")},
    ):
        assert np.allclose(model.predict(inputs)["output"], wanted, atol=1e-5)
    program = torch.export.load(export_model(model, "torch-export", tmp_path / "b.pt2").path)
    ids, mask, types = (model.preprocessing.prepare(inputs)[i.name] for i in model.signature.inputs)
    assert torch.allclose(program.module()(ids, mask, types), wanted, atol=1e-5)


def test_texts_are_truncated_to_the_positions_of_the_model(tmp_path):
    reference = save(tmp_path, bert("BertForSequenceClassification"))
    model = open_model(tmp_path, device="cpu")
    found = model.predict({"input": objects("good " * 99)})["output"]
    assert np.allclose(found, reference("good " * 14), atol=1e-6)
    assert longest_input(model).description == "texts of 16 tokens"


def test_a_language_model_is_measured_with_its_full_context(tmp_path):
    save(tmp_path, gpt2())
    longest = longest_input(open_model(tmp_path, device="cpu"))
    assert (longest.description, [*longest.predict(2)]) == ("texts of 16 tokens", [])


def test_a_language_models_server_is_measured_with_its_engine(tmp_path):
    save(tmp_path, gpt2())
    needs = measure_serving(open_model(tmp_path, device="cpu"))
    assert "KV cache for at least 16 tokens" in needs.basis


def test_a_folder_without_a_tokenizer_is_refused(tmp_path):
    bert("BertForSequenceClassification").save_pretrained(tmp_path)
    with pytest.raises(JobError, match="tokenizer"):
        open_model(tmp_path, device="cpu")


def test_a_sentence_model_applies_all_its_modules(tmp_path):
    folder = tmp_path / "model"
    reference = save(folder, bert("BertModel"))
    list_modules(folder, "Dense", "Normalize")
    write(folder / "2_Dense/config.json", {"in_features": 16, "out_features": 4})
    dense = torch.nn.ModuleDict({"linear": torch.nn.Linear(16, 4)})
    save_file(dense.state_dict(), folder / "2_Dense/model.safetensors")
    write(folder / "sentence_bert_config.json", {"max_seq_length": 6})
    prompts = {"prompts": {"query": "film "}, "default_prompt_name": "query"}
    write(folder / "config_sentence_transformers.json", prompts)
    means = torch.cat([reference(text).mean(1) for text in ("film good", "film bad bad bad")])
    wanted = torch.nn.functional.normalize(dense["linear"](means).tanh()).detach()

    export_folder(load_trained(Source.find(folder), device="cpu"), tmp_path / "copy")
    for each in (folder, tmp_path / "copy"):
        model = open_model(each, device="cpu")
        found = model.predict({"input": objects("good", "bad " * 9)})
        assert np.allclose(found["sentence_embedding"], wanted, atol=1e-5)
    exported = export_model(model, "safetensors", tmp_path / "weights.safetensors")
    assert load_file(exported.path).keys() >= load_file(folder / "model.safetensors").keys()


def test_a_sentence_model_keeps_the_outputs_of_its_transformer(tmp_path):
    reference = save(tmp_path, bert("BertModel"))
    list_modules(tmp_path)
    model, texts = open_model(tmp_path, device="cpu"), ("good", "bad bad film")
    names = ["last_hidden_state", "pooler_output", "sentence_embedding"]
    assert [spec.name for spec in model.outputs] == names
    assert [spec.name for spec in open_model(tmp_path, use={"pooling": True}).outputs] == names[2:]

    async def infer(name):
        server, outputs = ServingApp(model), [{"name": name}]
        tensors = [{"name": "input", "datatype": "BYTES", "shape": [1], "data": [t]} for t in texts]
        path = f"/v2/models/{model.name}/infer"
        found = await asyncio.gather(
            *(ask(server, "POST", path, {"inputs": [each], "outputs": outputs}) for each in tensors)
        )
        server.close()
        return [each.json["outputs"][0]["data"] for each in found]

    batch_sizes = []
    model.module.transformer.register_forward_pre_hook(
        lambda _, inputs: batch_sizes.append(len(inputs[0]))
    )
    tokens, embeddings = asyncio.run(infer(names[0])), asyncio.run(infer(names[2]))
    assert batch_sizes == [1, 1, 2]
    for text, found_tokens, embedding in zip(texts, tokens, embeddings, strict=True):
        assert np.allclose(found_tokens, reference(text).ravel(), atol=1e-5)
        assert np.allclose(embedding, reference(text)[0].mean(0), atol=1e-5)


def test_a_table_holds_only_the_embedding_and_json_holds_all_outputs(tmp_path):
    folder, texts = tmp_path / "model", tmp_path / "texts.txt"
    save(folder, bert("BertModel"))
    list_modules(folder)
    texts.write_text("good\nbad film\n")
    for name in ("out.csv", "out.json"):
        CliRunner().invoke(app, ["predict", str(folder), str(texts), "--out", str(tmp_path / name)])
    found = json.loads((tmp_path / "out.json").read_text())
    assert [len(each["last_hidden_state"]) for each in found] == [3, 4]
    table = np.loadtxt(tmp_path / "out.csv", delimiter=",", skiprows=1)
    assert np.allclose(table, [each["sentence_embedding"] for each in found], atol=1e-5)


def test_a_module_that_cannot_be_applied_is_refused(tmp_path):
    save(tmp_path, bert("BertModel"))
    list_modules(tmp_path, "LSTM")
    with pytest.raises(JobError, match=r"LSTM.*pooling=false"):
        open_model(tmp_path, device="cpu")
    assert open_model(tmp_path, use={"pooling": False}).outputs[0].name == "last_hidden_state"


@pytest.mark.parametrize(
    ("mode", "wanted"),
    {
        "cls": 1,
        "lasttoken": 2,
        "max": 6,
        "mean": 3,
        "mean_sqrt_len_tokens": 9 / 3**0.5,
        "weightedmean": 19 / 6,
    }.items(),
)
def test_pooling_ignores_padding_on_either_side(mode, wanted):
    tokens = torch.tensor([[1.0, 6, 2, 9], [9, 1, 6, 2]]).unsqueeze(2)
    mask = torch.tensor([[1, 1, 1, 0], [0, 1, 1, 1]])
    assert pool(tokens, mask, mode).flatten().tolist() == pytest.approx([wanted] * 2)


def save_vit(folder):
    sizes = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = transformers.ViTConfig(image_size=12, patch_size=4, intermediate_size=8, **sizes)
    module = transformers.ViTForImageClassification(config).eval()
    module.save_pretrained(folder)
    settings = {"size": 12, "image_mean": [0.1, 0.2, 0.3], "image_std": [0.5, 0.5, 0.5]}
    write(folder / "preprocessor_config.json", settings)
    pixels = ((torch.tensor([1.0, 0, 0]) - torch.tensor([0.1, 0.2, 0.3])) / 0.5).view(1, 3, 1, 1)
    pixels = pixels.repeat(1, 1, 12, 12)
    Image.new("RGB", (30, 3), "red").quantize().save(file := io.BytesIO(), "PNG")
    return file.getvalue(), pixels.numpy(), module(pixels).logits.detach().numpy()


def test_an_image_model_reads_files_and_pixel_values(tmp_path):
    file, pixels, wanted = save_vit(tmp_path)
    model = open_model(tmp_path, device="cpu")
    assert model.signature.inputs[0].shape == (3, 12, 12)
    (tmp_path / "red.png").write_bytes(file)
    np.save(tmp_path / "red.npy", pixels)
    for name in ("red.png", "red.npy"):
        inputs, _ = read_files([tmp_path / name], model)
        assert np.allclose(model.predict(inputs)["output"], wanted, atol=1e-5)
