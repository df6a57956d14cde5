"""Keeps the examples of a packed row apart, and checks that a model allows this."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn

from coterie.errors import JobError
from coterie.machine.torch_modules import base_model, device_of

PLAIN, PACKED = "sdpa", "coterie_packed"  # names of attention implementations in transformers
PROBE_LENGTHS = (3, 4)
MAX_LEAK = 1e-7  # of a gradient's largest value
TOLERANCES = {torch.float32: 1e-3, torch.bfloat16: 0.1}  # of the largest logit


def is_packed(model: nn.Module) -> bool:
    """Return whether a model accepts rows with several examples."""
    return _implementation(model) == PACKED


def row_arguments(tokens_T: Tensor, lengths: Sequence[int]) -> dict[str, Any]:
    """Return the arguments of a model's forward pass on a row of examples."""
    tokens = tokens_T[None]
    # With a mask of ones, the model builds at most a causal mask with its own sliding window.
    arguments = {"input_ids": tokens, "attention_mask": torch.ones_like(tokens), "use_cache": False}
    if len(lengths) == 1:
        return arguments
    positions = torch.cat([torch.arange(length) for length in lengths]).to(tokens.device)
    return {**arguments, "position_ids": positions[None], "example_lengths": lengths}


def enable_packing(model: Any) -> None:
    """Let a model accept packed rows, if that gives the results of separate examples.

    It does not for models with recurrent or convolutional layers, or with their own attention.
    """
    if _implementation(model) != PLAIN or not model.is_backend_compatible():
        return
    first, second = PROBE_LENGTHS
    tokens_T = _probe_tokens(model)
    with torch.no_grad():
        alone = model(**row_arguments(tokens_T[first:], [second])).logits[0].float()
    use_packed_attention(model)
    try:
        logits, influence_T = _trace(model, tokens_T, PROBE_LENGTHS, -1)
        error = (logits[first:] - alone).abs().max() / alone.abs().max()
        is_exact = influence_T[:first].max() <= MAX_LEAK and error <= TOLERANCES[model.dtype]
    except (TypeError, ValueError, RuntimeError):
        is_exact = False
    if not is_exact:
        model.set_attn_implementation(PLAIN)


def use_packed_attention(model: Any) -> None:
    """Make a model attend within each example of a row, without testing the result."""
    import transformers

    transformers.AttentionInterface.register(PACKED, _attend_by_example)
    masks = transformers.AttentionMaskInterface
    masks.register(PACKED, masks()[PLAIN])
    model.set_attn_implementation(PACKED)


def check_causal(model: nn.Module, name: str) -> None:
    """Raise JobError if a model can see the tokens that it is trained to predict."""
    tokens_T = _probe_tokens(model)
    if _trace(model, tokens_T, [len(tokens_T)], 1)[1][2:].max() > MAX_LEAK:
        raise JobError(
            f"{name} reads later tokens, so it is not a causal language model. Choose a model that "
            "generates text, such as HuggingFaceTB/SmolLM2-135M-Instruct."
        )


def _attend_by_example(
    module: nn.Module,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attention_mask: Tensor | None,
    **options: Any,
) -> tuple[Tensor, None]:
    """Run the library's attention on each example, which costs less than masking the whole row."""
    import transformers

    attend = transformers.AttentionInterface()[PLAIN]
    lengths = options.pop("example_lengths", None)
    if lengths is None:
        return attend(module, query, key, value, attention_mask, **options)[0], None
    outputs, start = [], 0
    split = (torch.split(each, list(lengths), dim=2) for each in (query, key, value))
    for parts in zip(*split, strict=True):
        own = slice(start, start + parts[0].shape[2])
        mask = None if attention_mask is None else attention_mask[..., own, own]
        outputs.append(attend(module, *parts, mask, **options)[0])
        start = own.stop
    return torch.cat(outputs, dim=1), None


def _implementation(model: nn.Module) -> object:
    # transformers has no public getter. Without this attribute, examples are not packed.
    return getattr(base_model(model).config, "_attn_implementation", None)


def _probe_tokens(model: Any) -> Tensor:
    """Return tokens from the middle of the vocabulary, because special ones are at its ends."""
    num_tokens = len(model.get_input_embeddings().weight)
    tokens_T = torch.linspace(0.3, 0.7, sum(PROBE_LENGTHS)) * num_tokens
    return tokens_T.long().to(device_of(model))


def _trace(
    model: Any, tokens_T: Tensor, lengths: Sequence[int], position: int
) -> tuple[Tensor, Tensor]:
    """Return a row's logits, and the relative influence of each token on those at one position."""
    embedded: list[Tensor] = []

    def watch(module: nn.Module, inputs: object, output: Tensor) -> Tensor:
        embedded.append(output.detach().requires_grad_())
        return embedded[-1].clone()  # some models scale their embeddings in place

    with model.get_input_embeddings().register_forward_hook(watch), torch.enable_grad():
        logits = model(**row_arguments(tokens_T, lengths)).logits[0].float()
        (gradient,) = torch.autograd.grad(logits[position].square().sum(), embedded[0])
    influence_T = gradient.reshape(len(tokens_T), -1).abs().amax(dim=1).float()
    return logits.detach(), influence_T / influence_T.max()
