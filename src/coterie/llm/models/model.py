"""Loads the base model of a job, and manages the weights of its LoRA adapter."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from coterie.config.language_model import LanguageModelSpec
from coterie.data.pretrained.base_model import check_unchanged, locate
from coterie.data.pretrained.loading import load_config, load_tokenizer
from coterie.data.pretrained.weights import ModelSource
from coterie.data.pretrained.whole_model import load_model
from coterie.errors import JobError
from coterie.llm.models.compact_state import mark_compact
from coterie.llm.models.description import (
    blocks_of,
    check_text_model,
    freeze_encoders,
    head_of,
    model_class,
)
from coterie.llm.models.seeds import named_seed
from coterie.llm.models.skeleton import replace_tensors
from coterie.llm.quantization.frozen import freeze
from coterie.llm.quantization.quantized import quantization_of
from coterie.llm.quantization.quantized_model import can_load_compactly, load_quantized
from coterie.llm.training.full_modules import COPY, reset_full_modules
from coterie.llm.training.lora_targets import with_adapter as with_adapter

MIN_END_BITS = 16  # quantizing the embeddings and the head costs the most accuracy


def load_base(
    spec: LanguageModelSpec,
    root: str | Path,
    dtype: torch.dtype = torch.float32,
    device: str = "cpu",
) -> Any:
    """Load a job's base model in evaluation mode.

    Raises:
        JobError: If the model cannot be loaded, or is not the one that the job has pinned.
    """
    name, revision = locate(spec, root, with_weights=True)
    config = load_config(name, revision, spec.trust_remote_code)
    if quantization_of(config.to_dict()) and can_load_compactly(base := ModelSource.of(spec, root)):
        return load_quantized(base, dtype, is_compact=spec.lora is not None).to(device)
    check_unchanged(spec, root)
    model = load_model(
        name,
        model_class(config, spec.model_version),
        revision=revision,
        dtype=dtype,
        device=device,
        trust_remote_code=spec.trust_remote_code,
    )
    check_text_model(model, spec.model)
    freeze_encoders(model, spec.model_version)
    if spec.optimizer_bits == 8:
        mark_compact(blocks_of(model))
    return model


def load_compact_base(
    spec: LanguageModelSpec, root: str | Path, dtype: torch.dtype, device: str
) -> Any:
    """Load a job's base model with its blocks in `spec.bits`, as its shards have held them."""
    model = load_base(spec, root, dtype)
    place = torch.device(device)
    bits = quantized_bits(model, spec.bits)
    replace_tensors(model, lambda w: freeze(w.data, bits[w], w.dtype, place) if w in bits else w)
    if any(each.ndim == 3 for each in bits):  # The others need all experts converted at once.
        model.set_experts_implementation("eager")
    return model.to(place)


def load_base_tokenizer(spec: LanguageModelSpec, root: str | Path) -> Any:
    """Load the tokenizer of a job's base model, with the job's chat template if it has one."""
    tokenizer = load_tokenizer(*locate(spec, root), trust_remote_code=spec.trust_remote_code)
    if spec.chat_template:
        tokenizer.chat_template = spec.chat_template
    return tokenizer


def initialize_adapter(model: nn.Module, seed: int, tokens: Sequence[int] = ()) -> None:
    """Draw an adapter from PEFT's distributions, with a seed of its own for each parameter.

    A shard therefore starts from the same values as the whole model, on any device. The layers at
    the two ends are prepared to learn the embeddings of `tokens`.
    """
    reset_full_modules(model)
    for name, parameter in adapter_weights(model).items():
        if COPY in name:
            continue
        generator = torch.Generator().manual_seed(named_seed(seed, name))
        values = torch.zeros(parameter.shape)
        if ".lora_A." in name:
            bound = values[0].numel() ** -0.5
            values.uniform_(-bound, bound, generator=generator)
        elif ".lora_embedding_B." in name:
            values.normal_(generator=generator)
        parameter.detach().copy_(values)
    if tokens:
        _select_tokens(model, tokens, seed)


def _select_tokens(model: Any, tokens: Sequence[int], seed: int) -> None:
    """Exchange the roles of the two factors, so that the one that starts at zero holds embeddings.

    The other factor selects one of its rows for each token, or a mixture if there are too few. The
    tokens then learn as fast as in full training, and the result is still a plain LoRA adapter.
    """
    head: Any = head_of(model)
    embedding = model.get_input_embeddings()
    factors = []  # V is the size of the vocabulary, R the rank, and E the width of an embedding.
    if hasattr(head, "lora_B"):
        factors.append(
            (head.lora_B["default"].weight, head.lora_A["default"].weight[: len(tokens)])
        )
    if hasattr(embedding, "lora_embedding_A"):
        # Its usual random factor would let the embeddings of all tokens drift.
        pair = embedding.lora_embedding_A["default"], embedding.lora_embedding_B["default"]
        factors.append((pair[0].T, pair[1].T))
    for selector_VR, rows_RE in factors:
        if not selector_VR.requires_grad:  # Another shard holds it.
            continue
        if max(tokens) >= len(selector_VR):
            raise JobError(
                f"`task.lora.tokens` has the ID {max(tokens)}, but the model has only "
                f"{len(selector_VR)} embeddings. Remove it."
            )
        rank = selector_VR.shape[1]
        generator = torch.Generator().manual_seed(named_seed(seed, "tokens"))
        codes = torch.randn(len(tokens), rank, generator=generator)
        codes[:rank] = torch.eye(rank)[: len(tokens)]
        selector_VR.detach()[[*tokens]] = nn.functional.normalize(codes).to(selector_VR)
        rows_RE.detach().zero_()


def adapter_weights(model: nn.Module) -> dict[str, Tensor]:
    """Return the trainable parameters of a PEFT model by name."""
    return {name: value for name, value in model.named_parameters() if value.requires_grad}


def keep_only_adapter_in_state(model: nn.Module) -> None:
    """Make a model's state dict consist of its adapter, so that nothing else is stored or sent."""
    kept = frozenset(adapter_weights(model))

    def drop_frozen(module: nn.Module, state: dict[str, Tensor], prefix: str, _: object) -> None:
        for name in state.keys() - kept:
            del state[name]

    def allow_frozen_missing(module: nn.Module, keys: Any) -> None:
        keys.missing_keys[:] = [name for name in keys.missing_keys if name in kept]

    model.register_state_dict_post_hook(drop_frozen)  # type: ignore[no-untyped-call]
    model.register_load_state_dict_post_hook(allow_frozen_missing)  # type: ignore[no-untyped-call]


def quantized_bits(model: Any, bits: int | None) -> dict[Tensor, int]:
    """Return the bits of each parameter of a base model that shards store in 8 or 4 bits."""
    if bits is None or bits >= MIN_END_BITS:
        return {}
    return {
        each: bits for block in blocks_of(model) for each in block.parameters() if each.ndim > 1
    }
