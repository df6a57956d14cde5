"""Finds each parameter among a file's tensors, and undoes the changes of llama.cpp's converter."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from coterie.llm.gguf.file import UnsupportedError
from coterie.llm.gguf.settings import Settings
from coterie.llm.gguf.weight import Weight

# The parameters that the `gguf` package does not map, by the endings of their names.
OTHER_NAMES = {
    "lm_head.weight": "output.weight",
    "experts.gate_up_proj": "blk.{}.ffn_gate_up_exps.weight",
    "experts.gate_up_proj_bias": "blk.{}.ffn_gate_up_exps.bias",
    "experts.down_proj_bias": "blk.{}.ffn_down_exps.bias",
    "e_score_correction_bias": "blk.{}.exp_probs_b.bias",
    "router.scale": "blk.{}.ffn_gate_inp.scale",
    "router.per_expert_scale": "blk.{}.ffn_down_exps.scale",
    "dt_bias": "blk.{}.ssm_dt.bias",
}
# A file or a model can hold these tensors either in one piece or separately.
FUSED = {
    "attn_qkv": ("attn_q", "attn_k", "attn_v"),
    "attn_qkv_gate": ("attn_qkv", "attn_gate"),
    "ssm_beta_alpha": ("ssm_beta", "ssm_alpha"),
}
SHIFTED_NORMS = ("gemma", "gemma2", "gemma3", "nemotron", "qwen35", "qwen35moe")


def find_weights(file: Settings, model: Any) -> list[Weight]:
    """Return where each tensor of an empty model comes from."""
    from transformers.pytorch_utils import Conv1D

    state = model.state_dict()
    names = _stored_names(file, model)
    heights = {stored: len(state[name]) for name, stored in names.items()}
    weights = []
    for name, stored in names.items():
        found, selection = _sources(file, stored, heights)
        sources, role = [*map(file.tensor, found)], _role(stored)
        is_vector = len(sources[0].shape) == 1 or stored.endswith(".bias")
        is_transposed = isinstance(model.get_submodule(name.rpartition(".")[0]), Conv1D)
        is_transposed |= file.architecture == "gpt-oss" and role.endswith("_exps")
        shape = tuple(state[name].shape)
        weight = Weight(name, shape, sources, is_vector, is_transposed and not is_vector, selection)
        _check_shape(weight, found[0])
        weights.append(_restored(weight, role, file.architecture, model.config))
    return weights


def _stored_names(file: Settings, model: Any) -> dict[str, str]:
    from gguf import MODEL_ARCH_NAMES, get_tensor_name_map

    known = {name: each for each, name in MODEL_ARCH_NAMES.items()}
    table = get_tensor_name_map(known[file.architecture], file["block_count"])
    found: dict[Tensor, tuple[str, str]] = {}  # Tied weights are stored under their first name.
    for name, tensor in model.state_dict(keep_vars=True).items():
        block = re.findall(r"\.(\d+)\.", name)
        forms = (name, name.removeprefix(f"{model.base_model_prefix}."))
        options = [
            *(each.format(*block) for end, each in OTHER_NAMES.items() if name.endswith(end)),
            *(table.get_name(form, (".weight", ".bias")) for form in forms),
        ]
        stored = next(filter(None, options), name)
        has_suffix = f"{stored}.weight" in file.tensors
        found.setdefault(tensor, (name, f"{stored}.weight" if has_suffix else stored))
    return dict(found.values())


def _role(stored: str) -> str:
    return re.sub(r"^blk\.\d+\.", "", stored).partition(".")[0]


def _sources(
    file: Settings, stored: str, heights: Mapping[str, int]
) -> tuple[list[str], Tensor | None]:
    """Return the tensors that hold a parameter, and its rows if they also hold others."""
    if stored in file.tensors:
        return [stored], None
    if (role := _role(stored)) == "ffn_gate_up_exps":
        return [stored.replace("gate_up", half) for half in ("gate", "up")], None
    for fused, parts in FUSED.items():
        if role in parts and (whole := stored.replace(role, fused)) in file.tensors:
            sizes = [heights.get(stored.replace(role, part), 0) for part in parts]
            if sum(sizes) == file.tensors[whole].shape[0]:
                return [whole], torch.split(torch.arange(sum(sizes)), sizes)[parts.index(role)]
    return [stored], None


def _check_shape(weight: Weight, stored: str) -> None:
    def squeezed(shape: Sequence[int]) -> list[int]:
        return [size for size in shape if size != 1]

    found = weight.stored_shape
    needed = weight.shape
    if weight.is_transposed:
        needed = (*needed[:-2], needed[-1], needed[-2])
    if squeezed(found) != squeezed(needed) or len({each.shape for each in weight.sources}) > 1:
        raise UnsupportedError(f"the shape {found} instead of {needed} for {stored}")


def _restored(weight: Weight, role: str, architecture: str, config: Any) -> Weight:
    if role == "ssm_a":
        weight = replace(weight, change=lambda values: (-values).log())
    if architecture in SHIFTED_NORMS and weight.name.endswith("norm.weight") and role != "ssm_norm":
        weight = replace(weight, change=lambda values: values - 1)
    if architecture.startswith("qwen35") and role == "ssm_out":
        return replace(weight, inputs=_grouped_heads(torch.arange(weight.shape[1]), config))
    count = weight.stored_shape[-1 if weight.is_vector else -2]
    rows = torch.arange(count) if weight.outputs is None else weight.outputs
    order = _original_order(rows, role, architecture, config)
    return weight if order is None else replace(weight, outputs=order)


def _original_order(rows: Tensor, role: str, architecture: str, config: Any) -> Tensor | None:
    match architecture, role:
        case "llama", "attn_q" | "attn_k":  # llama.cpp rotates neighbours instead of halves.
            return rows.view(-1, config.head_dim // 2, 2).mT.flatten()
        case "gpt-oss", "ffn_gate_up_exps":  # The model alternates between gate and up.
            return rows.view(2, -1).T.flatten()
        case "bloom" | "falcon", "attn_qkv":  # The model keeps queries beside their key and value.
            num_groups = getattr(config, "num_kv_heads", config.num_attention_heads)
            parts = rows[: config.hidden_size], *rows[config.hidden_size :].chunk(2)
            return torch.cat([each.view(num_groups, -1) for each in parts], 1).flatten()
        case "qwen35" | "qwen35moe", "attn_qkv" | "ssm_conv1d":
            start = 2 * config.linear_num_key_heads * config.linear_key_head_dim
            return torch.cat([rows[:start], _grouped_heads(rows[start:], config)])
        case "qwen35" | "qwen35moe", "attn_gate" | "ssm_alpha" | "ssm_beta" | "ssm_a" | "ssm_dt":
            return _grouped_heads(rows, config)
    return None


def _grouped_heads(positions: Tensor, config: Any) -> Tensor:
    """Put the value heads of linear attention that share a key head next to each other."""
    head_dim = len(positions) // config.linear_num_value_heads
    return positions.view(-1, config.linear_num_key_heads, head_dim).transpose(0, 1).flatten()
