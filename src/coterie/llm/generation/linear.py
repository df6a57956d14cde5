"""Speeds up the linear layers of a language model on the CPU, without changing their weights.

Decoding reads every weight for every token, so its speed is limited by memory bandwidth. Most
checkpoints have 16-bit weights, but most CPUs compute slowly in 16 bits. The kernels of
`llm.kernels` read such weights and compute in float32, which halves the traffic and keeps float32's
accuracy. The fallback is FBGEMM's kernel, and without that each product converts the weights.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from types import MappingProxyType
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from coterie.llm.generation.adapters import (
    AdaptedLinear,
    Update,
    Updates,
    add_selected,
    lora_reader,
)
from coterie.llm.kernels.product import Panels, float_panels
from coterie.llm.quantization.frozen import FrozenWeight, PlainMatrix
from coterie.machine.dependencies.torch_internals import float16_product

Product = Callable[[Tensor], Tensor]

FLOAT16_MAX_EXPONENT = 15
# Scaled into float16's range, a bfloat16 weight is exact unless it is 2**31 times smaller than the
# largest. Its error is then far below float32's rounding of the sum that it is added to.
MAX_SCALED_ERROR = 2.0**-25
FEW_ROWS = 16  # Up to here, BLAS is faster with contiguous weights as the left operand.
SLICE_VALUES = 1 << 23  # Packing needs a float32 copy, so larger matrices are packed in slices.
CHECKED_ROWS = 256  # at a time, so that the check needs no second copy of a matrix


class LinearWeights(NamedTuple):
    """A linear layer's tensors. Without a LoRA adapter, the rank R is zero."""

    weight_OI: Tensor
    bias_O: Tensor | None
    down_RI: Tensor
    up_OR: Tensor
    updates: Updates = MappingProxyType({})  # of several adapters, among which each call selects
    read_update: Callable[[], Update] | None = None  # gives the present values of its adapter

    @classmethod
    def plain(cls, weight_OI: Tensor, bias_O: Tensor | None) -> LinearWeights:
        """Describe a layer without an adapter."""
        num_outputs, num_inputs = weight_OI.shape
        return cls(weight_OI, bias_O, torch.empty(0, num_inputs), torch.empty(num_outputs, 0))


class FastLinear(nn.Module):
    """Linear layers that read the same input, as one matrix product in float32."""

    def __init__(self, layers: Sequence[LinearWeights]) -> None:
        super().__init__()
        weights = [layer.weight_OI for layer in layers]
        panels = _panels(weights)
        packed = (panels, 1.0) if panels else _pack(weights) if can_pack() else None
        self.is_packed = packed is not None
        self.num_weights = sum(each.numel() for each in weights)
        self._product, self.scale = packed or (_unpacked_product(weights), 1.0)
        self.bias_O: Tensor | None = None
        if any(layer.bias_O is not None for layer in layers):
            biases = [torch.zeros(len(w)) if b is None else b.float() for w, b, *_ in layers]
            self.bias_O = torch.cat(biases)
        # Adapters stay apart, because merged weights would not fit into 16 bits.
        self._adapters = [each.read_update or Update(each.down_RI, each.up_OR) for each in layers]
        self.read_adapter()
        self._has_adapter = len(self._up_RO) > 0
        names = {name for layer in layers for name in layer.updates}
        self._updates = {name: _joined_update(layers, name, self.scale) for name in names}
        self.panels = None if names else panels  # Only the calls of this module select adapters.

    @property
    def update(self) -> Update | None:
        """The joined update of the layers' LoRA adapter, divided by `scale`."""
        return Update(self._down_IR.t(), self._up_RO.t()) if self._has_adapter else None

    def read_adapter(self) -> None:
        """Join the present values of the layers' LoRA parameters."""
        parts = [each() if callable(each) else each for each in self._adapters]
        self._down_IR = torch.cat([each.down_RI for each in parts]).t()
        ups = [each.up_OR.t() / self.scale for each in parts]
        self._up_RO: Tensor = torch.block_diag(*ups)  # type: ignore[no-untyped-call]

    def unscaled(self, rows_TI: Tensor) -> Tensor:
        """Return the outputs without the bias, and divided by `scale`."""
        rows_TO = self._product(rows_TI)
        if self._has_adapter:
            rows_TO.addmm_(rows_TI.mm(self._down_IR), self._up_RO)
        if self._updates:
            add_selected(self._updates, rows_TI, rows_TO)
        return rows_TO

    def forward(self, inputs: Tensor) -> Tensor:
        """Apply the layers to the last dimension."""
        rows_TO = self.unscaled(inputs.reshape(-1, inputs.shape[-1])).mul_(self.scale)
        if self.bias_O is not None:
            rows_TO += self.bias_O
        return rows_TO.view(*inputs.shape[:-1], -1)


def _joined_update(layers: Sequence[LinearWeights], adapter: str, scale: float) -> Update:
    parts = [each.updates.get(adapter) or Update(each.down_RI, each.up_OR) for each in layers]
    up_RO = torch.block_diag(*(each.up_OR.t() / scale for each in parts))  # type: ignore[no-untyped-call]
    return Update(torch.cat([each.down_RI for each in parts]), up_RO.t())


def linear_weights(layer: Any) -> LinearWeights | None:
    """Return the tensors of a linear layer or a plain LoRA layer, or None for any other module."""
    from transformers.pytorch_utils import Conv1D

    if is_peft(layer):
        return _lora_weights(layer)
    if isinstance(layer, AdaptedLinear):
        base = linear_weights(layer.base_layer)
        return None if base is None else base._replace(updates=layer.updates)
    if type(layer) not in (nn.Linear, Conv1D):
        return None
    stored = layer.weight
    if isinstance(stored, FrozenWeight):
        stored = getattr(stored.matrices[0], "values", None)
    if stored is None:  # Packing would enlarge a quantized matrix.
        return None
    weight_OI = stored.detach() if type(layer) is nn.Linear else stored.detach().t()
    return LinearWeights.plain(weight_OI, None if layer.bias is None else layer.bias.detach())


def replaceable_layers(module: nn.Module, run: Callable[[], object]) -> list[str]:
    """Return the names of the linear layers that `run` calls, and uses in no other way.

    A `FastLinear` has no `weight`, which some models read. Text never calls an encoder's layers.
    """
    return only_called(module, [*_linear_names(module)], run)


def only_called(module: nn.Module, names: Iterable[str], run: Callable[[], object]) -> list[str]:
    """Return those of some submodules that `run` calls without reading any of their attributes."""
    watched = {name: _Watched(module.get_submodule(name)) for name in names}
    try:
        for name, each in watched.items():
            module.set_submodule(name, each)
        run()
    finally:
        for name, each in watched.items():
            module.set_submodule(name, each.layer)
    return [name for name, each in watched.items() if each.uses == {"call"}]


def replace_linear_layers(module: nn.Module, names: Iterable[str]) -> None:
    """Replace the named layers by a `FastLinear` each, unless they have been replaced already."""
    for name in names:
        if (weights := linear_weights(module.get_submodule(name))) is not None:
            module.set_submodule(name, FastLinear([weights]))


def can_pack() -> bool:
    """Check whether FBGEMM can pack 16-bit weights on this CPU."""
    return float16_product(torch.ones(1, 1)) is not None


class _Watched(nn.Module):
    """Stands in for a layer, and records how it is used."""

    def __init__(self, layer: nn.Module) -> None:
        super().__init__()
        self.uses: set[str] = set()
        self.layer = layer

    def __getattr__(self, name: str) -> Any:
        layer = super().__getattr__("layer")
        if name == "layer":
            return layer
        value = getattr(layer, name)
        self.uses.add(name)
        return value

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        self.uses.add("call" if len(args) == 1 and not kwargs else "call with options")
        return self.layer(*args, **kwargs)


def _linear_names(module: nn.Module, prefix: str = "") -> Iterator[str]:
    for name, child in module.named_children():
        if linear_weights(child) is not None:
            yield prefix + name
        elif not is_peft(child):  # Other PEFT layers read the weights of the layer they wrap.
            yield from _linear_names(child, f"{prefix}{name}.")


def slice_rows(num_inputs: int) -> int:
    """Return the number of a matrix's rows that are packed at once."""
    return max(1, SLICE_VALUES // num_inputs // CHECKED_ROWS) * CHECKED_ROWS


def _panels(weights: Sequence[Tensor]) -> Panels | None:
    dtype = _exact_dtype(weights)
    return None if dtype is None else float_panels(weights, dtype)


def _pack(weights: Sequence[Tensor]) -> tuple[Product, float] | None:
    """Return the product with scaled float16 matrices and their scale, if they are exact."""
    largest = max(abs(float(end)) for weight_OI in weights for end in weight_OI.aminmax())
    if not 2.0**-30 < largest < 2.0**30:
        return None
    scale = 2.0 ** (math.frexp(largest)[1] - FLOAT16_MAX_EXPONENT)  # A power of two is exact.
    if sum(each.numel() for each in weights) <= SLICE_VALUES:
        weights = [_joined(weights)]
    num_rows = slice_rows(weights[0].shape[1])
    products = []
    for part_OI in (part for each in weights for part in torch.split(each, num_rows)):
        if (product := _pack_slice(part_OI, scale)) is None:
            return None
        products.append(product)
    if len(products) == 1:
        return products[0], scale
    return lambda rows_TI: torch.cat([each(rows_TI) for each in products], 1), scale


def _pack_slice(weight_OI: Tensor, scale: float) -> Product | None:
    scaled_OI = torch.empty(weight_OI.shape, dtype=torch.float32).copy_(weight_OI).div_(scale)
    for rows in torch.split(scaled_OI, CHECKED_ROWS):
        if not rows.half().float().sub_(rows).abs_().max() <= MAX_SCALED_ERROR:
            return None
    return float16_product(scaled_OI)


def _joined(weights: Sequence[Tensor]) -> Tensor:
    return torch.cat([*weights]) if len(weights) > 1 else weights[0]


def _unpacked_product(weights: Sequence[Tensor]) -> Product:
    """Keep the weights in 16 bits if that is exact, and otherwise in float32."""
    if (dtype := _exact_dtype(weights)) is None:
        return partial(_float32_product, _joined(weights).float())
    # `cat` copies even a single matrix, which may still be mapped from its file.
    matrix = PlainMatrix(torch.cat([each.to(dtype) for each in weights]).contiguous())

    def product(rows_TI: Tensor) -> Tensor:
        parts = [_float32_product(each, rows_TI) for each in matrix.slices(torch.float32)]
        return parts[0] if len(parts) == 1 else torch.cat(parts, 1)

    return product


def _exact_dtype(weights: Sequence[Tensor]) -> torch.dtype | None:
    return next((each for each in (torch.bfloat16, torch.float16) if _fit(weights, each)), None)


def _fit(weights: Sequence[Tensor], dtype: torch.dtype) -> bool:
    others = (each for each in weights if each.dtype != dtype)
    parts = (rows for each in others for rows in torch.split(each, CHECKED_ROWS))
    return all(rows.to(dtype).float().equal(rows.float()) for rows in parts)


def _float32_product(weight_OI: Tensor, rows_TI: Tensor) -> Tensor:
    if 1 < rows_TI.shape[0] <= FEW_ROWS and weight_OI.is_contiguous():
        return weight_OI.mm(rows_TI.t()).t().contiguous()
    return nn.functional.linear(rows_TI, weight_OI)


def is_peft(layer: nn.Module) -> bool:
    """Check whether a layer belongs to PEFT, without importing it."""
    return type(layer).__module__.startswith("peft.")


def _lora_weights(layer: Any) -> LinearWeights | None:
    if (read := lora_reader(layer)) is None or (base := linear_weights(layer.base_layer)) is None:
        return None
    down_RI, up_OR = read()
    return base._replace(down_RI=down_RI, up_OR=up_OR, read_update=read)
