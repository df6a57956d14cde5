"""Builds a tiny random checkpoint of any causal language model in transformers.

It shares no code with Coterie's own tiny copies, so that a mistake in those cannot hide a model.
"""

# ruff: noqa: C408

from __future__ import annotations

import copy
import dataclasses
import re
from pathlib import Path
from typing import Any

import torch

from tests.libraries.families import (
    END,
    PAD,
    TURN,
    VOCABULARY_SIZE,
    WINDOW,
    F,
    L,
    S,
    merged,
    save_random,
    transformers,
)

MAX_PARAMS = 30_000_000
NUM_BLOCKS, WIDTH, NUM_HEADS, HEAD_SIZE = 4, 64, 4, 16
BLOCKS = r"(num_hidden_layers|n_layers?|num_layers|(num_)?(de|en)coder_layers|depth|num_blocks)"
SIZES = {  # The first pattern that matches a key decides. A smaller default is kept.
    r"(.*_)?vocab_size(_per_layer_input)?": VOCABULARY_SIZE,
    r"hidden_size_per_layer_input|.*_lora_rank|.*_low_?rank|laurel_rank": 16,
    r"(.*_)?(hidden_size|embed_dim|d_model|embedding_(size|dim))|n_embd|emb_dim|hidden_dim": WIDTH,
    r"word_embed_proj_dim|projection_dim|lru_width|output_proj_dims": WIDTH,
    r".*(intermediate_size|ffn_dim|ffn_hidden_size).*|n_inner|d_inner|dff|d_ff|dim_ff": 32,
    r"index(er)?_n_heads": 32,  # Fewer give scores of exactly 0, and `topk` breaks ties by length.
    r"mamba_(n|num)_heads|n_mamba_heads": 8,
    r".*(key_value|kv|key)_n?_?heads|num_query_groups": 2,
    r".*heads|n_head": NUM_HEADS,
    r"qk_(rope|nope)_head_dim|rotary_dim": 8,
    r".*(head_dim|d_head|headdim|head_size)|dim_head|kv_channels": HEAD_SIZE,
    r".*(d_state|state_size)|(mamba_)?chunk_size": 16,
    r".*(experts_per_tok(en)?|top_?k_experts)|moe_(top_?)?k": 2,
    r".*(num|n)_(local_|routed_)?experts?|zero_expert_num": 4,
    r"n_group|num_expert_group|topk_group|first_k_dense_replace|num_dense_layers": 1,
    r"(.*_)?(sliding_window(_size)?|window_size)|attention_chunk_size|index_topk": WINDOW,
    BLOCKS: NUM_BLOCKS,
}
ENCODER_DECODERS = (
    "florence2",
    "pix2struct",
    "pp_formulanet",
    "t5gemma2",
    "udop",
    "vision-encoder-decoder",
)
TOKENS = {"pad": PAD, "bos": TURN, "eos": END}

# The settings that the rules above get wrong, by the type of a configuration or of a part of one.
HEADS = dict(head_dim=HEAD_SIZE, num_key_value_heads=2)
ROUTED = dict(n_routed_experts=4, num_experts_per_tok=2, n_shared_experts=1)
SHARING = dict(layer_types=[S, F] * 3, num_hidden_layers=6, num_kv_shared_layers=2)
MARKERS = dict(vision_start_token_id=270)
SMALL_VQ = dict(base_channels=32, latent_channels=32, channel_multiplier=[1], num_res_blocks=1)
INDEXER = dict(indexer_n_heads=32, indexer_kv_heads=1, indexer_head_dim=16, indexer_budget=WINDOW)
IMAGE_WORDS = {"<image>": 280, "<|extra_200|>": 281, "IMGIMGAZ": 282, "<|visual token 0|>": 283}


def sections(*sizes):
    return {"rope_parameters": {"mrope_section": list(sizes)}}


CHANGES: dict[str, dict[str, Any]] = {
    "apertus1p5": dict(image_token_offset=272, audio_token_offset=276),
    "apertus1p5_vision_tokenizer": dict(SMALL_VQ, codebook_size=4),
    "wavtokenizer_encoder": dict(codebook_dim=WIDTH, codebook_size=4, num_filters=2),
    "axk2": dict(index_n_heads=32),
    "bamba": dict(attn_layer_indices=[1, 3]),
    "blt": dict(encoder_hash_byte_group_vocab=50),
    "blt_local_encoder": dict(hidden_size_global=WIDTH),
    "blt_local_decoder": dict(hidden_size_global=WIDTH),
    "chameleon": dict(vocabulary_map=IMAGE_WORDS, vq_config=SMALL_VQ),
    "cohere_compass_text": dict(
        layer_types=[S, F] * 2,
        rope_parameters={
            S: dict(rope_type="default", rope_theta=1e4, mrope_section=[3, 3, 2]),
            F: None,
        },
    ),
    "dbrx": dict(attn_config=dict(rope_theta=1e4, clip_qkv=8.0)),
    "deepseek_ocr2_text": dict(ROUTED, mlp_layer_types=["dense"] + ["sparse"] * 3),
    "deepseek_ocr2_sam_vision_model": dict(downsample_channels=[16, WIDTH], mlp_dim=32),
    "deepseek_v2": ROUTED,
    "diffusion_gemma_text": dict(num_experts=4, top_k_experts=2, moe_intermediate_size=16),
    "doge": dict(keep_window_size=2048),  # Equal tokens have equal scores.
    "dory": dict(layer_types=[S, F] * 2, n_input_layers=1, n_recurrent_layers=2, n_output_layers=1),
    "dots1": dict(ROUTED, first_k_dense_replace=1),
    "dots3_note_text": dict(per_layer_config={}),
    "dots3_note_vision_encoder": dict(
        adapter_in_dim=WIDTH, adapter_out_dim=WIDTH, per_layer_config={}
    ),
    "dots3_note_audio_encoder": dict(adapter_input_size=WIDTH, adapter_out_dim=WIDTH),
    "emu3": dict(vocabulary_map=IMAGE_WORDS, vq_config=dict(SMALL_VQ, codebook_size=16)),
    "ernie4_5_vl_moe_text": dict(sections(3, 3, 2), moe_intermediate_size=[32, 16]),
    "falcon_h1": dict(mamba_d_ssm=WIDTH),
    "gemma3n_text": dict(SHARING, intermediate_size=32, activation_sparsity_pattern=[0.0] * 6),
    "glm4v_text": sections(2, 3, 3),
    "glm4v_moe_text": sections(2, 1, 1),
    "glm5_next_text": dict(index_kpool=2),
    "glm_ocr_text": sections(2, 3, 3),
    "gpt_neo": dict(attention_types=[[["global", "local"], 2]]),
    "granite4_vision": dict(
        deepstack_layer_map=[[-1, 0]], downsample_rate="1/1", spatial_target_layers=[0, 1, 2, 3]
    ),
    "granitemoehybrid": dict(layer_types=[L, F] * 2),
    "hrm_text": dict(num_layers_per_stack=None, num_hidden_layers=2, L_cycles=2),
    "hunyuan_v1_dense": HEADS,
    "hunyuan_v1_moe": dict(HEADS, num_experts=4, moe_topk=2),
    "hunyuan_vl_text": dict(HEADS, **sections(2, 2, 2, 2)),
    "hy_v4_vl_text": sections(2, 1, 1),
    "inkling_text": dict(moe_intermediate_size=32),
    "inkling_vision": dict(patch_size=4, num_hidden_layers=2),
    "jamba": dict(attn_layer_period=2, attn_layer_offset=1),
    "janus_vqgan": dict(SMALL_VQ, num_embeddings=16),
    "lfm2_moe": dict(layer_types=["conv", F] * 2),
    "longcat_flash": dict(head_dim=8, qk_head_dim=16, num_layers=2),
    "mamba2": dict(num_heads=8, n_groups=2),
    "ministral": HEADS,
    "molmo2_adapter": dict(vision_feature_layer=[1, 0]),
    "muse_spark": dict(projector_hidden_size=32),
    "muse_spark_audio": dict(hidden_sizes=[8, 8]),
    "nemotron": HEADS,
    "paddleocr_vl_text": sections(2, 3, 3),
    "qwen2_5_omni_thinker": MARKERS,
    "qwen2_5_omni_text": sections(2, 3, 3),
    "qwen2_5_vl_text": sections(2, 3, 3),
    "qwen2_vl_text": sections(2, 3, 3),
    "qwen3_omni_moe_thinker": MARKERS,
    "qwen4_exp_text": dict(INDEXER, indexer_compress_ratio=2),
    "reformer": dict(axial_pos_embds=False, attn_layers=["local"] * 4, num_hidden_layers=4),
    "step3p5": dict(sliding_window=WINDOW),
    "xlstm": dict(hidden_size=128, embedding_dim=128, chunk_size=16),
    "xmod": dict(default_language="en_XX"),
    "youtu": dict(pad_token_id=None),  # Otherwise `from_pretrained` erases a stored embedding.
    "zamba": dict(
        layers_block_type=[L, "hybrid"] * 2, attention_hidden_size=2 * WIDTH, attention_head_dim=32
    ),
}


class CannotBuild(Exception):
    """Plain transformers cannot build, save, load or run a tiny model of this type."""


def architectures() -> dict[str, str]:
    """Return the class of each causal language model by its type, with the multimodal ones."""
    names = transformers.models.auto.modeling_auto
    multimodal = names.MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING_NAMES
    classes = {**names.MODEL_FOR_CAUSAL_LM_MAPPING_NAMES, **multimodal}
    return {kind: name for kind, name in sorted(classes.items()) if kind not in ENCODER_DECODERS}


def save_architecture(kind: str, folder: str | Path) -> Path:
    """Save a tiny checkpoint with its tokenizer, or raise CannotBuild."""
    try:
        model_class = getattr(transformers, architectures()[kind])
        config = tiny_config(kind)
        with torch.device("meta"):
            num_params = model_class(copy.deepcopy(config)).num_parameters()
        assert num_params <= MAX_PARAMS, f"it keeps {num_params:,} parameters"
        save_random(model_class, config, Path(folder))
        _run(model_class, folder)
    except Exception as error:
        raise CannotBuild(f"{type(error).__name__}: {' '.join(str(error).split()):.300}") from error
    return Path(folder)


def tiny_config(kind: str) -> Any:
    config_class = transformers.CONFIG_MAPPING[kind]
    return config_class(**_settings(config_class()))


def _settings(config: Any, is_text: bool = True) -> dict[str, Any]:
    """Return the arguments of a tiny configuration. Derived values are left to the library."""
    values = config.to_dict()
    defaults = {each.name: each.default for each in dataclasses.fields(config)}
    aliases = {
        name: values[alias] for name, alias in config.attribute_map.items() if alias in values
    }
    values |= {name: value for name, value in aliases.items() if name in defaults}
    num_blocks = next((v for k, v in values.items() if re.fullmatch(BLOCKS, k)), None)
    num_blocks = num_blocks or len(values.get("layer_types") or ())
    per_block = {k: v for k, v in values.items() if isinstance(v, list) and len(v) == num_blocks}
    kept = _kept_blocks(per_block, num_blocks) if is_text else [0, -1][: num_blocks or 0]
    settings = {}
    for key, value in values.items():
        if key not in defaults or key == "per_layer_config" or value is None:
            continue
        if isinstance(value, dict) and key in config.sub_configs:
            is_decoder = bool(re.search("text|language|llm|decoder", key))
            settings[key] = _settings(getattr(config, key), is_decoder)
            settings[key] |= {"model_type": value["model_type"]} if value.get("model_type") else {}
        elif key in per_block and num_blocks > 2:
            settings[key] = [_shrunk(key, value[n]) for n in kept]
        elif re.fullmatch(BLOCKS, key) and type(value) is int:
            settings[key] = min(value, len(kept))
        else:
            settings[key] = _shrunk(key, value)
    if "kv_lora_rank" in settings or _has_one_key_per_query(values):
        settings |= {"num_key_value_heads": NUM_HEADS} if "num_key_value_heads" in defaults else {}
    if "is_decoder" in defaults and is_text:
        settings["is_decoder"] = True
    if "pad_token_id" in defaults and is_text:
        settings["pad_token_id"] = PAD
    for number, key in enumerate(k for k in settings if _is_marker(k, settings[k])):
        settings[key] = VOCABULARY_SIZE - 1 - number
    return merged(settings, copy.deepcopy(CHANGES.get(config.model_type, {})))


def _kept_blocks(per_block: dict[str, list[Any]], num_blocks: int) -> list[int]:
    """Choose a few blocks, among them the first of every kind."""
    kinds = [str([each[n] for each in per_block.values()]) for n in range(num_blocks)]
    kept = sorted({kinds.index(kind) for kind in kinds})[: 2 * NUM_BLOCKS]
    for number in (num_blocks - 1, *range(num_blocks)):
        if len(kept) < min(NUM_BLOCKS, num_blocks) and number not in kept:
            kept.append(number)
    return sorted(kept)


def _shrunk(key: str, value: Any) -> Any:
    if key.removesuffix("_token_id") in TOKENS:
        return TOKENS[key.removesuffix("_token_id")]
    if isinstance(value, float) and re.search("drop|jitter", key):
        return 0.0
    if key == "mrope_section":
        return [2, 3, 3]
    if isinstance(value, dict):
        return {name: _shrunk(str(name), each) for name, each in value.items()}
    if type(value) is not int:
        return value
    if key == "vocab_size":
        return VOCABULARY_SIZE
    return min(value, next((n for keys, n in SIZES.items() if re.fullmatch(keys, key)), value))


def _has_one_key_per_query(values: dict[str, Any]) -> bool:
    return values.get("num_key_value_heads", 0) == values.get("num_attention_heads")


def _is_marker(key: str, value: Any) -> bool:
    is_token = re.search("token_(id|index)$", key) and key.removesuffix("_token_id") not in TOKENS
    return bool(is_token) and type(value) is int


def _run(model_class: Any, folder: str | Path) -> None:
    model, report = model_class.from_pretrained(folder, output_loading_info=True)
    assert not report["missing_keys"], f"it does not load {min(report['missing_keys'])}"
    tokens = torch.arange(10, 40)[None]
    with torch.no_grad():
        inputs = dict(input_ids=tokens, attention_mask=torch.ones_like(tokens))
        assert model(**inputs, use_cache=False).logits.isfinite().all(), "its logits are not finite"
        model.generate(**inputs, max_new_tokens=3, do_sample=False)
