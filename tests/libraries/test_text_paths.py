"""Commands and routes bound their texts, batch them by length, and convert their inputs."""

import json
from pathlib import Path

import numpy as np
import pytest
import safetensors.torch
import torch

import coterie
from coterie.data.features.text_tokens import hash_words, pretrained_tokenizer
from coterie.errors import JobError
from coterie.serving.http.app import ServingApp
from coterie.serving.loading.open import open_model
from coterie.tasks.hub.seq2seq import tokenize_pairs
from tests.libraries.tiny_models import save_with_words, transformers
from tests.support.asgi import answer_of

parquet = pytest.importorskip("pyarrow.parquet")
SIZES = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
SIZES |= {"intermediate_size": 16, "initializer_range": 1.0, "vocab_size": 64}
LIMIT = 128
HUGE = "w7 w8 w9 " * 20_000


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    torch.manual_seed(0)


@pytest.fixture
def sizes(monkeypatch):
    """The number of characters in each text that a tokenizer gets."""
    found, call = [], transformers.PreTrainedTokenizerBase.__call__

    def watched(self, *arguments, **options):
        for each in (*arguments, *options.values()):
            texts = each if isinstance(each, list) else [each]
            found.extend(len(text) for text in texts if isinstance(text, str))
        return call(self, *arguments, **options)

    monkeypatch.setattr(transformers.PreTrainedTokenizerBase, "__call__", watched)
    return found


def save_bert(kind="BertModel", **options):
    config = transformers.BertConfig(**SIZES, max_position_embeddings=LIMIT, **options)
    folder = Path("model").resolve()
    save_with_words(getattr(transformers, kind)(config), folder, model_max_length=LIMIT)
    if kind == "BertModel":
        parts = {"Transformer": "", "Pooling": "pool"}
        modules = [{"type": f"sentence_transformers.{k}", "path": v} for k, v in parts.items()]
        (folder / "modules.json").write_text(json.dumps(modules))
        (folder / "pool").mkdir()
        (folder / "pool" / "config.json").write_text("{}")
    return open_model("model", device="cpu")


def post(model, path, **body):
    return answer_of(ServingApp(model), "POST", path, body)


def embed(model, texts, **body):
    found = post(model, "/v1/embeddings", input=texts, **body).json
    return np.array([each["embedding"] for each in found["data"]]), found["usage"]["total_tokens"]


def write_rows(*records):
    Path("rows.jsonl").write_text("".join(json.dumps(each) + "\n" for each in records))
    return "rows.jsonl"


def test_predict_tokenizes_only_the_start_of_a_text(sizes, capsys):
    save_bert()
    rows = write_rows({"text": HUGE}, {"text": HUGE[:900]})
    huge, long = coterie.predict("model", rows, outputs=["sentence_embedding"])
    np.testing.assert_allclose(huge["sentence_embedding"], long["sentence_embedding"], atol=1e-5)
    assert f"and 1 more: The model reads only {LIMIT} tokens" in capsys.readouterr().err
    assert max(sizes) < 5000


def test_training_tokenizes_only_the_start_of_a_text(sizes):
    config = save_bert().module.config
    tokenizer = transformers.AutoTokenizer.from_pretrained("model")
    wanted = tokenizer(HUGE[:900], truncation=True).input_ids
    assert pretrained_tokenizer("model", ".")([HUGE], LIMIT) == [wanted]
    pairs, notes = tokenize_pairs([HUGE], [HUGE], tokenizer, config, None)
    assert (pairs, len(notes)) == ([(wanted, wanted)], 2)
    assert max(sizes) < 5000


def test_the_first_words_of_a_long_text_are_hashed():
    varied = " ".join(f"w{n}" for n in range(20_000))
    assert hash_words(varied, 999, 5) == hash_words(varied[:20], 999, 5)
    assert hash_words(f"{HUGE}a b c", 999, 5) == hash_words("w7 w8 w9 a b", 999, 5)


def test_a_language_model_refuses_a_huge_prompt_and_reports_a_final_response(sizes, capsys):
    config = transformers.LlamaConfig(**SIZES, max_position_embeddings=LIMIT)
    save_with_words(transformers.LlamaForCausalLM(config), Path("model"))
    chat = [{"role": "user", "content": "w3"}, {"role": "assistant", "content": "w4"}]
    rows = write_rows({"prompt": HUGE, "id": 1}, {"messages": chat, "id": 2})
    huge, short = coterie.predict("model", rows, max_tokens=1, max_errors=1, id="id")
    assert ("too long" in huge["error"], short["error"], short["id"]) == (True, None, 2)
    assert "final message is left out" in capsys.readouterr().err
    assert max(sizes) < 5000


def test_a_long_text_does_not_pad_the_others_of_its_request():
    model, shapes = save_bert(), []
    texts = ["w3", "w4 w5", HUGE[:300], "w6"]
    alone = [embed(model, [text])[0][0] for text in texts]
    model.module.transformer.register_forward_pre_hook(lambda _, a: shapes.append(a[0].shape))
    np.testing.assert_allclose(embed(model, texts)[0], alone, atol=1e-5)
    assert [num_rows for num_rows, _ in shapes] == [1, 3]


def test_a_request_can_have_its_texts_truncated(sizes):
    model = save_bert()
    refusal = post(model, "/v1/embeddings", input=HUGE).json["error"]
    assert "truncate_prompt_tokens" in refusal["message"]
    _, num_tokens = embed(model, "w7")
    for given, limit in ((-1, LIMIT), (999, LIMIT), (9, 9)):
        start = " ".join(HUGE.split()[: limit - num_tokens + 1])
        found, count = embed(model, HUGE, truncate_prompt_tokens=given)
        np.testing.assert_allclose(found, embed(model, start)[0], atol=1e-5)
        assert count == limit
    assert post(model, "/v1/embeddings", input="w3", truncate_prompt_tokens=0).status == 400
    assert max(sizes) < 5000


def test_documents_may_have_ids_and_a_limit():
    model = save_bert("BertForSequenceClassification", num_labels=1)
    document = {"id": 7, "text": HUGE, "title": "w5"}
    options = {"max_tokens_per_doc": 2, "return_documents": True}
    found = post(model, "/v1/rerank", query="w3", documents=[document], **options).json
    (wanted,) = post(model, "/v1/rerank", query="w3", documents=["w7 w8"]).json["results"]
    assert found["results"] == [wanted | {"document": document}]
    assert found["meta"] == {"warnings": ["The model reads only `text`, and not `title`."]}
    assert post(model, "/v1/rerank", query="w3", documents=[{"id": 7}]).status == 400


@pytest.mark.slow
@pytest.mark.parametrize("field", ["entities", "labels"])
def test_empty_lists_have_the_type_of_full_ones(field):
    kind = "Token" if field == "entities" else "Sequence"
    options = {"id2label": {0: "O", 1: "B-PER"}, "problem_type": "multi_label_classification"}
    module = save_bert(f"BertFor{kind}Classification", **options).module
    found = []
    for bias in (-1e3, 1e3):
        module.classifier.bias.data = torch.tensor([-500, bias])
        module.save_pretrained("model")
        path = coterie.predict("model", write_rows({"text": "w3"}), "out.parquet")
        found.append(parquet.read_table(path))
    empty, full = found
    assert (empty[field].to_pylist(), empty.schema) == ([[]], full.schema)
    assert full[field].to_pylist() == [coterie.predict("model", "rows.jsonl")[0][field]] != [[]]


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float64])
def test_pixels_get_the_type_of_a_hub_models_weights(dtype):
    config = transformers.ResNetConfig(embedding_size=4, hidden_sizes=[4], depths=[1])
    module = transformers.ResNetForImageClassification(config).to(dtype).eval()
    module.save_pretrained("model")
    np.save("pixels.npy", (pixels := torch.rand(1, 3, 16, 16)).numpy())
    (row,) = coterie.predict("model", "pixels.npy")
    assert row["output"] == pytest.approx(module(pixels.to(dtype)).logits[0].tolist(), abs=1e-2)


class Precise(torch.nn.Linear):
    """Needs the precision of its input, and converts it itself."""

    def __init__(self):
        super().__init__(1, 1, bias=False, dtype=torch.bfloat16)

    def forward(self, numbers):
        return super().forward((numbers - 1000).bfloat16())


def single():
    return torch.nn.Linear(1, 1, bias=False)


def shifted_in_numpy(row):
    return row.numpy() - np.array([1000.0])


@pytest.mark.parametrize(
    ("name", "use"),
    [
        ("Precise", {}),
        ("single", {"transform": f"{__name__}:shifted_in_numpy", "content": "numbers"}),
    ],
)
def test_only_inputs_that_a_model_rejects_are_converted(name, use):
    safetensors.torch.save_file({"weight": torch.ones(1, 1)}, "net.safetensors")
    model = open_model("net.safetensors", model=f"{__name__}:{name}", use=use, device="cpu")
    assert model.predict({"input": np.float32([[1001]])})["output"].tolist() == [[1]]


def test_a_tagger_refuses_a_text_that_would_exhaust_the_memory():
    save_bert("BertForTokenClassification")
    with pytest.raises(JobError, match="a tagger reads at most"):
        coterie.predict("model", write_rows({"text": HUGE * 30}))
