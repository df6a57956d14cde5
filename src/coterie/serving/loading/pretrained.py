"""Loads the folder of a Hugging Face model or adapter."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import torch

from coterie.config.language_model import LanguageModelSpec
from coterie.data.pretrained.adapter_folder import adapted_layers, base_bits, load_adapter_folder
from coterie.data.pretrained.loading import load_config
from coterie.data.pretrained.model_files import ADAPTER_FILE, weight_files
from coterie.data.pretrained.weights import ModelSource
from coterie.data.pretrained.whole_model import load_model
from coterie.errors import JobError
from coterie.llm.models.description import AUTO_CLASSES, TEXT_CLASS, model_class
from coterie.llm.models.skeleton import empty_model
from coterie.llm.models.weight_reader import WeightFormat, load_frozen
from coterie.llm.quantization.quantized import BITSANDBYTES, is_from_gguf, quantization_of
from coterie.llm.quantization.quantized_model import can_load_compactly, load_quantized
from coterie.machine.compute.precision import dtype_name, pretrained_dtype
from coterie.machine.dependencies.hub_kernels import allows_hub_kernels
from coterie.serving.loading.language_run import round_base
from coterie.serving.loading.source import Source
from coterie.serving.models.sentence_embeddings import MODULES_FILE, has_pooling


def load_pretrained(folder: Path, device: str) -> Any:
    """Load a whole model. On a GPU, a quantized one uses its format's own kernels if it may."""
    source = _compact_source(folder)
    if source and is_from_gguf(source.config):
        return load_frozen(source, WeightFormat(16, torch.device(device))).eval()
    if source and (device == "cpu" or not _has_own_kernels(source)):
        return load_quantized(source, pretrained_dtype(source.config.get("dtype"), device)).eval()
    # Some embedding models still name the architecture with which they were pretrained.
    needs_head = not has_pooling(folder)
    dtype = _dtype_on(device, folder) if needs_head else "auto"
    return load_model(folder, needs_head=needs_head, dtype=dtype, device=device)


def _has_own_kernels(source: ModelSource) -> bool:
    """The kernels of bitsandbytes are installed, and those of FP8 and MXFP4 come from the Hub."""
    quantization = quantization_of(source.config)
    return allows_hub_kernels() or bool(quantization and quantization.method == BITSANDBYTES)


def open_adapter(folder: Path, device: str = "cpu", *, is_compact: bool = True) -> Any:
    """Load an adapter on the class of its base model that it was trained on."""
    load_base = partial(load_adapter_base, folder, is_compact=is_compact, device=device)
    return load_adapter_folder(folder, load_base)


def load_adapter_base(
    folder: Path, base: Path, dtype: Any = "auto", is_compact: bool = True, device: str = "cpu"
) -> Any:
    """Load the base model of the adapter in `folder`, without that adapter."""
    version = adapter_version(folder, base)
    if source := _compact_source(base):
        source = replace(source, model_version=version)
        if not (is_compact and dtype == "auto"):  # Frozen weights cannot be loaded into.
            return load_quantized(source, torch.float32, is_compact=False)
        return load_quantized(source, pretrained_dtype(source.config.get("dtype"), device))
    dtype = _dtype_on(device, base) if dtype == "auto" else dtype
    model = load_model(base, TEXT_CLASS if version == 1 else None, dtype=dtype, device=device)
    return round_base(model, base_bits(folder))


def _dtype_on(device: str, folder: Path) -> Any:
    """Return the type in which a device loads a model, or "auto" for that of its files.

    Only language models are converted, because generation notices if float16 overflows.
    """
    if device == "cpu":
        return "auto"
    config = load_config(folder).to_dict()
    stored = config.get("dtype")
    dtype = pretrained_dtype(stored, device)
    is_kept = stored in (None, dtype_name(dtype)) or quantization_of(config)
    return "auto" if is_kept or language_source(folder) is None else dtype


def adapter_version(folder: Path, base: Path) -> int | None:
    """Return the `model_version` with which the base model of an adapter must be loaded."""
    is_wrapper = model_class(load_config(base)) != TEXT_CLASS
    named = language_source(base) if is_wrapper else None
    return fitting_version(folder, named) if named else None


def is_causal_source(source: Source) -> bool:
    """Check whether a source is a run of `coterie finetune` or a whole causal language model."""
    if isinstance(source.spec, LanguageModelSpec):
        return True
    if not source.is_huggingface or source.is_adapter or (source.path / MODULES_FILE).is_file():
        return False
    config = load_config(str(source.path), None, False)
    names = [] if config.is_encoder_decoder else config.architectures or []
    is_named = any(name.endswith(("ForCausalLM", "LMHeadModel")) for name in names)
    return is_named or (bool(names) and _names_its_class(config))


def _names_its_class(config: Any) -> bool:
    """Check whether a checkpoint names a class that continues a text, such as a wrapper."""
    import transformers

    known = getattr(transformers, AUTO_CLASSES[model_class(config)]).get(type(config), None)
    return getattr(known, "__name__", None) in config.architectures


def language_source(folder: Path) -> ModelSource | None:
    """Describe a folder's model if the class that it names generates text, or else return None."""
    try:
        config = load_config(folder)
        source = ModelSource(str(folder.resolve()), config=config.to_dict())
        source = source.with_weights(weight_files(folder))
        is_named = type(empty_model(source)).__name__ in (config.architectures or ())
    except JobError:
        return None
    return source if is_named and not config.is_encoder_decoder else None


def fitting_version(adapter: Path, base: ModelSource) -> int | None:
    """Return 1 if an adapter fits only the text-only class, which `model_version` 1 trains."""
    layers = adapted_layers(adapter)
    for version in (None, 1):
        try:
            model = empty_model(replace(base, model_version=version))
        except JobError:
            break
        if layers <= {name for name, _ in model.named_modules()}:
            return version
    return None


def _compact_source(folder: Path) -> ModelSource | None:
    if (folder / ADAPTER_FILE).is_file() or not quantization_of(load_config(folder).to_dict()):
        return None
    source = language_source(folder)
    return source if source and can_load_compactly(source) else None
