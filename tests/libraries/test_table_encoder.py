"""Fine-tuning of a pretrained encoder on the texts of a table."""

import pytest
import torch
from typer.testing import CliRunner

from coterie.cli import app
from coterie.serving.inputs.input_forms import read_files
from coterie.serving.loading.open import open_model
from tests.support.orders import WORDS, write_orders

transformers = pytest.importorskip("transformers")


def coterie(command, exit_code=0):
    result = CliRunner().invoke(app, command.split(), catch_exceptions=False)
    assert result.exit_code == exit_code, result.output
    return " ".join(result.output.split())


@pytest.fixture(autouse=True)
def bert(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_orders(tmp_path / "orders.csv", 80)
    words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "broken", "fine", *WORDS]
    transformers.BertTokenizer(vocab={w: n for n, w in enumerate(words)}).save_pretrained("bert")
    sizes = {"hidden_size": 12, "intermediate_size": 8, "max_position_embeddings": 16}
    config = transformers.BertConfig(vocab_size=len(words), num_hidden_layers=1, **sizes)
    model = transformers.BertForMaskedLM(config)
    model.save_pretrained("bert")
    return model


def test_the_encoder_is_fine_tuned_and_used_from_any_folder(bert, tmp_path, monkeypatch):
    screen = coterie("train orders.csv --label refund --model bert --epochs 1")
    assert "up to 16 tokens, read by bert" in screen
    monkeypatch.chdir("runs")
    model = open_model(str(tmp_path / "runs/orders"))
    before, after = (
        e.get_input_embeddings().weight for e in (bert, model.module.network[0].encoder)
    )
    assert 0 < torch.dist(before, after, torch.inf) < 1e-3
    inputs = read_files([tmp_path / "orders.csv"], model)[0]
    inputs["message"][0] = "broken"
    alone = model.predict({name: values[:1] for name, values in inputs.items()})["output"]
    assert model.predict(inputs)["output"][:1] == pytest.approx(alone, rel=1e-5)
    assert "r2" in coterie("evaluate ./orders ../orders.csv")


def test_a_model_that_cannot_be_used_is_refused():
    command = "train orders.csv --label refund --model"
    assert "no column holds text" in coterie(f"{command} bert --ignore message", 2)
    transformers.GPT2Config().save_pretrained("gpt")
    assert "not a text encoder" in coterie(f"{command} gpt", 2)
