"""Computes LoRA layers and RMS norms with fewer kernels, while a GPU trains in mixed precision.

The layers keep their parameters and their names. Outside autocast they run their own code.
Shape suffixes: T tokens, I inputs of a layer, O its outputs, R the rank of its adapter.
"""

from __future__ import annotations

import functools
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

EPSILON_NAMES = ("variance_epsilon", "eps")
PROBE_SCALES = (1e-4, 1.0, 1e3)  # of inputs; the smallest one shows where epsilon is added


def fuse_layers(model: nn.Module) -> None:
    """Give every plain LoRA layer and RMS norm of a model its fused form."""
    for layer in model.modules():
        if isinstance(layer, _FusedLora | _FusedNorm):
            continue
        original: type = type(layer)
        if _is_plain_lora(layer):
            layer.__class__ = _subclass(_FusedLora, original)
        elif is_rms_norm(layer):
            layer.__class__ = _subclass(_FusedNorm, original)


def is_rms_norm(layer: nn.Module) -> bool:
    """Return whether a layer computes what `F.rms_norm` does. It is tried with random weights.

    >>> is_rms_norm(nn.RMSNorm(4, eps=1e-6)), is_rms_norm(nn.LayerNorm(4, bias=False))
    (True, False)
    """
    weights = dict(layer.named_parameters())
    epsilon = _epsilon(layer)
    if epsilon is None or [*weights] != ["weight"] or weights["weight"].ndim != 1:
        return False
    if [*layer.children(), *layer.buffers()]:
        return False
    width = len(weights["weight"])
    with torch.device("cpu"), torch.no_grad():
        generator = torch.Generator().manual_seed(0)
        weight = torch.randn(width, generator=generator)
        inputs = torch.randn(2, 3, len(PROBE_SCALES), width, generator=generator)
        inputs *= torch.tensor(PROBE_SCALES)[:, None]
        try:
            found = torch.func.functional_call(layer, {"weight": weight}, inputs)
            halved = torch.func.functional_call(layer, {"weight": weight.half()}, inputs.half())
        except Exception:  # The layer may need further arguments, or other shapes.
            return False
        expected = F.rms_norm(inputs, [width], weight, epsilon)
    if not isinstance(found, Tensor) or found.shape != expected.shape:
        return False
    return halved.dtype == torch.float16 and torch.allclose(found, expected, rtol=1e-5, atol=1e-7)


def _epsilon(layer: object) -> float | None:
    values = (vars(layer).get(name) for name in EPSILON_NAMES)
    return next((value for value in values if isinstance(value, float)), None)


def _is_plain_lora(layer: Any) -> bool:
    if not hasattr(layer, "lora_A"):
        return False
    from peft.tuners.lora import Linear

    return type(layer) is Linear and [*layer.lora_A] == ["default"] and not layer.lora_variant


@functools.cache
def _subclass(fused: type, original: type) -> type:
    return type(original.__name__, (fused, original), {})


def _is_mixed_on_gpu(inputs: Tensor) -> bool:
    return inputs.is_cuda and torch.is_autocast_enabled("cuda")


class _FusedNorm:
    """Takes one kernel in each direction, and keeps no copy of its input in float32."""

    def forward(self: Any, *inputs: Any, **options: Any) -> Any:
        is_plain = len(inputs) == 1 and not options and _is_mixed_on_gpu(inputs[0])
        if not is_plain or inputs[0].dtype != self.weight.dtype:
            return super().forward(*inputs, **options)  # type: ignore[misc]
        with torch.autocast("cuda", enabled=False):  # The kernel sums in float32 anyway.
            return F.rms_norm(inputs[0], self.weight.shape, self.weight, _epsilon(self))


class _FusedLora:
    """Unlike PEFT's layer, it does not cast its input to float32 for autocast to cast it back."""

    def forward(self: Any, inputs: Tensor, *others: Any, **options: Any) -> Any:
        is_active = self.active_adapters == ["default"] and not self.disable_adapters
        if others or options or self.merged or not is_active or not _is_mixed_on_gpu(inputs):
            return super().forward(inputs, *others, **options)  # type: ignore[misc]
        base = self.base_layer
        down = self.lora_A["default"]
        up = self.lora_B["default"]
        dropout = self.lora_dropout["default"]
        scale = self.scaling["default"]
        dtype = torch.get_autocast_dtype("cuda")
        # `torch.func` puts plain tensors in the place of parameters, and needs plain operators.
        is_plain = isinstance(dropout, nn.Identity) and isinstance(down.weight, nn.Parameter)
        if is_plain and up.bias is None and _is_frozen_linear(base, dtype):
            factors = (down.weight, up.weight)
            return _LoraProduct.apply(inputs.to(dtype), base.weight, base.bias, *factors, scale)  # type: ignore[no-untyped-call]
        outputs = base(inputs)
        return torch.add(outputs, up(down(dropout(inputs))), alpha=scale).to(outputs.dtype)


def _is_frozen_linear(layer: Any, dtype: torch.dtype) -> bool:
    """Return whether a layer is an `nn.Linear` with frozen, unquantised weights of this type."""
    if type(layer) is not nn.Linear or "forward" in vars(layer):
        return False
    weights = [each for each in (layer.weight, layer.bias) if each is not None]
    return all(
        type(w) is nn.Parameter and w.dtype == dtype and not w.requires_grad for w in weights
    )


class _LoraProduct(torch.autograd.Function):
    """A frozen linear layer with its adapter, whose products also scale and add their results."""

    @staticmethod
    def forward(
        ctx: Any,
        inputs: Tensor,
        weight_OI: Tensor,
        bias_O: Tensor | None,
        down_RI: Tensor,
        up_OR: Tensor,
        scale: float,
    ) -> Tensor:
        down_RI = down_RI.to(inputs.dtype)
        up_OR = up_OR.to(inputs.dtype)
        inputs_TI = inputs.reshape(-1, inputs.shape[-1])
        hidden_TR = F.linear(inputs_TI, down_RI)
        outputs_TO = F.linear(inputs_TI, weight_OI, bias_O).addmm_(hidden_TR, up_OR.T, alpha=scale)
        ctx.save_for_backward(inputs_TI, hidden_TR, weight_OI, down_RI, up_OR)
        ctx.scale = scale
        # Autograd forbids changing a view that a function returns, as some models would.
        return outputs_TO.view(*inputs.shape[:-1], -1).detach()

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> Any:
        inputs_TI, hidden_TR, weight_OI, down_RI, up_OR = ctx.saved_tensors
        gradient_TO = gradient.reshape(-1, gradient.shape[-1])
        # With beta=0, the first argument gives only the shape, and the product is scaled for free.
        of_hidden_TR = torch.addmm(hidden_TR, gradient_TO, up_OR, beta=0, alpha=ctx.scale)
        of_up_OR = torch.addmm(up_OR, gradient_TO.T, hidden_TR, beta=0, alpha=ctx.scale)
        of_inputs = None
        if ctx.needs_input_grad[0]:
            of_inputs_TI = (gradient_TO @ weight_OI).addmm_(of_hidden_TR, down_RI)
            of_inputs = of_inputs_TI.view(*gradient.shape[:-1], -1)
        return of_inputs, None, None, of_hidden_TR.T @ inputs_TI, of_up_OR, None
