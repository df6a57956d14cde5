"""Converts floating-point inputs to the type of a model's weights, for all of its callers."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import nullcontext
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from coterie.machine.dependencies.torch_modules import device_of
from coterie.runs.signature import Signature
from coterie.serving.inputs.made_up_inputs import DTYPES, accepts_made_up_inputs

PRODUCTS = (
    *(nn.functional.linear, nn.functional.multi_head_attention_forward, torch.einsum),
    *(torch.matmul, Tensor.matmul, torch.mm, torch.addmm, torch.conv1d, torch.conv2d, torch.conv3d),
)


def convert_rejected_floats(module: nn.Module, signature: Signature, has_transform: bool) -> None:
    """Add a hook that converts the floating-point types which a module rejects.

    A module that accepts the type keeps its inputs, because it may rely on their precision.
    """
    floats = {each.name for each in signature.inputs if DTYPES[each.datatype].is_floating_point}
    if not floats or (dtype := _weights_dtype(module)) is None:
        return
    signatures = [signature]
    if has_transform:  # A transform that uses NumPy returns float64.
        doubles = (
            each.model_copy(update={"datatype": "FP64"}) if each.name in floats else each
            for each in signature.inputs
        )
        signatures.append(signature.model_copy(update={"inputs": tuple(doubles)}))
    rejected = set[torch.dtype]()
    for each in signatures:
        others = {DTYPES[i.datatype] for i in each.inputs if i.name in floats} - {dtype}
        with _StrictProducts() if device_of(module).type == "meta" else nullcontext():
            if others and not accepts_made_up_inputs(module, each):
                rejected |= others
    if rejected:
        module.register_forward_pre_hook(partial(_convert, rejected, dtype), with_kwargs=True)


class _StrictProducts(TorchFunctionMode):
    """Rejects products of mixed types, which only the meta device would compute."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        dtypes = {each.dtype for each in args if isinstance(each, Tensor)}
        if func in PRODUCTS and len(dtypes) > 1 and not torch.is_autocast_enabled("cpu"):
            raise TypeError("the factors of a product have different types")
        return func(*args, **(kwargs or {}))


def _weights_dtype(module: nn.Module) -> torch.dtype | None:
    return next((each.dtype for each in module.parameters() if each.is_floating_point()), None)


def _convert(
    rejected: set[torch.dtype], dtype: torch.dtype, module: nn.Module, args: Any, kwargs: Any
) -> Any:
    def converted(value: Any) -> Any:
        if isinstance(value, Tensor):
            return value.to(dtype) if value.dtype in rejected else value
        if isinstance(value, Mapping):
            return {name: converted(each) for name, each in value.items()}
        return type(value)(map(converted, value)) if type(value) in (list, tuple) else value

    return converted(args), converted(kwargs)
