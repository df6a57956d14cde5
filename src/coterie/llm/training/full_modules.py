"""The modules that are trained in full beside a LoRA adapter, which PEFT calls `modules_to_save`.

PEFT keeps the frozen module, and computes with a copy. That copy is always in float32.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from coterie.errors import JobError
from coterie.llm.models.description import blocks_of, encoders_of
from coterie.llm.quantization.frozen import FrozenWeight

COPY = ".modules_to_save.default"  # in the names of a copy's parameters


def full_module_names(base: Any, wanted: Sequence[str]) -> list[str]:
    """Return the full names that the entries of `task.lora.full_modules` stand for."""
    in_encoders = {part for encoder in encoders_of(base) for part in encoder.modules()}
    blocks = set(blocks_of(base))
    found: dict[str, nn.Module] = {}
    for entry in wanted:
        named = {n: part for n, part in base.named_modules() if f".{n}".endswith(f".{entry}")}
        named = {n: part for n, part in named.items() if part not in in_encoders} or named
        if not any(True for part in named.values() for _ in part.parameters()):
            raise JobError(
                f"--full-modules names {entry}, but the model has no such module with weights. "
                "Name one such as lm_head or embed_tokens."
            )
        if any(not blocks.isdisjoint(part.modules()) for part in named.values()):
            raise JobError(
                f"--full-modules names {entry}, which holds a whole block. Name the layers inside "
                "it, or train all weights with --full."
            )
        found |= named
    return [name for name in found if not any(name.startswith(f"{each}.") for each in found)]


@contextmanager
def copied_in_float32(model: nn.Module, names: Sequence[str]) -> Iterator[None]:
    """Let PEFT copy the named modules in float32, whichever format their frozen weights have."""
    parts = [part for name in names for part in model.get_submodule(name).modules()]
    frozen = [(part, *each) for part in parts for each in part.named_parameters(recurse=False)]
    for part, name, weight in frozen:
        setattr(part, name, nn.Parameter(_in_float32(weight)))
    yield
    for part, name, weight in frozen:
        setattr(part, name, weight.requires_grad_(False) if weight.requires_grad else weight)
    for name in names:
        wrapper: Any = model.get_submodule(name)
        trained = wrapper.modules_to_save["default"]
        if next(wrapper.original_module.parameters()).dtype != torch.float32:
            # Generation has no autocast that would convert between the two precisions.
            dtype = next(wrapper.original_module.parameters()).dtype
            trained.register_forward_pre_hook(_convert_inputs, with_kwargs=True)
            trained.register_forward_hook(partial(_convert_output, dtype))


def _in_float32(weight: Tensor) -> Tensor:
    return (weight.dense() if isinstance(weight, FrozenWeight) else weight.detach()).float()


def _convert_inputs(module: nn.Module, args: Any, kwargs: Any) -> Any:
    return _converted((args, kwargs), next(module.parameters()).dtype)


def _convert_output(dtype: torch.dtype, module: nn.Module, args: Any, output: Any) -> Any:
    return _converted(output, dtype)


def _converted(value: Any, dtype: torch.dtype) -> Any:
    if type(value) is tuple:
        return tuple(_converted(each, dtype) for each in value)
    if type(value) is dict:
        return {key: _converted(each, dtype) for key, each in value.items()}
    return value.to(dtype) if isinstance(value, Tensor) and value.is_floating_point() else value


def reset_full_modules(model: nn.Module) -> None:
    """Give each trained copy the values of its frozen module."""
    for name, parameter in model.named_parameters():
        if COPY in name and parameter.requires_grad:
            frozen = model.get_parameter(name.replace(COPY, ".original_module"))
            parameter.detach().copy_(_in_float32(frozen))
