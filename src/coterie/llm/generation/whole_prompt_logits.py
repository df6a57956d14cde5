"""Computes the logits of a prompt that cannot be read in chunks, with few in memory at once.

The first pass keeps the input of the model's head. Each further pass reads a single token, and
hands the head a slice of that input, so that the model still scales or caps the logits itself.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext
from typing import Any

import torch
from torch import Tensor

from coterie.machine.dependencies.torch_modules import base_model, device_of


def whole_prompt_logits(module: Any, prompt: Sequence[int], max_rows: int) -> Iterator[Tensor]:
    """Yield the logits after each token of a prompt but the last, in slices of `max_rows`."""
    seen: list[Tensor] = []

    def keep(hidden_1TW: Tensor) -> Tensor:
        seen.append(hidden_1TW)
        return hidden_1TW[:, -1:]

    if len(prompt) < 2:
        return
    rows = slice(-len(prompt), -1)  # Prompt tuning puts virtual tokens before the prompt.
    logits_TV = _logits(module, prompt, keep)
    if not seen:
        yield from torch.split(logits_TV[rows], max_rows)
        return
    for part_1NW in torch.split(seen[0][:, rows], max_rows, 1):
        yield _logits(module, prompt[:1], lambda _, part=part_1NW: part)  # type: ignore[misc]


@torch.inference_mode()
def _logits(module: Any, tokens: Sequence[int], head_input: Callable[[Tensor], Tensor]) -> Tensor:
    model: Any = base_model(module)
    head = model.get_output_embeddings()
    thread = threading.get_ident()

    def replace_input(_: object, inputs: tuple[Tensor, ...]) -> Tensor | None:
        is_own = threading.get_ident() == thread  # A server also computes logits for `predict`.
        return head_input(inputs[0]) if is_own and inputs and inputs[0].ndim == 3 else None

    ids_1T = torch.tensor([tokens], device=device_of(module))
    with nullcontext() if head is None else head.register_forward_pre_hook(replace_input):
        output = module(
            input_ids=ids_1T,
            attention_mask=torch.ones_like(ids_1T),
            use_cache=False,
            return_dict=True,
        )
    logits_TV: Tensor = output.logits[0]
    return logits_TV
