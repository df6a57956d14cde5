"""Computes the log-probabilities of tokens, with the logits of only a few positions in memory.

Shape suffixes: T tokens of a row, L labels, K tokens that are scored for each, C a chunk's logits,
U distinct pairs of a position and a label.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor
from torch.utils.checkpoint import checkpoint

from coterie.llm.training.chunked_loss import Head, losses_and_gradients


def token_logprobs(
    head: Head, hidden_1TW: Tensor, positions_L: Tensor, tokens_LK: Tensor, chunk_tokens: int
) -> Tensor:
    """Return the log-probabilities of tokens after some positions, which may be repeated."""

    def compute(hidden_1CW: Tensor, rows_L: Tensor, own_tokens_LK: Tensor) -> Tensor:
        logits_CV = head(hidden_1CW)[0].float()
        return logits_CV[rows_L[:, None], own_tokens_LK] - logits_CV.logsumexp(1)[rows_L, None]

    chunks = [*_chunks(hidden_1TW, positions_L, chunk_tokens)]
    parts = []
    for number, (hidden_1CW, labels, rows) in enumerate(chunks, 1):
        inputs = hidden_1CW, rows, tokens_LK[labels].to(rows.device)
        # The backward pass starts with the last chunk, so keeping its logits costs no memory.
        is_kept = number == len(chunks) or not torch.is_grad_enabled()
        parts.append(
            compute(*inputs) if is_kept else checkpoint(compute, *inputs, use_reentrant=False)
        )
    return _in_order(parts, [labels for _, labels, _ in chunks])


def frozen_head_logprobs(
    head: Head, hidden_1TW: Tensor, positions_L: Tensor, labels_L: Tensor, chunk_tokens: int
) -> Tensor:
    """Return the log-probabilities of labels, and compute their logits only once for both passes.

    If the head is not trained, a label's gradient is one vector, which the loss merely scales.
    """
    pairs_2L = torch.stack([positions_L.cpu(), labels_L.cpu()])
    pairs_2U, rows_L = torch.unique(pairs_2L, dim=1, return_inverse=True)
    positions_U, labels_U = pairs_2U.to(hidden_1TW.device)
    hidden_1UW = hidden_1TW[:, positions_U]
    losses = []
    gradient_1UW = torch.empty_like(hidden_1UW)
    for start in range(0, len(labels_U), chunk_tokens):
        own = slice(start, start + chunk_tokens)
        chunk = hidden_1UW.detach()[:, own].requires_grad_()
        losses_C, [gradient_1CW] = losses_and_gradients(head(chunk), labels_U[own], [chunk])
        assert gradient_1CW is not None
        gradient_1UW[:, own] = gradient_1CW
        losses.append(losses_C)
    losses_U: Tensor = _WithRowGradients.apply(torch.cat(losses), gradient_1UW, hidden_1UW)  # type: ignore[no-untyped-call]
    return -losses_U[rows_L.to(losses_U.device)]


class _WithRowGradients(torch.autograd.Function):
    """Attaches to each value its known gradient with respect to its own hidden state."""

    @staticmethod
    def forward(ctx: Any, values_U: Tensor, gradient_1UW: Tensor, hidden_1UW: Tensor) -> Tensor:
        ctx.save_for_backward(gradient_1UW)
        return values_U.clone()

    @staticmethod
    def backward(ctx: Any, factors_U: Tensor) -> Any:
        (gradient_1UW,) = ctx.saved_tensors
        return None, None, (gradient_1UW * factors_U[:, None]).to(gradient_1UW.dtype)


def top_logprobs(
    head: Head, hidden_1TW: Tensor, positions_L: Tensor, num_top: int, limit: int, chunk_tokens: int
) -> tuple[Tensor, Tensor]:
    """Return the log-probabilities and the ids of the most likely tokens below `limit`."""
    found = []
    order = []
    for hidden_1CW, labels, rows in _chunks(hidden_1TW, positions_L, chunk_tokens):
        logprobs_CV = head(hidden_1CW)[0].float().log_softmax(1)[:, :limit]
        logprobs_CK, tokens_CK = logprobs_CV.topk(min(num_top, logprobs_CV.shape[1]))
        found.append((logprobs_CK[rows], tokens_CK[rows]))
        order.append(labels)
    logprobs, tokens = zip(*found, strict=True)
    return _in_order([*logprobs], order), _in_order([*tokens], order)


def _chunks(
    hidden_1TW: Tensor, positions_L: Tensor, chunk_tokens: int
) -> Iterator[tuple[Tensor, Tensor, Tensor]]:
    """Yield the hidden states of distinct positions, their labels' numbers, and each one's row."""
    distinct, rows_L = torch.unique(positions_L, return_inverse=True)
    device = hidden_1TW.device
    parts = torch.split(hidden_1TW[:, distinct.to(device)], chunk_tokens, 1)
    for number, hidden_1CW in enumerate(parts):
        labels = (rows_L // chunk_tokens == number).nonzero()[:, 0]
        yield hidden_1CW, labels, (rows_L[labels] % chunk_tokens).to(device)


def _in_order(parts: list[Tensor], labels: list[Tensor]) -> Tensor:
    return torch.cat(parts)[torch.cat(labels).argsort().to(parts[0].device)]
