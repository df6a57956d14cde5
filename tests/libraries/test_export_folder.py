"""Fine-tuned models and adapters are exported as folders that `from_pretrained` opens."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import save_file
from torch import Tensor, nn
from typer.testing import CliRunner

import coterie
from coterie.cli import app
from coterie.config.language_model import LoraSpec
from coterie.errors import JobError
from coterie.llm.training import lora_targets
from coterie.serving.exports.export_folder import export_folder
from coterie.serving.loading.load import load_trained
from coterie.serving.loading.source import Source
from tests.libraries.families import family_config
from tests.libraries.tiny_models import ADAMW, bert, gpt2, pad, texts, transformers
from tests.support.llm.encoders import save

peft = pytest.importorskip("peft", reason="nox -s libraries installs it")
TOKENS = torch.tensor([[5, 6, 7]])


def fine_tuned(model: nn.Module, folder: Path) -> Any:
    rows = texts(Tensor.tolist)
    task = coterie.Supervised("t", model, rows, rows, loss=coterie.own_loss, collate=pad)
    run = coterie.train(task, ADAMW, 8, {"steps": 3}, runs=folder, show=lambda event: None)
    return load_trained(Source.find(run.folder), device="cpu", model=model)


@pytest.fixture
def base(tmp_path: Path) -> Path:
    (tmp_path / "base").mkdir()
    save(tmp_path / "base", gpt2())
    return tmp_path / "base"


def load(folder: Path) -> Any:
    return transformers.AutoModelForCausalLM.from_pretrained(folder)


def with_adapter(model: nn.Module) -> Any:
    return peft.get_peft_model(model, peft.LoraConfig(task_type="CAUSAL_LM", fan_in_fan_out=True))


def test_a_whole_model_opens_with_its_tokenizer(base: Path, tmp_path: Path) -> None:
    trained = fine_tuned(load(base), tmp_path)
    assert export_folder(trained, tmp_path / "out").startswith("GPT2LMHeadModel.from_pretrained(")
    logits = load(tmp_path / "out")(TOKENS).logits
    assert torch.equal(logits, trained.module(TOKENS).logits)
    assert not torch.equal(logits, load(base)(TOKENS).logits)
    assert "film" in transformers.AutoTokenizer.from_pretrained(tmp_path / "out").get_vocab()


def test_an_adapter_opens_on_its_base_and_holds_nothing_of_it(base: Path, tmp_path: Path) -> None:
    trained = fine_tuned(with_adapter(load(base)), tmp_path)
    assert export_folder(trained, tmp_path / "out").startswith("PeftModel.from_pretrained(")
    logits = peft.PeftModel.from_pretrained(load(base), tmp_path / "out")(TOKENS).logits
    assert torch.equal(logits, trained.module(TOKENS).logits)
    assert not torch.equal(logits, load(base)(TOKENS).logits)
    assert [f.name for f in tmp_path.glob("out/*.safetensors")] == ["adapter_model.safetensors"]


def test_an_adapter_of_shared_experts_opens_without_further_layers(tmp_path: Path) -> None:
    config = family_config("deepseek-v3")
    transformers.AutoModelForCausalLM.from_config(config).save_pretrained(tmp_path / "base")
    model = lora_targets.with_adapter(load(tmp_path / "base"), LoraSpec(rank=2))
    export_folder(fine_tuned(model, tmp_path), tmp_path / "out")
    opened = peft.PeftModel.from_pretrained(load(tmp_path / "base"), tmp_path / "out")
    assert opened.state_dict().keys() == model.state_dict().keys()


def test_an_adapter_of_another_base_is_refused(base: Path, tmp_path: Path) -> None:
    model = load(base)
    nn.init.zeros_(model.transformer.wpe.weight)
    with pytest.raises(JobError, match=r"the trained weights of .*wpe\.weight"):
        export_folder(fine_tuned(with_adapter(model), tmp_path), tmp_path / "out")
    assert not list(tmp_path.glob("*out*"))


def test_an_adapter_of_a_base_without_a_name_is_refused(tmp_path: Path) -> None:
    with pytest.raises(JobError, match="so it has no name"):
        export_folder(fine_tuned(with_adapter(gpt2()), tmp_path), tmp_path / "out")


def test_the_command_writes_a_folder_and_refuses_other_models(tmp_path: Path) -> None:
    bert("BertForSequenceClassification").save_pretrained(tmp_path / "bert")
    words = ["export", "--to", "huggingface", "--out", str(tmp_path / "out"), "--json"]
    reply = json.loads(CliRunner().invoke(app, [*words, str(tmp_path / "bert")]).stdout)
    assert reply["opens_with"].startswith("BertForSequenceClassification.from_pretrained(")
    onto_itself = CliRunner().invoke(app, [*words, str(tmp_path / "out")])
    assert "would overwrite the input" in onto_itself.output
    weights = [str(tmp_path / "model.safetensors"), "--model", "torch.nn:Identity"]
    save_file({}, weights[0])
    refused = CliRunner().invoke(app, [*words, *weights])
    assert refused.exit_code == 2
    assert "Identity is not a transformers or peft model" in refused.output
