"""Tiny models and job settings for the language-model task."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import torch

from coterie.config.language_model import LanguageModelSpec
from tests.libraries.tiny_models import NUM_TOKENS, SIZES, transformers

peft = pytest.importorskip("peft", reason="nox -s libraries installs it")
tokenizers = pytest.importorskip("tokenizers")

WORDS = ["<end>", "?", "User:", "Assistant:", *(f"w{n}" for n in range(NUM_TOKENS - 4))]
TOKENS = torch.tensor([[5, 6, 7]])
HEADS = {"num_key_value_heads": 1, "head_dim": 8, "initializer_range": 0.3}
ARCHITECTURES: dict[str, dict[str, Any]] = {
    "llama": HEADS,
    "mistral": {**HEADS, "sliding_window": 3},
    "gemma3_text": {**HEADS, "sliding_window": 3, "final_logit_softcapping": 0.5},
    "qwen3_moe": {**HEADS, "num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 8},
    "gpt2": {"resid_pdrop": 0.0, "embd_pdrop": 0.0, "attn_pdrop": 0.0},
    "lfm2": {**HEADS, "layer_types": ["conv", "full_attention"]},
    "bloom": {},
}


def tiny(architecture: str) -> Any:
    torch.manual_seed(0)
    special = {"bos_token_id": 0, "eos_token_id": 0, "pad_token_id": 0}
    config = transformers.AutoConfig.for_model(
        architecture, **SIZES, **special, **ARCHITECTURES[architecture]
    )
    return transformers.AutoModelForCausalLM.from_config(config)


@pytest.fixture
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A bfloat16 base model without a chat template, and conversations of unequal length."""
    core = tokenizers.Tokenizer(
        tokenizers.models.WordLevel({word: n for n, word in enumerate(WORDS)}, "?")
    )
    core.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=core, eos_token="<end>")
    tokenizer.save_pretrained(tmp_path / "base")
    tiny("llama").bfloat16().save_pretrained(tmp_path / "base")
    records = (
        {"question": f"w{n}", "answer": " ".join(WORDS[4 + n % 5 : 5 + n % 5 + n % 7])}
        for n in range(25)
    )
    (tmp_path / "chats.jsonl").write_text("".join(f"{json.dumps(each)}\n" for each in records))
    monkeypatch.chdir(tmp_path)
    return tmp_path


def spec(**keys: Any) -> LanguageModelSpec:
    return LanguageModelSpec(**{"model": "base", "train": "chats.jsonl", **keys})
