"""Works out which weights a job trains, from the configuration of its model alone."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from coterie.config.language_model import LanguageModelSpec
from coterie.data.pretrained.weights import ModelSource
from coterie.llm.models.description import encoder_tensors
from coterie.llm.models.skeleton import empty_model, with_empty_adapter
from coterie.llm.training.lora_targets import choose_targets

MAX_SHOWN_LAYERS = 12


def with_targets(spec: LanguageModelSpec, root: str | Path) -> LanguageModelSpec:
    """Return the section with the layers that its adapter trains, as a run stores them."""
    assert spec.lora is not None
    targets = choose_targets(_skeleton(spec, root), spec.lora)
    return spec.model_copy(update={"lora": spec.lora.model_copy(update={"targets": targets})})


def describe_trained(spec: LanguageModelSpec, root: str | Path) -> str:
    """Say how many parameters a job trains, and in which layers."""
    base = _skeleton(spec, root)
    total = _count(base.parameters())
    model = with_empty_adapter(base, spec.lora)
    trained = _count(each for each in model.parameters() if each.requires_grad)
    if spec.lora is None:
        if trained == total:
            return f"All {total:,} parameters are trained."
        frozen = " The encoders stay frozen." if encoder_tensors(base) else ""
        return f"{trained:,} of the model's {total:,} parameters are trained.{frozen}"
    adapted = (name for name, part in model.named_modules() if hasattr(part, "lora_A"))
    names = [*dict.fromkeys(n.replace(".base_layer", "").rpartition(".")[2] for n in adapted)]
    shown = ", ".join(names[:MAX_SHOWN_LAYERS]) + (", ..." if names[MAX_SHOWN_LAYERS:] else "")
    return f"LoRA trains {trained:,} parameters beside the model's {total:,}, in {shown}."


def _skeleton(spec: LanguageModelSpec, root: str | Path) -> Any:
    return empty_model(ModelSource.without_weights(spec, root))


def _count(parameters: Any) -> int:
    return sum(parameter.numel() for parameter in parameters)
