"""Builds the configuration of transformers from a file's settings.

A setting that GGUF does not store has the value that llama.cpp assumes for the architecture.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from coterie.llm.gguf.rope import DEFAULT_THETA, ORIGINAL_LENGTH, rope_parameters
from coterie.llm.gguf.settings import Settings

Config = dict[str, Any]

RMS_EPSILON = "attention.layer_norm_rms_epsilon"
EPSILON = "attention.layer_norm_epsilon"
FULL = "full_attention"
SLIDING = "sliding_attention"
SOFTMAX, SIGMOID = 1, 2  # the values of expert_gating_func


def model_config(file: Settings) -> Config:
    """Return the contents of config.json, without the special tokens."""
    vocabulary_size = file.tensor("token_embd.weight").shape[0]
    file.skip("vocab_size")
    file.expect("attention.causal", True)
    file.expect("tensor_data_layout", "jploski", "Meta AI original pth")
    if not file.has_tensor("ffn_gate_inp.weight"):
        file.skip("expert_count", "expert_used_count")
    for key in ("expert_group_count", "expert_group_used_count"):
        file.expect(key, 0, 1)
    return {
        "vocab_size": vocabulary_size,
        "hidden_size": file["embedding_length"],
        "num_hidden_layers": file["block_count"],
        "tie_word_embeddings": "output.weight" not in file.tensors,
        **ARCHITECTURES[file.architecture](file),
    }


def _decoder(
    file: Settings, model_type: str, epsilon: str = "rms_norm_eps", may_be_partial: bool = False
) -> Config:
    num_heads = file["attention.head_count"]
    head_dim = file.get("attention.key_length", file["embedding_length"] // num_heads)
    file.expect("attention.value_length", head_dim)
    return {
        "model_type": model_type,
        "max_position_embeddings": file["context_length"],
        "intermediate_size": file.get("feed_forward_length", 0),
        "num_attention_heads": num_heads,
        "num_key_value_heads": file.get("attention.head_count_kv", num_heads),
        "head_dim": head_dim,
        "rope_parameters": rope_parameters(file, head_dim, may_be_partial),
        "attention_bias": file.has_tensor("attn_q.bias", "attn_qkv.bias"),
        epsilon: file.get(RMS_EPSILON, file.get(EPSILON)) or file[RMS_EPSILON],
    }


def _experts(file: Settings, count: str, width: str, gating: int = SOFTMAX) -> Config:
    file.expect("expert_gating_func", gating)
    file.skip("expert_feed_forward_length")  # Older files lack it, so the shape is used.
    return {
        count: file["expert_count"],
        width: file.tensor("blk.0.ffn_down_exps.weight").shape[-1],
        "num_experts_per_tok": file["expert_used_count"],
    }


def _qwen_experts(file: Settings, **others: Any) -> Config:
    file.skip("expert_shared_feed_forward_length")
    if shared := file.tensors.get("blk.0.ffn_down_shexp.weight"):
        others["shared_expert_intermediate_size"] = shared.shape[-1]
    return _experts(file, "num_experts", "moe_intermediate_size") | others


def _windows(file: Settings, period: int, default_tokens: int = 0) -> Config:
    window = file.get("attention.sliding_window", default_tokens)
    slides = file.get("attention.sliding_window_pattern", period)
    if not isinstance(slides, list):
        slides = [not slides or (n + 1) % slides for n in range(file["block_count"])]
    return {
        "sliding_window": window or file["context_length"],
        "layer_types": [SLIDING if each and window else FULL for each in slides],
    }


def _llama(file: Settings) -> Config:
    if file.get("expert_count"):
        return _decoder(file, "mixtral") | _experts(file, "num_local_experts", "intermediate_size")
    return _decoder(file, "llama") | {"mlp_bias": file.has_tensor("ffn_up.bias")}


def _qwen35(file: Settings, model_type: str) -> Config:
    config = _decoder(file, model_type, may_be_partial=True)
    sections = file["rope.dimension_sections"][:3]
    config["rope_parameters"] |= {"mrope_section": sections, "mrope_interleaved": True}
    num_blocks = file["block_count"] - file.get("nextn_predict_layers", 0)
    drafting = tuple(f"blk.{n}." for n in range(num_blocks, file["block_count"]))
    file.skip(*(name for name in file.tensors if name.startswith(drafting)))
    period = file.get("full_attention_interval", 4)
    linear = file.get("attention.recurrent_layers", [(n + 1) % period for n in range(num_blocks)])
    return config | {
        "num_hidden_layers": num_blocks,
        "layer_types": ["linear_attention" if each else FULL for each in linear[:num_blocks]],
        "linear_conv_kernel_dim": file["ssm.conv_kernel"],
        "linear_num_key_heads": file["ssm.group_count"],
        "linear_num_value_heads": file["ssm.time_step_rank"],
        "linear_key_head_dim": file["ssm.state_size"],
        "linear_value_head_dim": file["ssm.inner_size"] // file["ssm.time_step_rank"],
    }


def _query_scale(file: Settings, blocks_of_27b: int) -> Config:
    """Only the 27B models of Gemma scale their queries by another size than that of a head."""
    is_27b = file["block_count"] == blocks_of_27b
    share = file["embedding_length"] // file["attention.head_count"]
    return {"query_pre_attn_scalar": share if is_27b else file["attention.key_length"]}


def _gemma2(file: Settings) -> Config:
    caps = {"attn_logit_softcapping": 50.0, "final_logit_softcapping": 30.0}
    config = _decoder(file, "gemma2") | _windows(file, 2, 4096) | _query_scale(file, 46)
    return config | {key: file.get(key, default) for key, default in caps.items()}


def _gemma3(file: Settings, model_type: str) -> Config:
    config = _decoder(file, model_type) | _windows(file, 6)
    local = {"rope_type": "default", "rope_theta": file.get("rope.freq_base_swa", DEFAULT_THETA)}
    return config | {
        "rope_parameters": {FULL: config["rope_parameters"], SLIDING: local},
        "final_logit_softcapping": file.get("final_logit_softcapping") or None,
    }


def _gemma4(file: Settings) -> Config:
    config = _gemma3(file, "gemma4_text")
    head_dim = file["attention.key_length_swa"]
    file.expect("attention.value_length_swa", head_dim)
    file.expect("rope.dimension_count_swa", head_dim)
    full, sliding = map(config["layer_types"].index, (FULL, SLIDING))
    widths, heads = (
        each if isinstance(each, list) else [each] * file["block_count"]
        for each in (config["intermediate_size"], config["num_key_value_heads"])
    )
    if file.get("expert_count"):
        config |= _experts(file, "num_experts", "moe_intermediate_size")
        config |= {"enable_moe_block": True, "top_k_experts": config.pop("num_experts_per_tok")}
    num_shared = file.get("attention.shared_kv_layers", 0)
    for n in range(file["block_count"] - num_shared, file["block_count"]):
        file.skip(*(f"blk.{n}.attn_{part}.weight" for part in ("k", "v", "k_norm")))
    return config | {
        "head_dim": head_dim,
        "global_head_dim": config["head_dim"],
        "num_key_value_heads": heads[sliding],
        "num_global_key_value_heads": heads[full],
        "attention_k_eq_v": not file.has_tensor(
            *(f".{full}.attn_{x}.weight" for x in ("v", "qkv"))
        ),
        "num_kv_shared_layers": num_shared,
        "intermediate_size": widths[0],
        "use_double_wide_mlp": widths[-1] != widths[0],
        "hidden_size_per_layer_input": file["embedding_length_per_layer_input"],
        "vocab_size_per_layer_input": file.tensor("token_embd.weight").shape[0],
    }


def _phi3(file: Settings) -> Config:
    return _decoder(file, "phi3", may_be_partial=True) | {
        "sliding_window": file.get("attention.sliding_window") or None,
        ORIGINAL_LENGTH: file.get("rope.scaling.original_context_length", file["context_length"]),
    }


def _gpt_oss(file: Settings) -> Config:
    config = _decoder(file, "gpt_oss") | _windows(file, 2)
    config["rope_parameters"].setdefault("truncate", False)  # as in the original models
    return config | _experts(file, "num_local_experts", "intermediate_size")


def _minimax_m2(file: Settings) -> Config:
    experts = _experts(file, "num_local_experts", "intermediate_size", SIGMOID)
    return _decoder(file, "minimax_m2", may_be_partial=True) | experts


def _lfm2(file: Settings) -> Config:
    heads = file["attention.head_count_kv"]
    return _decoder(file, "lfm2", "norm_eps") | {
        "num_key_value_heads": max(heads),
        "layer_types": [FULL if each else "conv" for each in heads],
        "conv_L_cache": file["shortconv.l_cache"],
        "block_auto_adjust_ff_dim": False,
    }


def _gpt2(file: Settings) -> Config:
    return {
        "model_type": "gpt2",
        "n_positions": file["context_length"],
        "n_inner": file["feed_forward_length"],
        "n_head": file["attention.head_count"],
        "layer_norm_epsilon": file[EPSILON],
    }


def _bloom(file: Settings) -> Config:
    file.skip("context_length", "feed_forward_length")  # ALiBi has no longest sequence.
    file.expect("attention.head_count_kv", num_heads := file["attention.head_count"])
    return {"model_type": "bloom", "n_head": num_heads, "layer_norm_epsilon": file[EPSILON]}


def _falcon(file: Settings) -> Config:
    config = _decoder(file, "falcon", "layer_norm_epsilon")
    del config["head_dim"]
    num_groups = config.pop("num_key_value_heads")
    has_two = file.has_tensor("attn_norm_2.weight")
    return config | {
        "num_kv_heads": num_groups,
        "ffn_hidden_size": config["intermediate_size"],
        "new_decoder_architecture": has_two or num_groups > 1,
        "num_ln_in_parallel_attn": 2 if has_two else 1,
    }


def _stablelm(file: Settings) -> Config:
    file.skip("use_parallel_residual")  # The converter's default is wrong, so the norms decide.
    config = _decoder(file, "stablelm", "layer_norm_eps", may_be_partial=True)
    is_parallel = not file.has_tensor("ffn_norm.weight")
    return config | {"use_qkv_bias": config["attention_bias"], "use_parallel_residual": is_parallel}


def _mamba(file: Settings) -> Config:
    file.skip("context_length", "feed_forward_length", "attention.head_count")
    file.expect("ssm.dt_b_c_rms", False)
    return {
        "model_type": "mamba",
        "expand": file["ssm.inner_size"] // file["embedding_length"],
        "layer_norm_epsilon": file[RMS_EPSILON],
        **{key: file[f"ssm.{key}"] for key in ("conv_kernel", "state_size", "time_step_rank")},
    }


ARCHITECTURES: dict[str, Callable[[Settings], Config]] = {
    "bloom": _bloom,
    "falcon": _falcon,
    "gemma": lambda file: _decoder(file, "gemma"),
    "gemma2": _gemma2,
    "gemma3": lambda file: _gemma3(file, "gemma3_text") | _query_scale(file, 62),
    "gemma4": _gemma4,
    "gpt-oss": _gpt_oss,
    "gpt2": _gpt2,
    "lfm2": _lfm2,
    "llama": _llama,
    "mamba": _mamba,
    "minimax-m2": _minimax_m2,
    "nemotron": lambda file: _decoder(file, "nemotron", "norm_eps", may_be_partial=True),
    "phi3": _phi3,
    "qwen2": lambda file: _decoder(file, "qwen2"),
    "qwen2moe": lambda file: _decoder(file, "qwen2_moe") | _qwen_experts(file),
    "qwen3": lambda file: _decoder(file, "qwen3"),
    "qwen35": lambda file: _qwen35(file, "qwen3_5_text"),
    "qwen35moe": lambda file: _qwen35(file, "qwen3_5_moe_text") | _qwen_experts(file),
    "qwen3moe": lambda file: _decoder(file, "qwen3_moe") | _qwen_experts(file, norm_topk_prob=True),
    "stablelm": _stablelm,
    "starcoder2": lambda file: _decoder(file, "starcoder2", "norm_epsilon"),
}
