"""Finds out from a model's configuration what `coterie finetune` trains it for."""

from __future__ import annotations

from enum import StrEnum
from pathlib import Path
from typing import Any

from coterie.data.pretrained.base_model import find_folder
from coterie.data.pretrained.gguf_files import is_gguf
from coterie.data.pretrained.hub.failures import DownloadError
from coterie.data.pretrained.loading import load_config
from coterie.errors import JobError


class ModelKind(StrEnum):
    ENCODER = "a text encoder"
    SEQ2SEQ = "an encoder-decoder"
    DETECTOR = "a detector"
    IMAGES = "an image classifier"


def find_kind(model: str) -> tuple[ModelKind, Any] | None:
    """Return a model's kind and configuration, or None if it may be a causal language model."""
    if Path(model).is_file() or is_gguf(model):
        return None
    try:
        config = load_config(find_folder(model, ".") or model)
    except DownloadError:
        raise
    except JobError:  # It may have code of its own. Otherwise, loading it explains the problem.
        return None
    from transformers.models.auto import modeling_auto

    def class_for(task: str) -> Any:
        return getattr(modeling_auto, f"MODEL_FOR_{task}_MAPPING_NAMES").get(config.model_type)

    if class_for("OBJECT_DETECTION"):
        return ModelKind.DETECTOR, config
    if class_for("IMAGE_CLASSIFICATION"):
        return ModelKind.IMAGES, config
    if config.is_encoder_decoder:
        if class_for("SEQ_TO_SEQ_CAUSAL_LM"):
            return ModelKind.SEQ2SEQ, config
    elif any(getattr(config, key, None) for key in ("is_decoder", "causal", "auto_map")):
        return None
    elif class_for("MASKED_LM") and class_for("SEQUENCE_CLASSIFICATION"):
        return ModelKind.ENCODER, config
    elif (
        class_for("CAUSAL_LM")
        or class_for("IMAGE_TEXT_TO_TEXT")
        or config.get_text_config() is not config
    ):
        return None
    raise JobError(
        f"{model} is a {config.model_type} model, which coterie finetune cannot train. Choose a "
        f"causal language model, {', '.join(ModelKind)}, or train it with `coterie run SCRIPT`."
    )
