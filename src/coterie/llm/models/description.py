"""Finds the class of a language model and its parts, by inspecting it instead of by its name."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from torch import Tensor, nn

from coterie.errors import JobError
from coterie.machine.dependencies.torch_modules import base_model

TEXT_CLASS = "AutoModelForCausalLM"
# The auto classes of transformers that can hold a model which continues a text.
AUTO_CLASSES = {
    TEXT_CLASS: "MODEL_FOR_CAUSAL_LM_MAPPING",
    "AutoModelForImageTextToText": "MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING",
    "AutoModelForMultimodalLM": "MODEL_FOR_MULTIMODAL_LM_MAPPING",
    "AutoModelForSeq2SeqLM": "MODEL_FOR_SEQ_TO_SEQ_CAUSAL_LM_MAPPING",
}


def model_class(config: Any, model_version: int | None = None) -> str:
    """Return the name of the auto class that loads the architecture which a checkpoint names.

    Version 1 loads the text-only class, even if the checkpoint wraps it together with an encoder.
    """
    if model_version == 1 or config.is_encoder_decoder:
        return TEXT_CLASS
    offered = dict(_offered_classes(config))
    named = (auto for auto, name in offered.items() if name in (config.architectures or ()))
    return next(named, None) or next(iter(offered), TEXT_CLASS)


def _offered_classes(config: Any) -> Iterator[tuple[str, str]]:
    import transformers

    own_code = getattr(config, "auto_map", None) or {}
    for auto, mapping_name in AUTO_CLASSES.items():
        mapping = getattr(transformers, mapping_name, {})
        if type(config) in mapping:
            yield auto, getattr(mapping[type(config)], "__name__", "")
        elif auto in own_code:
            yield auto, str(own_code[auto]).rpartition(".")[2]
        else:
            continue
        if not config.sub_configs:  # Each further mapping takes time to import.
            return


def check_text_model(model: Any, name: str) -> None:
    """Raise JobError unless a model has the parts that every command relies on."""
    if _embeddings(model) is None or not blocks_of(model):
        raise JobError(
            f"{name} is a {type(model).__name__}, which has no text model with token embeddings "
            "and a list of blocks. Choose a causal language model."
        )
    if not hasattr(model, "prepare_inputs_for_generation"):
        raise JobError(
            f"{name} is a {type(model).__name__}, which does not generate text token by token. "
            "Choose a causal language model."
        )


def text_model(model: nn.Module) -> nn.Module:
    """Return the innermost model that has both the token embeddings and a list of layers."""
    found = base_model(model)
    embeddings = _embeddings(found)
    for part in _ancestors(found, embeddings) if embeddings is not None else ():
        if _is_model(part) and any(isinstance(each, nn.ModuleList) for each in part.modules()):
            found = part
    return found


def wrappers_of(model: nn.Module) -> list[nn.Module]:
    """Return the modules that contain the text model, beginning with the outermost."""
    return _ancestors(base_model(model), text_model(model))[:-1]


def blocks_of(model: nn.Module) -> list[nn.Module]:
    """Return the text model's repeated layers, which are its list with the most weights."""
    text = text_model(model)
    inner = {part for encoder in _inner_encoders(text) for part in encoder.modules()}
    lists = [part for part in text.modules() if isinstance(part, nn.ModuleList)]
    own = [part for part in lists if part not in inner] or lists
    return [*max(own, key=lambda part: sum(p.numel() for p in part.parameters()), default=())]


def head_of(model: nn.Module) -> nn.Module | None:
    """Return the output layer. Some wrappers leave it to the language model inside them."""
    owners: list[Any] = [*wrappers_of(model), text_model(model)]
    heads = (each.get_output_embeddings() for each in owners if _is_model(each))
    return next((head for head in heads if head is not None), None)


def encoders_of(model: nn.Module) -> list[nn.Module]:
    """Return the modules that only images or sounds pass through, including their projectors."""
    whole: Any = base_model(model)
    text = text_model(whole)
    if not _is_model(whole) or not whole.config.sub_configs:
        return []
    used = {*_ancestors(whole, text), *_ancestors(whole, head_of(whole))}
    parents = wrappers_of(whole)
    beside = [child for parent in parents for child in parent.children() if child not in used]
    # A model without any encoder may still have a final norm beside its text model.
    is_wrapper = whole.config.get_text_config() is not whole.config
    blocks = set(blocks_of(whole))
    found = [*(beside if is_wrapper else ()), *_inner_encoders(text)]
    return [part for part in found if blocks.isdisjoint(part.modules())]


def encoder_tensors(model: nn.Module) -> set[Tensor]:
    """Return the parameters and buffers that a text without images or sounds never uses."""
    encoders = encoders_of(model)
    inside = {part for encoder in encoders for part in encoder.modules()}
    outside = (part for part in model.modules() if encoders and part not in inside)
    tied = {parameter for part in outside for parameter in part.parameters(recurse=False)}
    return {each for part in encoders for each in (*part.parameters(), *part.buffers())} - tied


def trains_only_encoders(model: nn.Module) -> bool:
    """Check whether a text without images or sounds passes through no trained parameter."""
    return {each for each in model.parameters() if each.requires_grad} <= encoder_tensors(model)


def freeze_encoders(model: nn.Module, model_version: int | None = None) -> None:
    """Exclude the encoders from the training of all weights. Version 1 has included them."""
    for tensor in encoder_tensors(model) if model_version != 1 else ():
        tensor.requires_grad_(False)


def _embeddings(model: Any) -> nn.Module | None:
    try:
        found = model.get_input_embeddings()
    except AttributeError, NotImplementedError:
        return None
    return found if isinstance(found, nn.Module) else None


def _is_model(module: nn.Module) -> bool:
    return hasattr(module, "config") and hasattr(module, "get_input_embeddings")


def _inner_encoders(text: nn.Module) -> list[nn.Module]:
    """Return the other models that a text model contains, such as the vision tower of Idefics."""
    embeddings = _embeddings(text)
    models = (part for part in text.modules() if _is_model(part))
    return [part for part in models if embeddings not in {*part.modules()}]


def _ancestors(root: nn.Module, module: nn.Module | None) -> list[nn.Module]:
    """Return the path from `root` down to a module, with both ends, or [] if there is none."""
    name = next((name for name, part in root.named_modules() if part is module), None)
    if name is None:
        return []
    steps = name.split(".") if name else []
    return [root.get_submodule(".".join(steps[:depth])) for depth in range(len(steps) + 1)]
