"""Works out which weights a job trains, from the configuration of its model alone."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from coterie.config.language_model import LanguageModelSpec, LoraSpec
from coterie.data.pretrained.weights import ModelSource
from coterie.llm.models.description import encoder_tensors
from coterie.llm.models.remembered import remembered
from coterie.llm.models.skeleton import chosen_targets, empty_model, with_empty_adapter
from coterie.llm.training.new_tokens import end_layers, is_trained_in_full
from coterie.llm.training.start_adapter import StartAdapter

MAX_SHOWN_LAYERS = 12


def with_targets(spec: LanguageModelSpec, root: str | Path) -> LanguageModelSpec:
    """Return the section with the layers that its adapter trains, as a run stores them."""
    assert spec.lora is not None
    source = ModelSource.without_weights(spec, root)
    start = StartAdapter.of(spec, root)
    targets = [*(start.lora.targets or ())] if start else []
    if spec.lora.modules or not start:
        targets = [*dict.fromkeys([*targets, *chosen_targets(source, spec.lora)])]
    if spec.lora.tokens:
        ends = (each for each in end_layers(source) if not is_trained_in_full(each, spec.lora))
        targets = [*dict.fromkeys([*targets, *filter(None, ends)])]
    lora = spec.lora.model_copy(update={"targets": targets})
    if start:
        start.check_fits(with_empty_adapter(empty_model(source), lora), lora)
    return spec.model_copy(update={"lora": lora})


def describe_trained(spec: LanguageModelSpec, root: str | Path) -> str:
    """Say how many parameters a job trains, and in which layers."""
    if spec.lora and (spec.adapter or not spec.lora.targets):
        spec = with_targets(spec, root)
    return _description(ModelSource.without_weights(spec, root), spec.lora)


@remembered
def _description(source: ModelSource, lora: LoraSpec | None) -> str:
    base = empty_model(source)
    total = _count(base.parameters())
    model = with_empty_adapter(base, lora)
    trained = _count(each for each in model.parameters() if each.requires_grad)
    if lora is None:
        if trained == total:
            return f"All {total:,} parameters are trained."
        frozen = " The encoders stay frozen." if encoder_tensors(base) else ""
        return f"{trained:,} of the model's {total:,} parameters are trained.{frozen}"
    adapted = (name for name, part in model.named_modules() if hasattr(part, "lora_A"))
    names = [*dict.fromkeys(n.replace(".base_layer", "").rpartition(".")[2] for n in adapted)]
    shown = ", ".join(names[:MAX_SHOWN_LAYERS]) + (", ..." if names[MAX_SHOWN_LAYERS:] else "")
    if lora.full_modules:
        shown += f", and in the whole of {', '.join(lora.full_modules)}"
    return f"LoRA trains {trained:,} parameters beside the model's {total:,}, in {shown}."


def _count(parameters: Any) -> int:
    return sum(parameter.numel() for parameter in parameters)
