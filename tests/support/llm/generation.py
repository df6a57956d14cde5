"""Tiny random language models, and a loop that runs requests on a generation engine."""

import pytest
import torch

from coterie.llm.generation.request import Sampling

transformers = pytest.importorskip("transformers", reason="nox -s libraries installs it")
tokenizers = pytest.importorskip("tokenizers")
peft = pytest.importorskip("peft")

GREEDY = Sampling(temperature=0)
SIZES = {
    **{"vocab_size": 32, "hidden_size": 32, "intermediate_size": 24, "num_hidden_layers": 2},
    **{"num_attention_heads": 4, "max_position_embeddings": 200, "initializer_range": 0.3},
    **{"bos_token_id": 0, "eos_token_id": 0, "pad_token_id": 0},
}
GROUPED = {"num_key_value_heads": 2, "head_dim": 8}
WINDOW = {**GROUPED, "sliding_window": 12}  # longer than the check that the engine makes itself
MIXED = {**WINDOW, "layer_types": ["sliding_attention", "full_attention"]}
EXPERTS = {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 8}
CONFIGS = {
    "gemma3_text": MIXED,
    "gpt2": {"scale_attn_by_inverse_layer_idx": True},
    "gpt_neox": {},
    "granite": {**GROUPED, "logits_scaling": 2.0, "attention_multiplier": 0.3},
    **dict.fromkeys(["mistral", "mixtral", "phi3", "starcoder2"], WINDOW),
    **{name: {**MIXED, "use_sliding_window": True} for name in ["qwen2", "qwen3", "smollm3"]},
    "qwen3_moe": {**WINDOW, **EXPERTS, "use_sliding_window": True},
    "gemma2": MIXED,
    "mamba": {"state_size": 4},
    "bloom": {},
}


def tiny(kind="llama", **changes):
    """Return a float32 model whose weights came from a bfloat16 checkpoint."""
    torch.manual_seed(0)
    config = transformers.AutoConfig.for_model(kind, **SIZES | CONFIGS.get(kind, GROUPED) | changes)
    model = transformers.AutoModelForCausalLM.from_config(config).eval()
    for parameter in model.parameters():
        parameter.data = (parameter.data + 0.05 * torch.randn_like(parameter)).bfloat16().float()
    return model


def with_lora(model, **options):
    config = peft.LoraConfig(
        r=2, init_lora_weights=False, **{"target_modules": "all-linear"} | options
    )
    return peft.get_peft_model(model, config).eval()


def wrapped(core, **special):
    return transformers.PreTrainedTokenizerFast(tokenizer_object=core, **special)


def words():
    names = ["<end>", *(f"w{number}" for number in range(1, 32))]
    model = tokenizers.models.WordLevel({name: n for n, name in enumerate(names)}, "w1")
    return wrapped(tokenizers.Tokenizer(model), eos_token="<end>")


def run_together(engine, requests):
    outputs = {engine.add(request): [] for request in requests}
    while engine.num_requests:
        for number, output in engine.step():
            outputs[number].append(output)
    return list(outputs.values())
