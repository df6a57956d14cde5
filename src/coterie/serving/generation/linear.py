"""Speeds up the linear layers of a language model on the CPU, without changing their weights.

Decoding reads every weight for every token, so its speed is limited by memory bandwidth. Most
checkpoints have 16-bit weights, but most CPUs compute slowly in 16 bits. FBGEMM's kernel reads
float16 weights and computes in float32, which halves the traffic and keeps float32's accuracy.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

from coterie.machine.torch_internals import float16_product

Product = Callable[[Tensor], Tensor]

FLOAT16_MAX_EXPONENT = 15
# Scaled into float16's range, a bfloat16 weight is exact unless it is 2**31 times smaller than the
# largest. Its error is then far below float32's rounding of the sum that it is added to.
MAX_SCALED_ERROR = 2.0**-25


class PackedLinear(nn.Module):
    """A linear layer with packed float16 weights, and optionally a LoRA adapter in float32."""

    def __init__(self, product: Product, scale: float, bias: Tensor | None) -> None:
        super().__init__()
        self._product = product
        self._scale = scale
        self._factor = torch.tensor(scale)  # Multiplying by a Python number is slower.
        self._bias = None if bias is None else bias.detach().float()
        self._adapter: tuple[Tensor, Tensor] | None = None

    def add_adapter(self, down_RI: Tensor, up_OR: Tensor) -> None:
        """Add a low-rank term. Merged into the weights, it would not fit into 16 bits."""
        self._adapter = down_RI.detach().float().t(), up_OR.detach().float().t().contiguous()

    def forward(self, inputs: Tensor) -> Tensor:
        """Apply the layer to the last dimension."""
        if self._adapter is None:
            outputs = self._product(inputs).mul_(self._factor)
        else:
            down_IR, up_RO = self._adapter
            rows = inputs.flatten(0, -2)
            outputs = self._product(rows).addmm_(rows.mm(down_IR), up_RO, beta=self._scale)
            outputs = outputs.view(*inputs.shape[:-1], -1)
        return outputs if self._bias is None else outputs.add_(self._bias)


def packable_weights(module: nn.Module) -> list[str]:
    """Return the names of the weights that can be packed on this CPU if they have 16 bits."""
    if float16_product(torch.ones(1, 1)) is None:
        return []
    return [f"{name}.weight" for name, part in module.named_modules() if type(part) is nn.Linear]


def pack_linear_layers(module: nn.Module) -> None:
    """Replace every linear layer below `module` whose weights fit into 16 bits."""
    for name in [name for name, _ in module.named_children()]:
        child = getattr(module, name)
        is_peft = type(child).__module__.startswith("peft.")
        packed = _pack_lora(child) if is_peft else _pack(child)
        if packed is not None:
            setattr(module, name, packed)
        elif not is_peft:  # Other PEFT layers read the weights of the layer that they wrap.
            pack_linear_layers(child)


def _pack(layer: Any) -> PackedLinear | None:
    """Return the packed form of a linear layer, or None if it has none that is exact."""
    from transformers.pytorch_utils import Conv1D

    if type(layer) not in (nn.Linear, Conv1D):
        return None
    weight_OI = layer.weight.detach() if type(layer) is nn.Linear else layer.weight.detach().t()
    largest = max(float(weight_OI.max()), -float(weight_OI.min()))
    if not 2.0**-60 < largest < 2.0**60:
        return None
    scale = 2.0 ** (math.frexp(largest)[1] - FLOAT16_MAX_EXPONENT)  # A power of two is exact.
    scaled_OI = weight_OI.to(torch.float32, copy=True).div_(scale).contiguous()
    if scaled_OI.half().float().sub_(scaled_OI).abs_().max() > MAX_SCALED_ERROR:
        return None
    product = float16_product(scaled_OI)
    return None if product is None else PackedLinear(product, scale, layer.bias)


def _pack_lora(layer: Any) -> PackedLinear | None:
    """Return the packed form of a plain LoRA layer, or None for any other PEFT layer."""
    from peft.tuners import lora

    if type(layer) is not lora.Linear or len(layer.active_adapters) != 1:
        return None
    name = layer.active_adapters[0]
    is_plain = name in layer.lora_A and not (layer.lora_variant or layer.lora_bias[name])
    if not is_plain or layer.merged or layer.disable_adapters:
        return None
    if (packed := _pack(layer.base_layer)) is not None:
        up_OR = layer.lora_B[name].weight.float() * layer.scaling[name]
        packed.add_adapter(layer.lora_A[name].weight, up_OR)
    return packed
