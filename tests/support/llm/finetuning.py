"""Runs `coterie finetune` on a tiny base model."""

from __future__ import annotations

import json

import pytest
import torch
from typer.testing import CliRunner

from coterie.cli import app
from tests.support.llm.chats import byte_tokenizer, transformers, write

CONTEXT = 64


@pytest.fixture(autouse=True)
def base_model(tmp_path, monkeypatch):
    """A base model without a chat template, and 41 records, of which the last is the longest."""
    monkeypatch.chdir(tmp_path)
    tokenizer = byte_tokenizer(None)
    tokenizer.save_pretrained("base")
    torch.manual_seed(0)
    sizes = {"hidden_size": 32, "intermediate_size": 32, "num_attention_heads": 2}
    config = transformers.LlamaConfig(
        **sizes,
        vocab_size=len(tokenizer),
        num_hidden_layers=1,
        max_position_embeddings=CONTEXT,
        bos_token_id=None,
        eos_token_id=tokenizer.eos_token_id,
    )
    transformers.LlamaForCausalLM(config).save_pretrained("base")
    records = [{"question": f"{n}?", "answer": "Yup"} for n in range(40)]
    write(tmp_path, *records, {"question": "long", "answer": "z" * (CONTEXT // 2)})


def finetune(*options: str, arguments: str = "base chats.jsonl"):
    result = CliRunner().invoke(app, ["finetune", *arguments.split(), "--json", *options])
    assert isinstance(result.exception, SystemExit | None), result.exception
    return json.loads(result.stdout), result.stderr
