"""Builds a language model without weights, so that one of any size can be inspected."""

from __future__ import annotations

import copy
from collections.abc import Callable, Collection
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from coterie.config.language_model import LoraSpec
from coterie.data.pretrained.weights import ModelSource
from coterie.data.pretrained.whole_model import build_model
from coterie.errors import JobError, quoted
from coterie.llm.models.description import (
    AUTO_CLASSES,
    check_text_model,
    freeze_encoders,
    model_class,
)
from coterie.llm.models.remembered import remembered
from coterie.llm.models.seeds import seeded
from coterie.llm.quantization.quantized import quantization_of, without_quantization
from coterie.llm.training.lora_targets import choose_targets, with_adapter


def empty_model(source: ModelSource, dtype: torch.dtype = torch.float32) -> Any:
    """Return a causal language model on the meta device, where its weights take no memory.

    For a quantized checkpoint, it is the same architecture in floating point.
    """
    with torch.device("meta"):
        model = new_model(source, dtype)
    model.stored_quantization = quantization_of(source.config)
    return model


def weightless_model(source: ModelSource) -> Any:
    """Return a model on the CPU whose weights take no memory, to which an adapter can be added."""
    model = empty_model(source)
    replace_tensors(model, lambda tensor: placeholder(tensor, torch.device("cpu")))
    return model


def new_model(source: ModelSource, dtype: torch.dtype = torch.float32) -> Any:
    """Return a causal language model with random weights, in evaluation mode."""
    import transformers

    source = replace(source, config=without_quantization(source.config))
    config = source.build_config()
    if source.trust_remote_code:  # it was read from the model's file, without a tiny copy's sizes
        config = type(config).from_dict(copy.deepcopy(dict(source.config)))
        config.name_or_path = source.name
    auto_class = model_class(config, source.model_version)
    revision = {"code_revision": source.commit} if _loads_code(source, config, auto_class) else {}
    try:
        with seeded(0, "weights"):
            model = build_model(
                getattr(transformers, auto_class),
                config,
                dtype=dtype,
                trust_remote_code=source.trust_remote_code,
                experts_implementation="eager",  # the others need all experts converted at once
                **revision,
            )
    except JobError:  # It is also a ValueError.
        raise
    except ValueError as error:
        raise JobError(
            f"{source.name} cannot be built as a causal language model ({quoted(error):.200}). "
            "Choose a model that generates text."
        ) from error
    # A text-only class keeps just its part of the configuration, which has no name.
    model.name_or_path = model.config.name_or_path = source.name
    check_text_model(model, source.name)
    freeze_encoders(model, source.model_version)
    return model.eval()


def _loads_code(source: ModelSource, config: Any, auto_class: str) -> bool:
    """Return whether transformers will load the model's own code, which it then registers."""
    import transformers

    known = getattr(transformers, AUTO_CLASSES[auto_class]).get(type(config), None)
    if known is not None and not known.__module__.startswith("transformers."):
        return False
    return source.trust_remote_code and auto_class in getattr(config, "auto_map", ())


def with_chosen_targets(source: ModelSource, lora: LoraSpec | None) -> LoraSpec | None:
    """Name the layers of an adapter, unless it has them, so that they are chosen only once."""
    if lora is None or lora.targets:
        return lora
    return lora.model_copy(update={"targets": chosen_targets(source, lora)})


@remembered
def chosen_targets(source: ModelSource, lora: LoraSpec) -> list[str]:
    """Return the layers that a new adapter trains."""
    return choose_targets(empty_model(source), lora)


def with_empty_adapter(model: Any, lora: LoraSpec | None) -> Any:
    """Add an adapter, if there is one, to a model on the meta device."""
    with torch.device("meta"):
        return model if lora is None else with_adapter(model, lora)


def tensors_of(module: nn.Module) -> list[Tensor]:
    """Return the parameters and buffers of a module."""
    return [*module.parameters(), *module.buffers()]


def replace_tensors(model: nn.Module, replacement: Callable[[Tensor], Tensor]) -> None:
    """Replace each parameter and buffer of a model. Tied ones stay tied."""
    replaced = {tensor: replacement(tensor) for tensor in tensors_of(model)}
    for module in model.modules():
        for members in (module.named_parameters, module.named_buffers):
            for name, tensor in [*members(recurse=False, remove_duplicate=False)]:
                setattr(module, name, replaced[tensor])


def compute_buffers(model: Any, buffers: Collection[Tensor]) -> None:
    """Compute buffers of an empty model that no file holds, such as rotary frequencies."""
    cpu = torch.device("cpu")
    replace_tensors(model, lambda each: placeholder(each, cpu).clone() if each in buffers else each)
    with seeded(0, "buffers"), _WithoutEmptyDraws():
        model.initialize_weights()


class _WithoutEmptyDraws(TorchFunctionMode):
    """Skips `normal_` on the meta device, where it takes a millisecond for each of many experts."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if getattr(func, "__name__", "") == "normal_":
            tensor = args[0] if args else kwargs["tensor"]
            if tensor.is_meta:
                return tensor
        return func(*args, **kwargs)


def placeholder(like: Tensor, device: torch.device) -> Tensor:
    """Return a stand-in for another shard's tensor. It is NaN, so that using it is noticed."""
    value = torch.nan if like.is_floating_point() else 0
    values = torch.full((), value, dtype=like.dtype, device=device).expand(like.shape)
    return nn.Parameter(values, requires_grad=False) if isinstance(like, nn.Parameter) else values
