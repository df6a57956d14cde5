"""Writes gguf_families.zip: tiny models from llama.cpp's converter, with the originals' logits.

    python tests/libraries/gguf_families.py PATH/TO/llama.cpp

The converter needs the package sentencepiece. Q8_0 holds the random weights exactly.
"""

import runpy
import sys
import tempfile
import zipfile
from pathlib import Path

import numpy as np
import torch

ARCHIVE = Path(__file__).with_suffix(".zip")
PROMPT = torch.arange(24)[None] * 37 % 256
SPECIAL = ["<s>", "</s>", "<|im_end|>"]
TEMPLATE = (
    "{% for m in messages %}<s>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<s>assistant\n{% endif %}"
)


def rope(kind="default", theta=300.0, **others):
    return {"rope_parameters": {"rope_type": kind, "rope_theta": theta, **others}}


def two_ropes(kind, **others):
    full, sliding = rope(kind, **others), rope(theta=50.0)
    both = {"full_attention": full, "sliding_attention": sliding}
    return {"rope_parameters": {name: each["rope_parameters"] for name, each in both.items()}}


SIZES = {"vocab_size": 260, "hidden_size": 32, "num_hidden_layers": 2, "num_attention_heads": 4}
SIZES |= {"bos_token_id": 257, "eos_token_id": 258, "pad_token_id": None}
PLAIN = dict(intermediate_size=64, num_key_value_heads=2, max_position_embeddings=256, **rope())
WIDE = dict(PLAIN, head_dim=16, rms_norm_eps=1e-3)
SHORT = {"original_max_position_embeddings": 64}
LLAMA3 = rope("llama3", factor=8.0, low_freq_factor=1.0, high_freq_factor=4.0, **SHORT)
FACTORS = dict(short_factor=[1.0, 1.5, 2.0], long_factor=[2.0, 3.0, 4.0], **SHORT)
MIXTURE = dict(WIDE, num_local_experts=3, num_experts_per_tok=2, intermediate_size=32)
EXPERTS = {"num_experts": 3, "num_experts_per_tok": 2, "moe_intermediate_size": 32}
SHARED = dict(EXPERTS, shared_expert_intermediate_size=64)
GEMMA = dict(WIDE, sliding_window=8, query_pre_attn_scalar=16, final_logit_softcapping=5.0)
GEMMA4 = dict(GEMMA, global_head_dim=32, **two_ropes("proportional", partial_rotary_factor=0.25))
ALTERNATING = ["sliding_attention", "full_attention"]
HYBRID = dict(WIDE, layer_types=["linear_attention", "full_attention"], linear_num_key_heads=2)
HYBRID |= {"linear_num_value_heads": 6, "linear_key_head_dim": 32, "linear_value_head_dim": 32}
HYBRID |= rope(partial_rotary_factor=0.5, mrope_section=[2, 1, 1], mrope_interleaved=True)
# Each name starts with a model type. Any options after it go to the converter.
FAMILIES = {
    "llama": WIDE | LLAMA3 | {"tie_word_embeddings": True},
    "llama --fuse-qkv": PLAIN | rope("linear", factor=2.0) | {"attention_bias": True},
    "mixtral": MIXTURE,
    "qwen2": PLAIN | rope("yarn", factor=4.0, **SHORT),
    "qwen3": WIDE,
    "qwen2_moe": PLAIN | SHARED,
    "qwen3_moe": WIDE | EXPERTS | {"norm_topk_prob": True},
    "qwen3_5_text --no-mtp": HYBRID,
    "qwen3_5_moe_text --no-mtp --fuse-gate-up-exps": HYBRID | SHARED,
    "gemma": WIDE | rope(theta=1e4),
    "gemma2": GEMMA | rope(theta=1e4) | {"attn_logit_softcapping": 3.0},
    "gemma3_text": GEMMA | two_ropes("linear", factor=8.0) | {"num_hidden_layers": 6},
    "gemma4_text": GEMMA4
    | {"num_hidden_layers": 4, "layer_types": ALTERNATING * 2, "num_kv_shared_layers": 2}
    | {"hidden_size_per_layer_input": 32, "vocab_size_per_layer_input": 260}
    | {"use_double_wide_mlp": True},
    "gemma4_text experts": GEMMA4
    | {"layer_types": ALTERNATING, "hidden_size_per_layer_input": 0, "attention_k_eq_v": True}
    | dict(EXPERTS, enable_moe_block=True, top_k_experts=2, num_global_key_value_heads=1),
    "phi3": PLAIN | SHORT | rope("longrope", partial_rotary_factor=0.75, **FACTORS),
    "phi3 window": PLAIN | rope(**SHORT) | {"sliding_window": 8},
    "gpt_oss": MIXTURE | rope("yarn", factor=4.0, truncate=False, **SHORT) | {"sliding_window": 8},
    "minimax_m2": MIXTURE | {"rotary_dim": 8, "scoring_func": "sigmoid"},
    "lfm2": PLAIN | {"layer_types": ["conv", "full_attention"], "block_multiple_of": 32},
    "gpt2": {"n_positions": 64, "n_ctx": 64},
    "bloom": {},
    "falcon": {"num_kv_heads": 1},
    "falcon grouped": {"new_decoder_architecture": True, "num_kv_heads": 2},
    "stablelm": PLAIN | rope(theta=1e4, partial_rotary_factor=0.5) | {"use_qkv_bias": True},
    "starcoder2": PLAIN,
    "nemotron": PLAIN | rope(partial_rotary_factor=0.5),
    "mamba": {},
}


def file_name(family):
    return "-".join(word.strip("-") for word in family.split())


def random_model(family):
    import copy

    from transformers import AutoConfig, AutoModelForCausalLM

    config = AutoConfig.for_model(family.split()[0], **copy.deepcopy(SIZES | FAMILIES[family]))
    model = AutoModelForCausalLM.from_config(config, attn_implementation="eager").eval()
    torch.manual_seed(0)
    for values in model.state_dict().values():
        noise = (torch.randint(2, values.shape) * 2 - 1) * 127 / 512
        values.copy_(noise if values.ndim > 1 else values.round() + noise)
    return model


def write_vocabulary(converter):
    from tokenizers.pre_tokenizers import ByteLevel

    writer = converter.gguf_writer
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre("gpt-2")
    writer.add_token_list([*sorted(ByteLevel.alphabet()), "12", *SPECIAL])
    writer.add_token_types([1] * 257 + [3] * len(SPECIAL))
    writer.add_token_merges(["1 2"])
    writer.add_bos_token_id(257)
    writer.add_eos_token_id(258)
    writer.add_chat_template(TEMPLATE)


def convert(family, llama_cpp, folder, kind="q8_0"):
    """Write a family's GGUF file and its logits into a folder."""
    sys.path[:0] = [str(llama_cpp / "gguf-py"), str(llama_cpp)]
    import conversion

    model, target = random_model(family), folder / f"{file_name(family)}.gguf"
    np.save(target.with_suffix(".npy"), model(PROMPT).logits[0, -1].detach().numpy())
    conversion.get_model_class(type(model).__name__).set_vocab = write_vocabulary
    with tempfile.TemporaryDirectory() as saved:
        model.save_pretrained(saved)
        # The converter of Gemma counts the tokens in this file.
        counted = f'{{"model": {{"vocab": {[0] * 260}}}, "added_tokens": []}}'
        Path(saved, "tokenizer.json").write_text(counted)
        sys.argv = ["", saved, "--outfile", str(target), "--outtype", kind, "--model-name", "tiny"]
        sys.argv += [word for word in family.split() if word.startswith("--")]
        runpy.run_path(str(llama_cpp / "convert_hf_to_gguf.py"), run_name="__main__")


def main(llama_cpp):
    with tempfile.TemporaryDirectory() as folder:
        for family in FAMILIES:
            convert(family, llama_cpp, Path(folder))
        with zipfile.ZipFile(ARCHIVE, "w", zipfile.ZIP_BZIP2) as archive:
            for path in sorted(Path(folder).iterdir()):
                archive.write(path, path.name)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
