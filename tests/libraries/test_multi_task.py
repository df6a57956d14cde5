"""A Hugging Face encoder is the trunk of several tasks."""

from pathlib import Path

import pytest
import torch
from torch import nn

import coterie

transformers = pytest.importorskip("transformers")
TEXTS = ["a", "b a", "a b b", "b"]
LABELS = {"first": [0, 1, 0, 1], "length": [[1.0], [2.0], [3.0], [1.0]]}


def trunk():
    return transformers.AutoModel.from_pretrained("encoder")


class Classes(nn.Linear):
    def __init__(self, width=2):
        super().__init__(8, width)

    def forward(self, features):
        return super().forward(features.last_hidden_state[:, 0])


def number():
    return Classes(1)


@pytest.mark.parametrize("has_table", [False, True])
def test_an_encoder_trains_and_reproduces_its_scores_on_text(tmp_path, monkeypatch, has_table):
    monkeypatch.chdir(tmp_path)
    sizes = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}
    config = transformers.BertConfig(vocab_size=7, intermediate_size=8, **sizes)
    transformers.BertModel(config).save_pretrained("encoder")
    Path("encoder/vocab.txt").write_text("[PAD]\n[UNK]\n[CLS]\n[SEP]\n[MASK]\na\nb\n")
    tokenizer = transformers.AutoTokenizer.from_pretrained("encoder")
    batch = tokenizer(TEXTS, padding=True, return_tensors="pt")
    rows = [{name: ids[n] for name, ids in batch.items()} for n in range(4)]
    labels = {name: torch.tensor(each) for name, each in LABELS.items()}
    table = coterie.Table(rows, labels)
    first, length = (
        table if has_table else [row | {"labels": each[n]} for n, row in enumerate(rows)]
        for each in labels.values()
    )
    tasks = [
        coterie.Supervised("first", Classes, first, first),
        coterie.Supervised("length", number, length, length, nn.functional.mse_loss),
    ]
    task = coterie.MultiTask("both", trunk, tasks, "gradnorm")
    result = coterie.train(task, torch.optim.Adam, 4, {"epochs": 3})
    assert result.weights()["balance.weight_M"].std() > 0  # although no head uses the pooler

    printed = result.summary["best"][0]["metrics"]
    outputs = coterie.load("both")(**batch)
    loss = nn.functional.mse_loss(outputs["length"], labels["length"]).item()
    assert loss == pytest.approx(printed["length/test_loss"], rel=1e-4)
    Path("rows.csv").write_text("text,first,length\na,0,1\nb a,1,2\na b b,0,3\nb,1,1\n")
    scores = {name: coterie.evaluate("both", "rows.csv", label=name) for name in LABELS}
    assert scores["length"]["rmse"] ** 2 == pytest.approx(loss, rel=1e-4)
    assert scores["first"]["test_loss"] == pytest.approx(printed["first/test_loss"], 1e-4)
    with pytest.raises(coterie.JobError, match="Choose one with --label"):
        coterie.evaluate("both", "rows.csv")
