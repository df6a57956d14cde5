"""Chooses the layers that get a LoRA adapter, and adds it.

The default is every linear layer of the text model's blocks that each token passes through. A run
stores its targets, so that it does not depend on this rule or on the version of PEFT.
"""

from __future__ import annotations

import copy
import re
import warnings
from collections.abc import Collection, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from coterie.config.installed import require_package
from coterie.config.language_model import LoraSpec
from coterie.errors import JobError, quoted
from coterie.llm.models.description import blocks_of, encoders_of
from coterie.llm.training.full_modules import copied_in_float32, full_module_names
from coterie.machine.dependencies.hub_kernels import without_hub_kernels

ANY_NUMBER = "*"
_FIRST_NUMBER = re.compile(r"(?<=\.)\d+(?=\.)")


def with_adapter(base: Any, lora: LoraSpec, revision: str | None = None) -> Any:
    """Return a PEFT model that shares the frozen weights of `base`, and has a new float32 adapter.

    `revision` is the commit of the base model, which an exported adapter names.
    """
    try:
        return _adapted(base, lora, lora.targets or choose_targets(base, lora), revision)
    except JobError:  # It is also a ValueError.
        raise
    except (ValueError, TypeError) as error:
        raise JobError(
            f"LoRA cannot be added to this model ({quoted(error):.300}). Name its linear layers in "
            "`task.lora.modules`, or train all weights."
        ) from error


def choose_targets(base: Any, lora: LoraSpec) -> list[str]:
    """Return the full names of the layers to adapt, with `*` for the number of any block."""
    if lora.modules:
        return as_patterns(base, [n for wanted in lora.modules for n in _named(base, wanted)])
    names = {part: name for name, part in base.named_modules()}
    width = _width(base)
    layers = (layer for block in blocks_of(base) for layer in _default_layers(block, width))
    patterns = as_patterns(base, [names[layer] for layer in layers])
    if not _peft_adapts(base, patterns):
        patterns = [each for each in patterns if _peft_adapts(base, [each])]
    if not patterns:
        raise JobError(
            "The blocks of this model have no linear layer that LoRA can adapt. Name other layers "
            "in `task.lora.modules`, or train all weights."
        )
    return patterns


def expert_weights(module: nn.Module) -> list[Tensor]:
    """Return a module's own stacks of matrices, each of which holds one matrix per expert."""
    own = () if isinstance(module, nn.Conv1d) else module.parameters(recurse=False)
    return [each for each in own if each.ndim == 3 and min(each.shape) > 1]


def routers(module: nn.Module) -> list[nn.Module]:
    """Return the children of a module that choose or weight its experts."""
    children = [*module.children()]
    counts = {child: count for child in children if (count := _num_experts(child, children))}
    others = (child for child in children if counts and child not in counts)
    return [child for child in others if _is_gate(child, (1, *counts.values()))]


def _default_layers(module: nn.Module, width: int) -> Iterator[nn.Module]:
    children = [*module.children()]
    gates = routers(module)
    is_recurrent = any(isinstance(child, nn.Conv1d) for child in children)
    for child in children:
        if child in gates or _num_experts(child, children):
            continue
        if (sizes := _linear_sizes(child)) is None:
            yield from _default_layers(child, width)
        # Recurrent kernels read the weights of later projections directly, and skip an adapter.
        elif (not is_recurrent or sizes[0] == width != sizes[1]) and _is_dense(child, sizes):
            yield child


def _is_dense(layer: Any, sizes: tuple[int, int]) -> bool:
    """Check that a layer maps all inputs to all outputs, which a grouped linear layer does not."""
    if type(layer).forward is nn.Linear.forward:
        return True
    weights = {n: torch.empty(p.shape, device="meta") for n, p in layer.named_parameters()}
    try:
        output = torch.func.functional_call(
            layer, weights, torch.empty(1, 1, sizes[0], device="meta")
        )
    except RuntimeError, TypeError, ValueError:
        return False
    return isinstance(output, Tensor) and output.shape == (1, 1, sizes[1])


def _num_experts(module: nn.Module, siblings: Sequence[nn.Module]) -> int:
    """Return the number of experts if a module holds some, and otherwise 0."""
    if isinstance(module, nn.ModuleList | nn.ModuleDict):
        has_router = any(_is_gate(each, [len(module)]) for each in siblings if each is not module)
        return len(module) if has_router else 0
    stacks = expert_weights(module)
    return len(stacks[0]) if stacks and not any(map(_linear_sizes, module.children())) else 0


def _is_gate(module: nn.Module, num_outputs: Collection[int]) -> bool:
    """Check whether a module has a single matrix, which gives one of these numbers of scores."""
    # Where a weight is parametrized, as by weight normalization, a module has that name too.
    matrices = [p for p in module.modules() if isinstance(getattr(p, "weight", None), Tensor)]
    shapes = [_linear_sizes(part) or part.weight.shape[::-1] for part in matrices]  # type: ignore[index]
    outputs = [shape[1] for shape in shapes if len(shape) == 2]
    return len(outputs) == 1 and outputs[0] in num_outputs


def _linear_sizes(module: Any) -> tuple[int, int] | None:
    """Return the numbers of inputs and outputs of a linear layer, or None for another module."""
    from transformers.pytorch_utils import Conv1D

    if isinstance(module, nn.Linear):
        return module.in_features, module.out_features
    return (module.nx, module.nf) if isinstance(module, Conv1D) else None


def _width(base: Any) -> int:
    width = getattr(base.config.get_text_config(), "hidden_size", None)
    return int(width or base.get_input_embeddings().weight.shape[1])


def _named(base: Any, wanted: str) -> list[str]:
    """Return what an entry of `modules` stands for. Encoders count only if nothing else matches."""
    found = {name: part for name, part in base.named_modules() if f".{name}".endswith(f".{wanted}")}
    if not found:  # PEFT would skip it.
        raise JobError(
            f"`task.lora.modules` names {wanted}, but the model has no such layer. Correct the "
            "name, or remove `modules` to adapt the default layers."
        )
    in_encoders = {part for encoder in encoders_of(base) for part in encoder.modules()}
    names = []
    for name in [name for name, part in found.items() if part not in in_encoders] or found:
        stacks = set(expert_weights(found[name]))
        names += [f"{name}.{n}" for n, p in found[name].named_parameters() if p in stacks] or [name]
    return names


def as_patterns(base: Any, names: Sequence[str]) -> list[str]:
    """Replace the number of the block in each name, unless that would match further layers."""
    wanted = set(names)
    inexact = {_pattern(name) for name in _all_names(base) if name not in wanted}
    return [*dict.fromkeys(n if _pattern(n) in inexact else _pattern(n) for n in names)]


def _pattern(name: str) -> str:
    return _FIRST_NUMBER.sub(ANY_NUMBER, name, count=1)


def _all_names(base: Any) -> list[str]:
    return [
        name for members in (base.named_modules, base.named_parameters) for name, _ in members()
    ]


def _expanded(base: Any, targets: Sequence[str]) -> list[str]:
    patterns = {each for each in targets if ANY_NUMBER in each}
    matched = [name for name in _all_names(base) if _pattern(name) in patterns]
    return [*matched, *(each for each in targets if each not in patterns)]


def _peft_adapts(base: Any, patterns: Sequence[str]) -> bool:
    """Check that PEFT adapts just these layers. In some families, it takes a name for experts."""
    try:
        with torch.device("meta"):
            model = _adapted(base, LoraSpec(), patterns, is_trial=True).get_base_model()
    except ValueError, TypeError:
        return False
    adapted = {name for name, part in model.named_modules() if hasattr(part, "lora_A")}
    return adapted == set(_expanded(base, patterns))


@without_hub_kernels()  # PEFT imports bitsandbytes.
def _adapted(
    base: Any,
    lora: LoraSpec,
    targets: str | Sequence[str],
    revision: str | None = None,
    is_trial: bool = False,
) -> Any:
    require_package("peft", "LoRA")
    import peft

    modules = targets
    stacks = []
    if not isinstance(targets, str):
        names = _expanded(base, targets)
        parameters = dict(base.named_parameters())
        stacks = [name for name in names if name in parameters]
        modules = [name for name in names if name not in parameters]
    full = full_module_names(base, lora.full_modules) if lora.full_modules else []
    config = peft.LoraConfig(
        task_type="CAUSAL_LM",
        r=lora.rank,
        lora_alpha=lora.effective_alpha,
        lora_dropout=lora.dropout,
        target_modules=modules,
        target_parameters=stacks or None,
        modules_to_save=full or None,
    )
    trained = [parameter for parameter in base.parameters() if parameter.requires_grad]
    shared = copy.deepcopy(base, {id(parameter): parameter for parameter in base.parameters()})
    try:
        with warnings.catch_warnings(), copied_in_float32(shared, full):
            warnings.filterwarnings("ignore", ".*ensure_weight_tying")
            warnings.filterwarnings("ignore", "fan_in_fan_out")  # PEFT corrects it for each layer
            warnings.filterwarnings("ignore", ".*_pattern keys")  # PEFT adds them for experts
            warnings.simplefilter("ignore", Warning if is_trial else FutureWarning)
            return peft.get_peft_model(
                shared, config, revision=revision, low_cpu_mem_usage=is_trial
            )
    finally:
        for parameter in trained if is_trial else ():  # PEFT has frozen the shared weights.
            parameter.requires_grad_()
