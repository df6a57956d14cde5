"""The current model families, as tiny random checkpoints and as full-size configurations.

A tiny checkpoint is the full-size configuration with smaller sizes, so it keeps the family's
features. Its windows are shorter than the prompts of the tests.
"""

# ruff: noqa: C408

from __future__ import annotations

import copy
import re
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
import torch

transformers = pytest.importorskip("transformers", reason="nox -s libraries installs it")

PAD, TURN, END = 0, 1, 2
NUM_TEXT_TOKENS = 259  # three special tokens, and one for each byte
VOCABULARY_SIZE = 288  # The tokens after the text's mark images and audio.
WINDOW = 8
CHAT_TEMPLATE = (
    "{% for m in messages %}<turn>{{ m.role }}: {{ m.content }}<end>{% endfor %}"
    "{% if add_generation_prompt %}<turn>assistant: {% endif %}"
)


@dataclass(frozen=True)
class Family:
    title: str
    architecture: str  # the class that the checkpoint names
    sizes_of: str | None  # the model whose sizes `full` has, or None for the library's defaults
    full: dict[str, Any]  # changes to the library's defaults
    tiny: dict[str, Any]  # changes to `full`
    extra_tensors: dict[str, tuple[int, ...]] = field(default_factory=dict)  # that no module loads
    renamed: tuple[str, str] = ("", "")  # where published names differ from what the library saves
    fuses_experts: bool = False  # in the file, although the library would save them one by one


def sizes(width, ffn, blocks, heads, kv_heads, vocabulary, **others):
    return dict(
        hidden_size=width,
        num_hidden_layers=blocks,
        num_attention_heads=heads,
        num_key_value_heads=kv_heads,
        vocab_size=vocabulary,
        **({"intermediate_size": ffn} if ffn else {}),
        **others,
    )


def small(blocks=4, ffn=48, kv_heads=2, **others):
    tokens = dict(pad_token_id=PAD, bos_token_id=TURN, eos_token_id=END)
    return sizes(32, ffn, blocks, 4, kv_heads, VOCABULARY_SIZE, **tokens, **others)


def rope(theta, kind="default", **others):
    return {"rope_parameters": dict(rope_type=kind, rope_theta=float(theta), **others)}


def yarn(theta, factor, original, **others):
    scaling = dict(factor=factor, original_max_position_embeddings=original, **others)
    return rope(theta, "yarn", **scaling) | {"max_position_embeddings": int(factor * original)}


def longrope(num_factors):
    long = [1.0 + n for n in range(num_factors)]
    factors = dict(short_factor=[1.0] * num_factors, long_factor=long)
    return rope(1e4, "longrope", partial_rotary_factor=0.75, **factors)


def mrope(*sections, **others):
    return rope(1e7, mrope_section=list(sections), mrope_interleaved=True, **others)


S, F, L = "sliding_attention", "full_attention", "linear_attention"
NEMOTRON_BLOCKS = {"M": L, "E": "moe", "*": F, "-": "mlp"}
NEMOTRON_3_NANO = "MEMEM*EMEMEM*EMEMEM*EMEMEM*EMEMEM*EMEMEMEM*EMEMEMEME"
TIED, UNTIED = {"tie_word_embeddings": True}, {"tie_word_embeddings": False}
EXPERTS = dict(num_experts=4, num_experts_per_tok=2, moe_intermediate_size=16)
SHARED_EXPERTS = dict(EXPERTS, shared_expert_intermediate_size=24)
DELTA_NET = dict(
    head_dim=32,
    linear_key_head_dim=8,
    linear_value_head_dim=12,
    linear_num_key_heads=2,
    linear_num_value_heads=4,
    layer_types=[L, F, L, F],
)
LATENT = small(
    kv_heads=4,
    kv_lora_rank=16,
    q_lora_rank=24,
    qk_rope_head_dim=8,
    qk_nope_head_dim=12,
    v_head_dim=16,
    n_routed_experts=8,
    num_experts_per_tok=2,
    moe_intermediate_size=16,
)
MTP = {"mtp.fc.weight": (32, 64), "mtp.layers.0.self_attn.q_proj.weight": (256, 32)}
MTP_BLOCK = {"model.layers.4.eh_proj.weight": (32, 64), "model.layers.4.enorm.weight": (32,)}
TINY_ENCODER = dict(
    hidden_size=16, intermediate_size=24, num_hidden_layers=2, num_attention_heads=2, patch_size=4
)
QWEN_VISION = dict(
    vision_config=dict(
        depth=2,
        hidden_size=16,
        intermediate_size=24,
        num_heads=2,
        patch_size=4,
        out_hidden_size=32,
        num_position_embeddings=16,
    ),
    image_token_id=280,
    video_token_id=281,
    vision_start_token_id=282,
    vision_end_token_id=283,
)
QWEN_ROPE, TINY_QWEN_ROPE = mrope(11, 11, 10, partial_rotary_factor=0.25), mrope(2, 1, 1)
QWEN_MTP = dict(QWEN_ROPE, mtp_num_hidden_layers=1, max_position_embeddings=262144)
GEMMA4_VISION = dict(
    vision_config=dict(TINY_ENCODER, num_key_value_heads=2, head_dim=8, position_embedding_size=64),
    image_token_id=280,
    video_token_id=281,
    boi_token_id=282,
    eoi_token_id=283,
    audio_token_id=284,
    boa_token_id=285,
    eoa_token_index=286,
)
GEMMA4_LARGE = dict(
    hidden_size_per_layer_input=0,
    attention_k_eq_v=True,
    sliding_window=1024,
    final_logit_softcapping=30.0,
    use_bidirectional_attention="vision",
)
GEMMA4_LARGE_VISION = dict(
    hidden_size=1152,
    intermediate_size=4304,
    num_hidden_layers=27,
    num_attention_heads=16,
    num_key_value_heads=16,
    head_dim=72,
    standardize=True,
)
GEMMA4_TINY = small(
    head_dim=8,
    global_head_dim=16,
    num_global_key_value_heads=1,
    sliding_window=WINDOW,
    layer_types=[S, F, S, F],
)
SHARED_KEYS = small(
    blocks=6,
    head_dim=8,
    sliding_window=WINDOW,
    layer_types=[S, F] * 3,
    num_kv_shared_layers=2,
    hidden_size_per_layer_input=8,
    vocab_size_per_layer_input=VOCABULARY_SIZE,
)

FAMILIES = {
    "llama3.2": Family(
        "Llama 3.2",
        "LlamaForCausalLM",
        "Llama-3.2-3B",
        sizes(3072, 8192, 28, 24, 8, 128256, head_dim=128, max_position_embeddings=131072, **TIED)
        | rope(
            5e5,
            "llama3",
            factor=32.0,
            low_freq_factor=1.0,
            high_freq_factor=4.0,
            original_max_position_embeddings=8192,
        ),
        small(head_dim=8),
    ),
    "qwen3": Family(
        "Qwen3",
        "Qwen3ForCausalLM",
        "Qwen3-8B",
        sizes(4096, 12288, 36, 32, 8, 151936, head_dim=128, **rope(1e6)),
        small(head_dim=16),
    ),
    "qwen3-moe": Family(
        "Qwen3-MoE",
        "Qwen3MoeForCausalLM",
        "Qwen3-30B-A3B",
        dict(num_hidden_layers=48, head_dim=128, norm_topk_prob=True, **rope(1e6)),
        small(head_dim=16, **EXPERTS),
    ),
    "phi4": Family(
        "Phi-4",
        "Phi3ForCausalLM",
        "Phi-4-mini",
        sizes(3072, 8192, 32, 24, 8, 200064, max_position_embeddings=131072, **longrope(48), **TIED)
        | dict(sliding_window=262144),
        small(**longrope(3)),
    ),
    "qwen3-next": Family(
        "Qwen3-Next",
        "Qwen3NextForCausalLM",
        None,
        {},
        small(**DELTA_NET, **SHARED_EXPERTS),
        MTP,
    ),
    "lfm2": Family(
        "LFM2",
        "Lfm2ForCausalLM",
        "LFM2-1.2B",
        sizes(2048, 12288, 16, 32, 8, 65536, full_attn_idxs=[2, 5, 8, 10, 12, 14]),
        small(full_attn_idxs=[2], block_multiple_of=8),
    ),
    "deepseek-v3": Family(
        "DeepSeek-V3",
        "DeepseekV3ForCausalLM",
        None,
        yarn(1e4, 40.0, 4096, beta_fast=32.0, beta_slow=1.0, mscale=1.0, mscale_all_dim=1.0),
        dict(LATENT, n_group=2, topk_group=1, first_k_dense_replace=1),
        MTP_BLOCK,
    ),
    "glm4.7-flash": Family("GLM-4.7-Flash", "Glm4MoeLiteForCausalLM", None, {}, LATENT, MTP_BLOCK),
    "gemma3": Family(
        "Gemma 3 with vision",
        "Gemma3ForConditionalGeneration",
        "gemma-3-4b",
        dict(
            text_config=sizes(2560, 10240, 34, 8, 4, 262208, sliding_window=1024)
            | dict(rope_scaling=dict(rope_type="linear", factor=8.0)),
            vision_config=dict(
                hidden_size=1152,
                intermediate_size=4304,
                num_hidden_layers=27,
                num_attention_heads=16,
                image_size=896,
                patch_size=14,
                vision_use_head=False,
            ),
        ),
        dict(
            text_config=small(
                head_dim=16, query_pre_attn_scalar=16, sliding_window=WINDOW, layer_types=[S, F] * 2
            ),
            vision_config=dict(TINY_ENCODER, image_size=16),
            mm_tokens_per_image=4,
            image_token_index=280,
            boi_token_index=282,
            eoi_token_index=283,
        ),
        renamed=("vision_tower.", "vision_tower.vision_model."),
    ),
    "qwen3.5": Family(
        "Qwen3.5",
        "Qwen3_5ForConditionalGeneration",
        None,
        dict(text_config=QWEN_MTP, vision_config=dict(out_hidden_size=4096)),
        dict(QWEN_VISION, text_config=small(**DELTA_NET, **TINY_QWEN_ROPE)),
        MTP,
    ),
    "qwen3.5-moe": Family(
        "Qwen3.5-MoE",
        "Qwen3_5MoeForConditionalGeneration",
        None,
        dict(text_config=QWEN_MTP, vision_config=dict(out_hidden_size=2048)),
        dict(
            QWEN_VISION,
            text_config=small(ffn=None, **DELTA_NET, **SHARED_EXPERTS, **TINY_QWEN_ROPE),
        ),
        MTP,
        fuses_experts=True,
    ),
    "qwen4": Family(
        "Qwen4",
        "Qwen4ExpForConditionalGeneration",
        None,
        dict(
            # The defaults switch off the n-gram embeddings and the indexer.
            text_config=dict(
                QWEN_MTP,
                eos_token_id=248044,
                ple_layer_ids=[2],
                indexer_n_heads=4,
                indexer_kv_heads=1,
                indexer_head_dim=128,
                indexer_budget=2048,
                indexer_compress_ratio=4,
            ),
            vision_config=dict(out_hidden_size=2048),
        ),
        dict(
            QWEN_VISION,
            text_config=small(ffn=None, **DELTA_NET, **SHARED_EXPERTS, **TINY_QWEN_ROPE)
            | dict(
                hc_count=2,
                hc_lowrank=8,
                ple_layer_ids=[3],
                heads_per_ngram=2,
                ngram_vocab_size_base=100,
                make_ngram_vocab_size_divisible_by=8,
                split_ngram_parts=4,
                indexer_n_heads=32,  # Fewer would give scores of exactly 0, and thus ties.
                indexer_head_dim=16,
                indexer_budget=WINDOW,
                indexer_compress_ratio=2,
            ),
        ),
        MTP,
    ),
    "gemma4-e": Family(
        "Gemma 4 E",
        "Gemma4ForConditionalGeneration",
        "gemma-4-E2B",
        dict(
            text_config=sizes(1536, 6144, 35, 8, 1, 262144, layer_types=[S, S, S, S, F] * 7)
            | dict(num_kv_shared_layers=20, use_double_wide_mlp=True, final_logit_softcapping=30.0),
            vision_config=dict(use_clipped_linears=True),
            audio_config={},
        ),
        dict(
            GEMMA4_VISION,
            text_config=dict(SHARED_KEYS, global_head_dim=16),
            audio_config=dict(
                hidden_size=16,
                num_hidden_layers=1,
                num_attention_heads=2,
                subsampling_conv_channels=[8, 4],
                output_proj_dims=24,
            ),
        ),
        {"model.language_model.layers.4.self_attn.k_proj.weight": (16, 32)},
    ),
    "gemma4": Family(
        "Gemma 4 dense",
        "Gemma4ForConditionalGeneration",
        "gemma-4-31B",
        dict(
            text_config=sizes(5376, 21504, 60, 32, 16, 262144, num_global_key_value_heads=4)
            | GEMMA4_LARGE,
            vision_config=GEMMA4_LARGE_VISION,
        ),
        dict(GEMMA4_VISION, text_config=GEMMA4_TINY),
    ),
    "gemma4-moe": Family(
        "Gemma 4 MoE",
        "Gemma4ForConditionalGeneration",
        "gemma-4-26B-A4B",
        dict(
            text_config=sizes(2816, 2112, 30, 16, 8, 262144, num_global_key_value_heads=2)
            | dict(enable_moe_block=True, num_experts=128, top_k_experts=8)
            | dict(GEMMA4_LARGE, moe_intermediate_size=704),
            vision_config=GEMMA4_LARGE_VISION,
        ),
        dict(
            GEMMA4_VISION,
            text_config=dict(GEMMA4_TINY, num_experts=4, top_k_experts=2, moe_intermediate_size=16),
        ),
    ),
    "gemma3n": Family(
        "Gemma 3n, text only",
        "Gemma3nForCausalLM",
        None,
        {},
        dict(SHARED_KEYS, laurel_rank=4, activation_sparsity_pattern=[0.95] * 2 + [0.0] * 4),
    ),
    "mistral3": Family(
        "Mistral 3",
        "Mistral3ForConditionalGeneration",
        None,
        dict(
            UNTIED,
            text_config=dict(model_type="ministral3"),
            vision_config=dict(
                model_type="pixtral", hidden_size=1024, image_size=1540, patch_size=14
            ),
        ),
        dict(
            # Queries are scaled by their position, in steps of the original context.
            text_config=small(head_dim=16, **yarn(1e6, 256.0, 16, llama_4_scaling_beta=0.1)),
            vision_config=dict(TINY_ENCODER, head_dim=8, image_size=32),
            image_token_index=280,
        ),
    ),
    "qwen3-vl": Family(
        "Qwen3-VL",
        "Qwen3VLForConditionalGeneration",
        "Qwen3-VL-8B",
        dict(
            text_config=sizes(4096, 12288, 36, 32, 8, 151936, **mrope(24, 20, 20)),
            vision_config=dict(out_hidden_size=4096),
        ),
        dict(
            QWEN_VISION,
            text_config=small(head_dim=16, **mrope(4, 2, 2)),
            vision_config=dict(QWEN_VISION["vision_config"], deepstack_visual_indexes=[0]),
        ),
    ),
    "muse-glimmer": Family(
        "Muse Glimmer",
        "MuseGlimmerForConditionalGeneration",
        None,
        {},
        dict(
            text_config=small(head_dim=16, sliding_window=WINDOW, output_multiplier=2.0),
            vision_config=dict(TINY_ENCODER, pos_emb_height=4, pos_emb_width=4),
            out_hidden_size=64,
            projector_hidden_size=24,
            image_token_id=280,
            video_token_id=281,
        ),
    ),
    "granite4": Family(
        "Granite 4 hybrid",
        "GraniteMoeHybridForCausalLM",
        "granite-4.0-h-tiny",
        sizes(1536, 512, 40, 12, 4, 100352, layer_types=([L] * 5 + [F] + [L] * 4) * 4, **TIED)
        | dict(num_local_experts=64, num_experts_per_tok=6, max_position_embeddings=131072)
        | dict(mamba_n_heads=48, mamba_d_state=128, position_embedding_type="nope")
        | dict(embedding_multiplier=12.0, residual_multiplier=0.22, logits_scaling=6.0)
        | dict(attention_multiplier=0.0078125),
        small(ffn=16, layer_types=[L, L, F, L], num_local_experts=4, num_experts_per_tok=2)
        | dict(mamba_n_heads=8, mamba_d_head=8, mamba_d_state=8, mamba_chunk_size=16)
        | dict(shared_intermediate_size=24, attention_multiplier=0.25, embedding_multiplier=1.5)
        | dict(residual_multiplier=0.8, logits_scaling=0.8),
    ),
    "nemotron-h": Family(
        "Nemotron-H",
        "NemotronHForCausalLM",
        "Nemotron-3-Nano-30B-A3B",
        dict(
            layers_block_type=[NEMOTRON_BLOCKS[each] for each in NEMOTRON_3_NANO],
            hidden_size=2688,
            intermediate_size=1856,
            num_key_value_heads=2,
            mamba_num_heads=64,
            n_routed_experts=128,
            num_experts_per_tok=6,
            moe_intermediate_size=1856,
            moe_shared_expert_intermediate_size=3712,
            routed_scaling_factor=2.5,
            max_position_embeddings=262144,
        ),
        small(blocks=6, head_dim=16, layers_block_type=[NEMOTRON_BLOCKS[e] for e in "ME*-ME"])
        | dict(mamba_num_heads=6, mamba_head_dim=8, ssm_state_size=8, n_groups=2, chunk_size=16)
        | dict(n_routed_experts=4, num_experts_per_tok=2, moe_intermediate_size=16)
        | dict(moe_shared_expert_intermediate_size=24),
        MTP,
    ),
    "gpt-oss": Family(
        "gpt-oss",
        "GptOssForCausalLM",
        None,
        {},
        small(ffn=32, head_dim=16, sliding_window=WINDOW)
        | dict(num_local_experts=4, num_experts_per_tok=2),
    ),
}


def family_config(name: str, full_size: bool = False) -> Any:
    family = FAMILIES[name]
    settings = family.full if full_size else merged(family.full, family.tiny)
    config_class = getattr(transformers, family.architecture).config_class
    return config_class(**copy.deepcopy(settings), architectures=[family.architecture])


def save_family(
    name: str, folder: str | Path, dtype: torch.dtype = torch.float32, **changes: Any
) -> Path:
    """Save a family's tiny checkpoint with its tokenizer. `changes` apply to its configuration."""
    from safetensors.torch import load_file, save_file

    family, folder = FAMILIES[name], Path(folder)
    model_class = getattr(transformers, family.architecture)
    settings = copy.deepcopy(merged(merged(family.full, family.tiny), changes))
    options = {"save_original_format": not family.fuses_experts}
    save_random(model_class, model_class.config_class(**settings), folder, dtype, **options)
    file, generator = folder / "model.safetensors", torch.Generator().manual_seed(0)
    tensors = {k.replace(*family.renamed, 1): v.clone() for k, v in load_file(file).items()}
    for key, shape in family.extra_tensors.items():
        tensors.setdefault(key, torch.randn(shape, generator=generator).to(dtype))
    save_file(tensors, file, {"format": "pt"})
    return folder


def save_full_size_config(name: str, folder: str | Path) -> Path:
    """Save a family's full-size configuration, without weights or a tokenizer."""
    config = family_config(name, full_size=True)
    config.dtype = torch.bfloat16
    config.save_pretrained(folder)
    return Path(folder)


def save_random(
    model_class: Any, config: Any, folder: Path, dtype: torch.dtype = torch.float32, **options: Any
) -> None:
    with torch.random.fork_rng():
        torch.manual_seed(0)
        model = model_class(config)
        randomize(model)
    model.to(dtype).save_pretrained(folder, **options)
    make_tokenizer().save_pretrained(folder)


@torch.no_grad()
def randomize(model: Any) -> None:
    """Draw weights for which every layer matters, and for which greedy tokens vary.

    The library's initial weights are so small that a model repeats one token, and their zeros and
    ones hide a bias or a norm that was not loaded.
    """
    embeddings = {m.weight for m in model.modules() if isinstance(m, torch.nn.Embedding)}
    stored = model.state_dict().keys()
    buffers = [each for each in model.named_buffers() if each[0] in stored and each[1].ndim < 2]
    for key, value in (*model.named_parameters(), *buffers):
        if not value.is_floating_point() or not value.numel():
            continue
        if re.fullmatch(r"\D*(norm|norm_f|ln_f)\.weight", key):
            # With scales of both signs in the last norm, a tied head does not repeat its input.
            value.add_(torch.randn_like(value) - 1)
        elif value.squeeze().ndim < 2:
            value.add_(0.1 * torch.randn_like(value))
        else:
            value.normal_(std=0.1 if value in embeddings else min(0.3, value.shape[-1] ** -0.5))


def make_tokenizer() -> Any:
    """Return a tokenizer with one token for each byte, and with a chat template."""
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers

    words = ["<pad>", "<turn>", "<end>", *sorted(pre_tokenizers.ByteLevel.alphabet())]
    core = Tokenizer(models.BPE({word: n for n, word in enumerate(words)}, []))
    core.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    core.decoder = decoders.ByteLevel()
    return transformers.PreTrainedTokenizerFast(
        tokenizer_object=core,
        pad_token="<pad>",
        bos_token="<turn>",
        eos_token="<end>",
        chat_template=CHAT_TEMPLATE,
    )


def merged(settings: dict[str, Any], changes: dict[str, Any]) -> dict[str, Any]:
    nested = {
        key: merged(settings[key], value)
        for key, value in changes.items()
        if isinstance(value, dict) and isinstance(settings.get(key), dict)
    }
    return {**settings, **changes, **nested}
