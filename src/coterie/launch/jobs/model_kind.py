"""Finds out from a model's configuration what `coterie finetune` trains it for."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from coterie.data.pretrained.base_model import find_folder
from coterie.data.pretrained.gguf_files import is_gguf
from coterie.data.pretrained.hub.failures import DownloadError
from coterie.data.pretrained.loading import load_config
from coterie.data.pretrained.purposes import ModelKind as ModelKind
from coterie.data.pretrained.purposes import Purpose, classes_by_type, purpose_of
from coterie.errors import JobError

LEARNED = {
    ModelKind.LANGUAGE: "to continue texts",
    ModelKind.ENCODER: "to predict one class or number for a whole text",
    ModelKind.SEQ2SEQ: "to write a text for each text",
    ModelKind.DETECTOR: "to find the boxes of objects",
    ModelKind.IMAGES: "to predict one class for a whole image",
}
CONFIRMATIONS = {
    ModelKind.ENCODER: "pass --objective classification or --objective regression",
    ModelKind.IMAGES: "run `coterie train FOLDER --model MODEL`",
}


def find_kind(model: str) -> tuple[ModelKind, Any] | None:
    """Return a model's kind and configuration, or None if it may be a causal language model."""
    found = _inspect(model)
    return None if found is None or found[0] is ModelKind.LANGUAGE else found[:2]


def check_purpose(model: str, has_objective: bool) -> None:
    """Raise JobError if fine-tuning would take away the task that a model was made for."""
    if (found := _inspect(model)) is None:
        return
    kind, _, purpose = found
    if purpose is None or kind in purpose.tuned_as or (has_objective and kind is ModelKind.ENCODER):
        return
    raise JobError(
        f"{model} is a model for {purpose.name}, but coterie finetune would only train it "
        f"{LEARNED[kind]}. If you want that, {CONFIRMATIONS.get(kind, 'name its base model')}. To "
        "keep its task, train it with `coterie run SCRIPT`."
    )


def _inspect(model: str) -> tuple[ModelKind, Any, Purpose | None] | None:
    if Path(model).is_file() or is_gguf(model):
        return None
    try:
        config = load_config(find_folder(model, ".") or model)
    except DownloadError:
        raise
    except JobError:  # It may have code of its own. Otherwise, loading it explains the problem.
        return None
    purpose = purpose_of(next(iter(config.architectures or ()), ""), config)
    if (kind := _kind_of(config)) is None:
        made_for = f" for {purpose.name}" if purpose else ""
        raise JobError(
            f"{model} is a {config.model_type} model{made_for}, which coterie finetune cannot "
            f"train. Choose {', '.join(ModelKind)}, or train it with `coterie run SCRIPT`."
        )
    return kind, config, purpose


def _kind_of(config: Any) -> ModelKind | None:
    def has_class(mapping: str) -> bool:
        return config.model_type in classes_by_type(mapping)

    if has_class("OBJECT_DETECTION"):
        return ModelKind.DETECTOR
    if has_class("IMAGE_CLASSIFICATION"):
        return ModelKind.IMAGES
    if config.is_encoder_decoder:
        return ModelKind.SEQ2SEQ if has_class("SEQ_TO_SEQ_CAUSAL_LM") else None
    if any(getattr(config, key, None) for key in ("is_decoder", "causal", "auto_map")):
        return ModelKind.LANGUAGE
    if has_class("MASKED_LM") and has_class("SEQUENCE_CLASSIFICATION"):
        return ModelKind.ENCODER
    is_wrapper = config.get_text_config() is not config
    if has_class("CAUSAL_LM") or has_class("IMAGE_TEXT_TO_TEXT") or is_wrapper:
        return ModelKind.LANGUAGE
    return None
