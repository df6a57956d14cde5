"""Loads the model and the tokenizer of a run that has fine-tuned a language model."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn

from coterie.config.language_model import LanguageModelSpec
from coterie.data.pretrained.adapter_folder import apply_adapter
from coterie.data.pretrained.base_model import locate
from coterie.data.pretrained.chat_settings import add_processor_template
from coterie.errors import CheckpointError
from coterie.llm.chat.chat_template import PLAIN_TEMPLATE
from coterie.llm.chat.template_options import Options, bind_options
from coterie.llm.models.model import (
    adapter_weights,
    load_base,
    load_base_tokenizer,
    load_compact_base,
    quantized_bits,
    with_adapter,
)
from coterie.llm.models.stored_layout import stored_quantization
from coterie.llm.quantization.frozen import rounded
from coterie.llm.quantization.quantized_files import packed_weights
from coterie.llm.training.start_adapter import find_adapter
from coterie.machine.compute.precision import tuned_dtype
from coterie.machine.compute.torch_device import fork_random_state
from coterie.runs.signature import Signature
from coterie.serving.loading.source import Source
from coterie.training.serialization import find_difference


def build_language_model(source: Source, weights: Mapping[str, Tensor], device: str) -> nn.Module:
    """Load a run's base model, and give it the trained adapter or weights."""
    return with_trained(source, load_run_base(source, device), weights)


def load_run_base(source: Source, device: str) -> nn.Module:
    """Load a run's base model with the values that it had during training.

    As in training, a GPU holds frozen weights in the job's precision, and trained ones in float32.
    """
    return _load_rounded(*spec_and_root(source), device)


def load_start(spec: LanguageModelSpec, root: str, device: str) -> nn.Module:
    """Load the model from which a job starts, including the adapter of an earlier stage."""
    model = _load_rounded(spec, root, device)
    if spec.adapter:
        with fork_random_state():
            model = apply_adapter(model, find_adapter(spec.adapter, spec.adapter_revision, root))
    return model.eval()


def _load_rounded(spec: LanguageModelSpec, root: str, device: str) -> nn.Module:
    dtype = torch.float32 if spec.lora is None else tuned_dtype(spec.precision, device)
    if spec.lora is not None and spec.bits in (4, 8) and device != "cpu":
        compact: nn.Module = load_compact_base(spec, root, dtype, device)
        return compact
    model: nn.Module = load_base(spec, root, dtype, device)
    return model if spec.lora is None else round_base(model, spec.bits)


def round_base(model: nn.Module, bits: int | None) -> nn.Module:
    """Give a base model the quantised weights that its adapter has learned to correct."""
    for weight, weight_bits in quantized_bits(model, bits).items():
        weight.data = rounded(weight.data, weight_bits).to(weight.dtype)
    return model


def with_trained(source: Source, model: nn.Module, weights: Mapping[str, Tensor]) -> nn.Module:
    """Return a base model with a run's weights. An adapter leaves the given model unchanged."""
    if (lora := spec_and_root(source)[0].lora) is not None:
        with fork_random_state():
            model = with_adapter(model, lora, locate_base(source)[1])
    names = check_trained(source, model, weights)
    model.load_state_dict({name: weights[name] for name in names}, strict=False)
    return model.eval()


def check_trained(source: Source, model: nn.Module, weights: Mapping[str, Any]) -> list[str]:
    """Return the names of a run's trained weights, or raise CheckpointError if they do not fit."""
    if spec_and_root(source)[0].lora is not None:
        expected = adapter_weights(model)
    else:  # A split run stores no buffers or frozen weights, and stores tied weights once.
        parameters = adapter_weights(model)
        state = model.state_dict()
        expected = {name: state[name] for name in state if name in parameters or name in weights}
        # With `model_version` 1, a run also stores the matrices that bitsandbytes has frozen.
        for name, packed in packed_weights(weights, stored_quantization(model)).items():
            expected.pop(name, None)
            weights = {n: each for n, each in weights.items() if n not in packed.parts.values()}
    if difference := find_difference(expected, weights):
        raise CheckpointError(
            f"{difference}. Restore `task.model` and `task.lora` in {source.path / 'job.yaml'} to "
            "the values with which the run was trained."
        )
    return [*weights]


def load_run_tokenizer(source: Source) -> Any:
    """Load a run's tokenizer, with the chat template and the options that it was trained with."""
    (spec, root), signature = spec_and_root(source), source.signature() or Signature()
    tokenizer = load_base_tokenizer(spec, root)
    if not spec.chat_options.has_former_prompts:
        add_processor_template(tokenizer, *locate(spec, root))
    if signature.is_chat and not tokenizer.chat_template:
        tokenizer.chat_template = PLAIN_TEMPLATE
    bind_options(tokenizer, trained_options(source))
    return tokenizer


def trained_options(source: Source) -> Options:
    """Return the template's options in a run's job, and those that were chosen for its data."""
    chosen = (source.signature() or Signature()).template_options
    return {**spec_and_root(source)[0].template_options, **chosen}


def locate_base(source: Source) -> tuple[str, str | None]:
    """Return the folder or Hub ID of a run's base model, and its commit on the Hub."""
    return locate(*spec_and_root(source))


def spec_and_root(source: Source) -> tuple[LanguageModelSpec, str]:
    """Return the `task` section of a run, and the folder that its paths are relative to."""
    assert isinstance(source.spec, LanguageModelSpec)
    source.check_base()
    return source.spec, source.find_root((), [source.spec.model])
