"""Loads the model and the processor of a Hub task, before and after training."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from coterie.config.hub_specs import DetectionSpec, HubSpec
from coterie.data.pretrained.errors import pretrained_errors
from coterie.data.pretrained.loading import (
    load_config,
    load_generation_config,
    load_image_processor,
    load_tokenizer,
)
from coterie.data.pretrained.task_model import locate_pretrained
from coterie.data.pretrained.whole_model import load_model, read_model
from coterie.runs.signature import Signature
from coterie.tasks.base import Weights
from coterie.tasks.optimizers import IS_HEAD


def processor_of(spec: HubSpec, root: str) -> Any:
    load = load_image_processor if isinstance(spec, DetectionSpec) else load_tokenizer
    return load(locate_pretrained(spec, root))


def with_classes(source: str, classes: Sequence[str] | None, **changes: Any) -> Any:
    """Load the configuration of a model, with other classes if any are given."""
    if classes:
        changes |= {"num_labels": len(classes), "id2label": dict(enumerate(classes))}
        changes["label2id"] = {name: number for number, name in enumerate(classes)}
    return load_config(source, **changes)


def build_hub_model(spec: HubSpec, root: str, weights: Mapping[str, Tensor] | None = None) -> Any:
    """Load the pretrained model, or build it from trained `weights`, which the caller checks."""
    source = locate_pretrained(spec, root, with_weights=weights is None)
    config = with_classes(source, classes := getattr(spec, "classes", None))
    import transformers

    task = "OBJECT_DETECTION" if isinstance(spec, DetectionSpec) else "SEQ_TO_SEQ_CAUSAL_LM"
    kind = getattr(transformers, f"MODEL_FOR_{task}_MAPPING")[type(config)]
    options = {"config": config, "dtype": torch.float32}
    if weights is not None:  # Only the weights show whether the embeddings are tied.
        model = read_model(kind, source, state_dict=dict(weights), **options)[0]
        model.config.name_or_path = source
        if model.can_generate():
            load_generation_config(model, source, None)
        return model
    head = _class_weights(kind, source) if classes else set()
    model = load_model(source, kind.__name__, new_weights=lambda _: head, **options)
    for name, parameter in model.named_parameters():
        if name in head:
            vars(parameter)[IS_HEAD] = True
    return model


def _class_weights(kind: Any, source: str) -> set[str]:
    """Return the names of the weights whose shape depends on the number of classes."""
    with pretrained_errors(source), torch.device("meta"):
        few, more = (kind(with_classes(source, names)).state_dict() for names in ("ab", "abc"))
    return {name for name in few if few[name].shape != more[name].shape}


def trained_model(
    spec: HubSpec, root: str, weights: Weights, signature: Signature
) -> tuple[nn.Module, Weights]:
    """Build the model for the weights of a finished run, without loading pretrained ones."""
    return build_hub_model(spec, root, weights), weights
