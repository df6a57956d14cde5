"""Loads the base model of a job, and adds a LoRA adapter to it."""

from __future__ import annotations

import copy
import warnings
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from coterie.config.installed import require_package
from coterie.config.language_model import LanguageModelSpec, LoraSpec
from coterie.data.pretrained.base_model import check_unchanged, locate
from coterie.data.pretrained.loading import load_tokenizer
from coterie.data.pretrained.whole_model import load_model
from coterie.errors import JobError, quoted
from coterie.llm.seeds import named_seed

MIN_END_BITS = 16  # quantizing the embeddings and the head costs the most accuracy


def load_base(spec: LanguageModelSpec, root: str | Path, dtype: torch.dtype = torch.float32) -> Any:
    """Load a job's base model on the CPU, in evaluation mode.

    Raises:
        JobError: If the model cannot be loaded, or is not the one that the job has pinned.
    """
    check_unchanged(spec, root)
    name, revision = locate(spec, root, with_weights=True)
    return load_model(
        name,
        "AutoModelForCausalLM",
        revision=revision,
        dtype=dtype,
        trust_remote_code=spec.trust_remote_code,
    )


def load_base_tokenizer(spec: LanguageModelSpec, root: str | Path) -> Any:
    """Load the tokenizer of a job's base model."""
    return load_tokenizer(*locate(spec, root), trust_remote_code=spec.trust_remote_code)


def with_adapter(base: Any, lora: LoraSpec, revision: str | None = None) -> Any:
    """Return a PEFT model that shares the frozen weights of `base`, and has a new float32 adapter.

    `revision` is the commit of the base model, which an exported adapter names.
    """
    require_package("peft", "LoRA")
    import peft

    config = peft.LoraConfig(
        task_type="CAUSAL_LM",
        r=lora.rank,
        lora_alpha=lora.effective_alpha,
        lora_dropout=lora.dropout,
        target_modules=lora.modules or "all-linear",
    )
    names = [f".{name}" for name, _ in base.named_modules()]
    for wanted in lora.modules or ():
        if not any(name.endswith(f".{wanted}") for name in names):  # PEFT would skip it
            raise JobError(
                f"`task.lora.modules` names {wanted}, but the model has no such layer. Correct "
                "the name, or remove `modules` to adapt every linear layer."
            )
    shared = copy.deepcopy(base, {id(parameter): parameter for parameter in base.parameters()})
    try:
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "fan_in_fan_out")  # PEFT corrects it for each layer
            warnings.filterwarnings("ignore", ".*_pattern keys")  # PEFT adds them for experts
            warnings.simplefilter("ignore", FutureWarning)  # about PEFT's calls to transformers
            return peft.get_peft_model(shared, config, revision=revision)
    except (ValueError, TypeError) as error:
        raise JobError(
            f"LoRA cannot be added to this model ({quoted(error):.300}). Name its linear layers in "
            "`task.lora.modules`, or train all weights."
        ) from error


def initialize_adapter(model: nn.Module, seed: int) -> None:
    """Draw an adapter from PEFT's distributions, with a seed of its own for each parameter.

    A shard therefore starts from the same values as the whole model, on any device.
    """
    for name, parameter in adapter_weights(model).items():
        generator = torch.Generator().manual_seed(named_seed(seed, name))
        values = torch.zeros(parameter.shape)
        if ".lora_A." in name:
            bound = values[0].numel() ** -0.5
            values.uniform_(-bound, bound, generator=generator)
        elif ".lora_embedding_B." in name:
            values.normal_(generator=generator)
        parameter.detach().copy_(values)


def blocks_of(model: nn.Module) -> list[nn.Module]:
    """Return the model's repeated layers, which are the list with the most weights."""
    lists = (part for part in model.modules() if isinstance(part, nn.ModuleList))
    return [*max(lists, key=lambda part: sum(p.numel() for p in part.parameters()), default=())]


def adapter_weights(model: nn.Module) -> dict[str, Tensor]:
    """Return the trainable parameters of a PEFT model by name."""
    return {name: value for name, value in model.named_parameters() if value.requires_grad}


def keep_only_adapter_in_state(model: nn.Module) -> None:
    """Make a model's state dict consist of its adapter, so that nothing else is stored or sent."""
    kept = frozenset(adapter_weights(model))

    def drop_frozen(module: nn.Module, state: dict[str, Tensor], prefix: str, _: object) -> None:
        for name in state.keys() - kept:
            del state[name]

    def allow_frozen_missing(module: nn.Module, keys: Any) -> None:
        keys.missing_keys[:] = [name for name in keys.missing_keys if name in kept]

    model.register_state_dict_post_hook(drop_frozen)  # type: ignore[no-untyped-call]
    model.register_load_state_dict_post_hook(allow_frozen_missing)  # type: ignore[no-untyped-call]


def quantized_bits(model: Any, bits: int | None) -> dict[Tensor, int]:
    """Return the bits of each parameter of a base model that shards store in 8 or 4 bits."""
    if bits is None or bits >= MIN_END_BITS:
        return {}
    return {
        each: bits for block in blocks_of(model) for each in block.parameters() if each.ndim > 1
    }
