"""Speeds up the linear layers of a language model on the CPU, without changing their weights.

Decoding reads every weight for every token, so its speed is limited by memory bandwidth. Most
checkpoints have 16-bit weights, but most CPUs compute slowly in 16 bits. FBGEMM's kernel reads
float16 weights and computes in float32, which halves the traffic and keeps float32's accuracy.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from coterie.machine.torch_internals import float16_product

Product = Callable[[Tensor], Tensor]

FLOAT16_MAX_EXPONENT = 15
# Scaled into float16's range, a bfloat16 weight is exact unless it is 2**31 times smaller than the
# largest. Its error is then far below float32's rounding of the sum that it is added to.
MAX_SCALED_ERROR = 2.0**-25
FEW_ROWS = 16  # Up to here, BLAS is faster with the weights as the left operand.
CHECKED_ROWS = 256  # at a time, so that the check needs no second copy of a matrix


class LinearWeights(NamedTuple):
    """A linear layer's tensors. Without a LoRA adapter, the rank R is zero."""

    weight_OI: Tensor
    bias_O: Tensor | None
    down_RI: Tensor
    up_OR: Tensor


class FastLinear(nn.Module):
    """Linear layers that read the same input, as one matrix product in float32."""

    def __init__(self, layers: Sequence[LinearWeights]) -> None:
        super().__init__()
        weights = [layer.weight_OI for layer in layers]
        weight_OI = torch.cat(weights) if len(weights) > 1 else weights[0]
        packed = _pack(weight_OI)
        self.is_packed = packed is not None
        self._product, self.scale = packed or (_float32_product(weight_OI.float()), 1.0)
        self.bias_O: Tensor | None = None
        if any(layer.bias_O is not None for layer in layers):
            biases = [torch.zeros(len(w)) if b is None else b.float() for w, b, *_ in layers]
            self.bias_O = torch.cat(biases)
        # Adapters stay apart, because merged weights would not fit into 16 bits.
        self._down_IR = torch.cat([layer.down_RI for layer in layers]).t()
        ups = [layer.up_OR.t() / self.scale for layer in layers]
        self._up_RO: Tensor = torch.block_diag(*ups)  # type: ignore[no-untyped-call]
        self._has_adapter = len(self._up_RO) > 0

    def unscaled(self, rows_TI: Tensor) -> Tensor:
        """Return the outputs without the bias, and divided by `scale`."""
        rows_TO = self._product(rows_TI)
        if self._has_adapter:
            rows_TO.addmm_(rows_TI.mm(self._down_IR), self._up_RO)
        return rows_TO

    def forward(self, inputs: Tensor) -> Tensor:
        """Apply the layers to the last dimension."""
        rows_TO = self.unscaled(inputs.reshape(-1, inputs.shape[-1])).mul_(self.scale)
        if self.bias_O is not None:
            rows_TO += self.bias_O
        return rows_TO.view(*inputs.shape[:-1], -1)


def linear_weights(layer: Any) -> LinearWeights | None:
    """Return the tensors of a linear layer or a plain LoRA layer, or None for any other module."""
    from transformers.pytorch_utils import Conv1D

    if _is_peft(layer):
        return _lora_weights(layer)
    if type(layer) not in (nn.Linear, Conv1D):
        return None
    weight_OI = layer.weight.detach() if type(layer) is nn.Linear else layer.weight.detach().t()
    bias_O = None if layer.bias is None else layer.bias.detach()
    num_outputs, num_inputs = weight_OI.shape
    return LinearWeights(weight_OI, bias_O, torch.empty(0, num_inputs), torch.empty(num_outputs, 0))


def replace_linear_layers(module: nn.Module) -> None:
    """Replace every linear layer below `module` by a `FastLinear`."""
    for name in [name for name, _ in module.named_children()]:
        child = getattr(module, name)
        if (weights := linear_weights(child)) is not None:
            setattr(module, name, FastLinear([weights]))
        elif not _is_peft(child):  # Other PEFT layers read the weights of the layer they wrap.
            replace_linear_layers(child)


def packable_weights(module: nn.Module) -> list[str]:
    """Return the names of the weights that can be packed on this CPU if they have 16 bits."""
    if float16_product(torch.ones(1, 1)) is None:
        return []
    return [f"{name}.weight" for name, part in module.named_modules() if type(part) is nn.Linear]


def _pack(weight_OI: Tensor) -> tuple[Product, float] | None:
    """Return the product with a scaled float16 matrix and its scale, if that matrix is exact."""
    low, high = weight_OI.aminmax()
    largest = max(float(high), -float(low))
    if not 2.0**-30 < largest < 2.0**30:
        return None
    scale = 2.0 ** (math.frexp(largest)[1] - FLOAT16_MAX_EXPONENT)  # A power of two is exact.
    scaled_OI = weight_OI.to(torch.float32, copy=True).div_(scale).contiguous()
    for rows in torch.split(scaled_OI, CHECKED_ROWS):
        if rows.half().float().sub_(rows).abs_().max() > MAX_SCALED_ERROR:
            return None
    product = float16_product(scaled_OI)
    return None if product is None else (product, scale)


def _float32_product(weight_OI: Tensor) -> Product:
    def product(rows_TI: Tensor) -> Tensor:
        if 1 < rows_TI.shape[0] <= FEW_ROWS:
            return weight_OI.mm(rows_TI.t()).t().contiguous()
        return nn.functional.linear(rows_TI, weight_OI)

    return product


def _is_peft(layer: nn.Module) -> bool:
    return type(layer).__module__.startswith("peft.")


def _lora_weights(layer: Any) -> LinearWeights | None:
    from peft.tuners import lora

    if type(layer) is not lora.Linear or len(layer.active_adapters) != 1:
        return None
    name, base = layer.active_adapters[0], linear_weights(layer.base_layer)
    is_plain = name in layer.lora_A and not (layer.lora_variant or layer.lora_bias[name])
    if base is None or not is_plain or layer.merged or layer.disable_adapters:
        return None
    down_RI, up_OR = (part[name].weight.detach().float() for part in (layer.lora_A, layer.lora_B))
    return base._replace(down_RI=down_RI, up_OR=up_OR * layer.scaling[name])
