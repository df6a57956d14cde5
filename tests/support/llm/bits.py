"""Tiny language models that are loaded with quantized weights."""

import torch

from coterie.serving.loading.load import load_trained
from coterie.serving.loading.source import Source
from tests.support.llm.shards import TOKENS

WIDE = {"hidden_size": 64, "intermediate_size": 96, "vocab_size": 96, "head_dim": 32}
EXPERTS = {"num_local_experts": 32, "num_experts_per_tok": 2, "num_key_value_heads": 1}
FAMILIES = {
    "llama": WIDE | {"intermediate_size": 40},  # No block size divides 40.
    "gpt2": WIDE,
    "qwen3_moe": WIDE | {"num_experts": 3, "moe_intermediate_size": 32},
    "gpt_oss": WIDE | EXPERTS | {"num_local_experts": 3},
    "phimoe": WIDE | EXPERTS,  # Its router is a linear layer.
}


def load(folder, bits=4):
    return load_trained(Source.find(folder), device="cpu", bits=bits).module


@torch.no_grad()
def logits(model):
    return model(TOKENS[None]).logits
