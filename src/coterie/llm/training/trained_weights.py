"""Works out which weights a job trains, from the configuration of its model alone."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from coterie.config.language_model import LanguageModelSpec
from coterie.data.pretrained.weights import ModelSource
from coterie.llm.models.description import encoder_tensors
from coterie.llm.models.skeleton import empty_model, with_empty_adapter
from coterie.llm.training.lora_targets import choose_targets
from coterie.llm.training.start_adapter import StartAdapter

MAX_SHOWN_LAYERS = 12


def with_targets(spec: LanguageModelSpec, root: str | Path) -> LanguageModelSpec:
    """Return the section with the layers that its adapter trains, as a run stores them."""
    assert spec.lora is not None
    base = _skeleton(spec, root)
    start = StartAdapter.of(spec, root)
    targets = [*(start.lora.targets or ())] if start else []
    if spec.lora.modules or not start:
        targets = [*dict.fromkeys([*targets, *choose_targets(base, spec.lora)])]
    lora = spec.lora.model_copy(update={"targets": targets})
    if start:
        start.check_fits(with_empty_adapter(base, lora), lora)
    return spec.model_copy(update={"lora": lora})


def describe_trained(spec: LanguageModelSpec, root: str | Path) -> str:
    """Say how many parameters a job trains, and in which layers."""
    base = _skeleton(spec, root)
    total = _count(base.parameters())
    model = with_empty_adapter(base, (with_targets(spec, root) if spec.adapter else spec).lora)
    trained = _count(each for each in model.parameters() if each.requires_grad)
    if spec.lora is None:
        if trained == total:
            return f"All {total:,} parameters are trained."
        frozen = " The encoders stay frozen." if encoder_tensors(base) else ""
        return f"{trained:,} of the model's {total:,} parameters are trained.{frozen}"
    adapted = (name for name, part in model.named_modules() if hasattr(part, "lora_A"))
    names = [*dict.fromkeys(n.replace(".base_layer", "").rpartition(".")[2] for n in adapted)]
    shown = ", ".join(names[:MAX_SHOWN_LAYERS]) + (", ..." if names[MAX_SHOWN_LAYERS:] else "")
    if spec.lora.full_modules:
        shown += f", and in the whole of {', '.join(spec.lora.full_modules)}"
    return f"LoRA trains {trained:,} parameters beside the model's {total:,}, in {shown}."


def _skeleton(spec: LanguageModelSpec, root: str | Path) -> Any:
    return empty_model(ModelSource.without_weights(spec, root))


def _count(parameters: Any) -> int:
    return sum(parameter.numel() for parameter in parameters)
