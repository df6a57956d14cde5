"""Computes the log-probabilities of tokens, with the logits of only a few positions in memory.

Shape suffixes: T tokens of a row, L labels, K tokens that are scored for each, C a chunk's logits.
"""

from __future__ import annotations

from collections.abc import Iterator

import torch
from torch import Tensor
from torch.utils.checkpoint import checkpoint

from coterie.llm.training.chunked_loss import Head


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
