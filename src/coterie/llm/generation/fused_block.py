"""Computes the transformer block of Llama and its relatives on the CPU with few calls to torch.

For a small model that decodes, the overhead of the calls takes almost as long as the matrix
products. This block joins the projections that share an input, and works in place. It serves the
models that `CompiledBlocks` cannot compute, such as those with several adapters.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from coterie.llm.generation.linear import FastLinear, linear_weights
from coterie.machine.dependencies.torch_internals import has_forward_hooks

# `FusedBlock` repeats the arithmetic of these classes. All other blocks run their own code.
BLOCKS = ("LlamaDecoderLayer", "MistralDecoderLayer", "Qwen2DecoderLayer", "Qwen3DecoderLayer")
PROJECTIONS = (
    *(f"self_attn.{name}_proj" for name in "qkvo"),
    *(f"mlp.{name}_proj" for name in ("gate", "up", "down")),
)


def fuse_blocks(blocks: Iterable[nn.Module]) -> None:
    """Make every block that has the standard structure use `FusedBlock` for packed batches."""
    for block in filter(can_fuse, blocks):
        if "forward" not in vars(block):
            block.forward = FusedBlock(block)


class FusedBlock:
    """Replaces the `forward` method of a block. Ordinary calls still go to the original."""

    def __init__(self, block: Any) -> None:
        attention = block.self_attn
        config = block.self_attn.config
        self._block = weakref.ref(block)  # A cycle would keep a replaced model in memory.
        self._original = type(block).forward
        self._layer = attention.layer_idx
        self._scale = attention.scaling
        self._head_size = attention.head_dim
        num_queries = config.num_attention_heads
        num_keys = config.num_key_value_heads
        self._head_counts = [num_queries, 2 * num_keys]
        self._num_rotated = num_queries + num_keys
        self._qkv = _join(attention, "q_proj", "k_proj", "v_proj")
        self._output = _join(attention, "o_proj")
        self._gate_up = _join(block.mlp, "gate_proj", "up_proj")
        self._down = _join(block.mlp, "down_proj")
        # The norms also apply the scale of the packed matrix that follows them.
        epsilon = config.rms_norm_eps
        self._first_norm = _RmsNorm(block.input_layernorm.weight, epsilon, self._qkv.scale)
        weight_H = block.post_attention_layernorm.weight
        self._second_norm = _RmsNorm(weight_H, epsilon, self._gate_up.scale)
        self._head_norm = None
        if hasattr(attention, "q_norm"):
            rows = [attention.q_norm.weight] * num_queries + [attention.k_norm.weight] * num_keys
            self._head_norm = _RmsNorm(torch.stack(rows), epsilon)

    def __call__(self, hidden_1TH: Tensor, *args: Any, **options: Any) -> Any:
        batch = options.get("packed_batch")
        if batch is None:
            return self._original(self._block(), hidden_1TH, *args, **options)
        hidden_TH = hidden_1TH[0]
        attended = self._attend(self._first_norm(hidden_TH), batch, options["position_embeddings"])
        hidden_TH.add_(self._output.unscaled(attended), alpha=self._output.scale)
        gate, up = self._gate_up.unscaled(self._second_norm(hidden_TH)).chunk(2, 1)
        hidden_TH.add_(self._down.unscaled(functional.silu(gate).mul_(up)), alpha=self._down.scale)
        return hidden_1TH

    def _attend(self, normed_TH: Tensor, batch: Any, angles: tuple[Tensor, Tensor]) -> Tensor:
        qkv = self._qkv.unscaled(normed_TH)
        num_tokens = batch.num_tokens
        if self._qkv.bias_O is not None:
            qkv += self._qkv.bias_O
        heads = qkv.view(1, num_tokens, -1, self._head_size)
        rotated = heads.narrow(2, 0, self._num_rotated)
        if self._head_norm is not None:
            rotated.copy_(self._head_norm(rotated))
        if "rotation" not in batch.shared:
            batch.shared["rotation"] = _rotation(*angles)
        cos, signed_sin = batch.shared["rotation"]
        halves = rotated.view(num_tokens, -1, 2, self._head_size // 2)
        swapped = halves.flip(2)
        halves.mul_(cos).addcmul_(swapped, signed_sin)
        query, new = heads.transpose(1, 2).split_with_sizes(self._head_counts, 1)
        output: Tensor = batch.attend(self._layer, query, new, self._scale)
        return output.reshape(num_tokens, -1)


class _RmsNorm:
    """Computes x / sqrt(mean(x²) + ε) as x √n / hypot(|x|, √(nε)), which takes fewer calls."""

    def __init__(self, weight: Tensor, epsilon: float, scale: float = 1.0) -> None:
        size = weight.shape[-1]
        self._weight = weight.detach().float() * (size**0.5 * scale)
        self._floor = torch.tensor((size * epsilon) ** 0.5)

    def __call__(self, values: Tensor) -> Tensor:
        lengths: Tensor = torch.linalg.vector_norm(values, 2, -1, True)
        return values.div(lengths.hypot_(self._floor)).mul_(self._weight)


class Columns(nn.Module):
    """Stands in for one of several joined layers in ordinary calls, so that no copy is kept."""

    def __init__(self, joined: FastLinear, start: int, end: int) -> None:
        super().__init__()
        self.joined = joined
        self.columns = slice(start, end)

    def forward(self, inputs: Tensor) -> Tensor:
        outputs: Tensor = self.joined(inputs)
        return outputs[..., self.columns].contiguous()


def is_standard_block(block: Any) -> bool:
    """Check whether a module is a block with the standard structure, whatever its weights are."""
    if type(block).__name__ not in BLOCKS:
        return False
    if {type(block.self_attn).__module__, type(block.mlp).__module__} != {type(block).__module__}:
        return False
    # Hooks and replaced methods would be skipped.
    parts = [*block.modules()]
    if any(map(has_forward_hooks, parts)) or any("forward" in vars(each) for each in parts[1:]):
        return False
    norms = [part for name, part in block.named_modules() if name.endswith("norm")]
    is_silu = block.self_attn.config.hidden_act == "silu"
    return is_silu and all(type(norm).__name__.endswith("RMSNorm") for norm in norms)


def can_fuse(block: Any) -> bool:
    """Check whether a module is a standard block with weights in floating point."""
    if not is_standard_block(block):
        return False
    layers = [linear_weights(block.get_submodule(name)) for name in PROJECTIONS]
    return all(layers[:3]) and all(each and each.bias_O is None for each in layers[3:])


def _join(parent: nn.Module, *names: str) -> FastLinear:
    """Join the named layers of a module into one, and replace them by its columns."""
    layers = [each for name in names if (each := linear_weights(getattr(parent, name)))]
    joined = FastLinear(layers)
    start = 0
    for name, layer in zip(names, layers, strict=True):
        setattr(parent, name, Columns(joined, start, start + len(layer.weight_OI)))
        start += len(layer.weight_OI)
    return joined


def _rotation(cos_1TD: Tensor, sin_1TD: Tensor) -> tuple[Tensor, Tensor]:
    """Arrange the rotary embedding for heads of the shape (tokens, heads, 2, head size / 2)."""
    shape = (cos_1TD.shape[1], 1, 2, -1)
    return cos_1TD.reshape(shape), sin_1TD.reshape(shape) * torch.tensor([[-1.0], [1.0]])
