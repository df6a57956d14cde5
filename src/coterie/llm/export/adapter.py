"""Finds the layers of a LoRA adapter, and saves it for the class that its base model names."""

from __future__ import annotations

import copy
from collections import Counter, defaultdict
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load, save_file
from torch import Tensor, nn

from coterie.data.pretrained.adapter_folder import (
    BITS_KEY,
    PEFT_PREFIX,
    apply_adapter,
    exact_config,
)
from coterie.data.pretrained.model_files import ADAPTER_WEIGHTS_FILE
from coterie.errors import JobError
from coterie.llm.export.merge import MERGE_TOLERANCE
from coterie.llm.models.description import text_model

Rename = Callable[[str], str]


def renaming(text_only: Any, named: Any) -> Rename:
    """Return the function that gives a layer or tensor of one class its name in the other.

    Runs with `model_version` 1 train the text-only class of a model that also has encoders.
    """
    if type(text_only) is type(named):
        return lambda name: name
    prefixes = []
    for find in (lambda model: model.get_output_embeddings(), text_model):
        old, new = (_name_of(model, find(model)) for model in (text_only, named))
        prefixes.append((f"{old}.".lstrip("."), f"{new}.".lstrip(".")))

    def rename(name: str) -> str:
        for old, new in prefixes:
            if f"{name}.".startswith(old):
                return (new + f"{name}.".removeprefix(old)).removesuffix(".")
        raise JobError(
            f"{type(named).__name__} has no counterpart of the trained {name}. Open the run with "
            "coterie.load, and call save_pretrained."
        )

    return rename


def _name_of(model: nn.Module, module: nn.Module | None) -> str | None:
    return next((name for name, part in model.named_modules() if part is module), None)


def lora_layers_of(model: Any) -> dict[str, list[Any]]:
    """Return the LoRA layers of a PEFT model by the base model's name for the adapted parameter."""
    layers = defaultdict(list)
    for name, layer in model.get_base_model().named_modules():
        if hasattr(layer, "lora_A"):
            # Fused experts are parameters without a layer, and their adapters wrap each other.
            parameter = getattr(layer, "parameter_name", "weight")
            layers[f"{name.replace('.base_layer', '')}.{parameter}"].append(layer)
    return dict(layers)


def check_mergeable(base: nn.Module, layers: dict[str, list[Any]]) -> None:
    """Raise JobError unless adding each update to its parameter has the effect of the adapter."""
    num_uses = Counter(value for _, value in base.named_parameters(remove_duplicate=False))
    for name, own in layers.items():
        if num_uses[base.get_parameter(name)] > 1:
            reason = "shares its weights with another layer"
        elif not all(map(_is_linear_in_weight, own)):
            reason = "is not a plain linear layer"
        else:
            continue
        raise JobError(
            f"This adapter cannot be merged, because {name.removesuffix('.weight')} {reason}. "
            "Export it without --merge."
        )


def _is_linear_in_weight(layer: Any) -> bool:
    """Test a subclass of `Linear` that computes in its own way, and might scale its weight."""
    inner = layer.get_base_layer()
    if not isinstance(inner, nn.Linear) or type(inner).forward is nn.Linear.forward:
        return True
    delta = layer.get_delta_weight("default")
    inputs = torch.ones(1, 1, inner.in_features).cumsum(2)
    zeros = {name: torch.zeros(each.shape) for name, each in inner.named_parameters()}
    found = torch.func.functional_call(inner, {**zeros, "weight": delta}, inputs.sin())
    expected = nn.functional.linear(inputs.sin(), delta)
    return bool((found - expected).abs().max() <= MERGE_TOLERANCE * expected.abs().max())


def is_plain_lora(model: Any) -> bool:
    """Return whether an adapter only adds a product of two matrices to some weights."""
    import peft

    config = model.active_peft_config
    if config.peft_type != "LORA" or config.init_lora_weights not in (True, False, "gaussian"):
        return False
    layers = [layer for own in lora_layers_of(model).values() for layer in own]
    if config.layer_replication or any(layer.lora_variant for layer in layers):
        return False
    names = peft.get_peft_model_state_dict(model, save_embedding_layers=False)
    return all(".lora_" in name and not name.endswith("bias") for name in names)


def save_adapter(
    model: Any, named: Any, rename: Rename, folder: Path, bits: int | None = None
) -> Any:
    """Save a LoRA adapter, and return it as PEFT opens it on `named`, which is changed.

    Raises:
        JobError: If PEFT does not restore it on that model.
    """
    import peft

    model.save_pretrained(str(folder), save_embedding_layers=False)
    trained = {rename(name): own for name, own in lora_layers_of(model).items()}
    if type(model.get_base_model()) is not type(named):
        config = copy.deepcopy(model.active_peft_config)
        stacks = [name for name, own in trained.items() if hasattr(own[0], "parameter_name")]
        config.target_modules = [n.removesuffix(".weight") for n in trained if n not in stacks]
        config.target_parameters = stacks or None
        config.inference_mode = True
        config.save_pretrained(str(folder))
        state = peft.get_peft_model_state_dict(model, save_embedding_layers=False)
        weights = {PEFT_PREFIX + rename(n.removeprefix(PEFT_PREFIX)): v for n, v in state.items()}
        save_file(weights, folder / ADAPTER_WEIGHTS_FILE, {"format": "pt"})
    exact_config(named, folder).save_pretrained(str(folder))
    if bits in (4, 8):
        path = folder / ADAPTER_WEIGHTS_FILE
        save_file(load(path.read_bytes()), path, {"format": "pt", BITS_KEY: str(bits)})
    try:
        opened = apply_adapter(named, folder)
    except JobError as error:
        raise _not_restored(named, "it does not load every weight") from error
    found = lora_layers_of(opened)
    for name in sorted({*trained, *found}):
        if not _are_equal(trained.get(name, []), found.get(name, [])):
            raise _not_restored(named, f"the update of {name} differs")
    return opened


def _are_equal(layers: list[Any], others: list[Any]) -> bool:
    first, second = (
        [each for layer in own for each in _factors(layer)] for own in (layers, others)
    )
    return len(first) == len(second) and all(map(torch.equal, first, second))


def _factors(layer: Any) -> list[Tensor]:
    own = [each for name, each in layer.named_parameters() if name.startswith("lora_")]
    return [torch.tensor(float(layer.scaling["default"])), *own]


def _not_restored(named: Any, reason: str) -> JobError:
    return JobError(
        f"PEFT does not restore this adapter on {type(named).__name__} ({reason}). Export it with "
        "--merge."
    )
