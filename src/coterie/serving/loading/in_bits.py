"""Loads a whole language model with its weights in the precision that `--bits` asks for."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch

from coterie.config.language_model import LanguageModelSpec
from coterie.data.pretrained.adapter_folder import base_bits, base_folder, changes_base_weights
from coterie.data.pretrained.weights import ModelSource, open_weights
from coterie.errors import JobError
from coterie.llm.models.skeleton import empty_model
from coterie.llm.models.weight_reader import WeightFormat, load_frozen
from coterie.serving.loading.language_run import check_trained, spec_and_root
from coterie.serving.loading.pretrained import adapter_version, is_causal_source
from coterie.serving.loading.source import Source


def trained_bits(source: Source) -> int | None:
    """Return 8 or 4 for an adapter that was trained on weights in a format of bitsandbytes."""
    bits = base_bits(source.path) if source.is_adapter else getattr(source.spec, "bits", None)
    return bits if bits in (4, 8) else None


def bits_warning(source: Source, bits: int | None) -> str:
    """Return a warning if `bits` gives a run other weights than those that it has trained with."""
    trained = trained_bits(source)
    is_full = isinstance(source.spec, LanguageModelSpec) and source.spec.lora is None
    if bits in (None, trained) or not (trained or (is_full and bits in (4, 8))):
        return ""
    remedy = f"Use --bits {trained}" if trained else "Remove --bits"
    return rounding_warning(source.name, "--bits", bits, remedy)


def rounding_warning(model: str, option: str, bits: int | None, remedy: str) -> str:
    """Return the warning for a model that an option holds in another precision than its own."""
    return (
        f"{model} was not trained in {bits} bits, so {option} {bits} changes its outputs. "
        f"{remedy} for the weights that it was trained with."
    )


def pretrained_source(source: Source) -> ModelSource:
    """Describe a folder's causal language model, or the base model of a run or an adapter."""
    if isinstance(source.spec, LanguageModelSpec):
        return ModelSource.of(*spec_and_root(source))
    folder = base_folder(source.path) if source.is_adapter else source.path
    if not is_causal_source(replace(source, path=folder)):
        raise JobError(
            f"--agents, --memory and --bits need a causal language model, which {source.name} is "
            "not. Use --replicas or --stages instead."
        )
    version = adapter_version(source.path, folder) if source.is_adapter else None
    return replace(ModelSource.named(folder.resolve()), model_version=version)


def load_in_bits(source: Source, bits: int, device: str, trained_paths: Sequence[Path] = ()) -> Any:
    """Load a source without its adapter. `trained_paths` are the files of a run of all weights."""
    if bits not in (32, 16, 8, 4):
        raise JobError(f"`bits` must be 32, 16, 8 or 4, but it is {bits!r}.")
    if source.is_adapter and changes_base_weights(source.path):
        raise JobError(
            f"--bits freezes the base model, but the adapter {source.name} changes its weights. "
            f"Merge them first with: coterie export {source.path} --to huggingface --merge"
        )
    base = pretrained_source(source)
    trained = None
    if trained_paths:
        trained = base.with_weights(trained_paths)
        index = open_weights(trained).index
        shapes = {n: torch.empty(e.shape, dtype=e.dtype, device="meta") for n, e in index.items()}
        check_trained(source, empty_model(base), shapes)
    held = WeightFormat(bits, torch.device(device), uses_integers=not trained_bits(source))
    return load_frozen(base, held, trained)
