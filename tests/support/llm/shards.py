"""Tiny language models that are saved and then built as shards."""

from __future__ import annotations

import torch

from coterie.config.language_model import LanguageModelSpec
from coterie.data.pretrained.weights import ModelSource, open_weights
from coterie.model_split import Shard
from coterie.split.shards.causal_lm import ShardOptions, build_shard
from tests.libraries.tiny_models import SIZES, transformers

GROUPED = {"num_key_value_heads": 1, "head_dim": 8}
WINDOWS = ["sliding_attention", "full_attention", "sliding_attention"]
FAMILIES = {
    "llama": {**GROUPED, "tie_word_embeddings": True},
    "qwen2": GROUPED,
    "mistral": {**GROUPED, "sliding_window": 3},
    "gemma3_text": {
        **GROUPED, "sliding_window": 3, "layer_types": WINDOWS, "final_logit_softcapping": 2.0,
    },
    "gpt2": {"bos_token_id": 0, "eos_token_id": 0},
    "qwen3_moe": {
        **GROUPED, "num_experts": 12, "num_experts_per_tok": 2, "moe_intermediate_size": 12,
    },
}  # fmt: skip
SPLIT = (Shard(0, 1, False), Shard(1, 3, False), Shard(3, 3, True))
TOKENS = torch.arange(3, 15)


def saved(family, folder, **changes):
    """Save a model in bfloat16, and return its source and the float32 model that it loads as."""
    torch.manual_seed(0)
    sizes = {**SIZES, "num_hidden_layers": 3, **FAMILIES.get(family, {}), **changes}
    auto = transformers.AutoModelForCausalLM
    model = auto.from_config(transformers.AutoConfig.for_model(family, **sizes))
    for parameter in model.parameters():
        parameter.detach().add_(torch.randn_like(parameter), alpha=0.1)
    model.bfloat16().save_pretrained(folder)
    source = ModelSource.of(LanguageModelSpec(model=str(folder), train="unused"), folder)
    return source, auto.from_pretrained(folder, dtype=torch.float32)


def built(source, split=SPLIT, **options):
    return [build_shard(source, s, open_weights(source), ShardOptions(**options)) for s in split]
