"""Computes a cross-entropy and its gradients from the logits of a few tokens at a time.

Shape suffixes: L tokens that predict a label, C those of a chunk, V the vocabulary.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

Head = Callable[[Tensor], Tensor]  # from hidden states of the shape (1, C, width) to their logits


def summed_cross_entropy(logits_1LV: Tensor, labels_L: Tensor) -> Tensor:
    """Return the summed loss of logits that are all in memory."""
    logits_1LV = logits_1LV.float()
    return F.cross_entropy(logits_1LV.squeeze(0), labels_L, reduction="sum")


def chunked_loss(
    head: Head, hidden: Tensor, labels_L: Tensor, trained: Sequence[Tensor], chunk_tokens: int
) -> Tensor:
    """Return the summed loss. `trained` must include every trained parameter that `head` uses.

    Each chunk's gradients are computed at once, so its logits are neither kept nor computed again.

    >>> layer, hidden = torch.nn.Linear(2, 5), torch.randn(1, 7, 2)
    >>> labels_L = torch.arange(7) % 5
    >>> loss = chunked_loss(layer, hidden, labels_L, [*layer.parameters()], chunk_tokens=3)
    >>> torch.allclose(loss, summed_cross_entropy(layer(hidden), labels_L))
    True
    """
    if len(labels_L) <= chunk_tokens:
        return summed_cross_entropy(head(hidden), labels_L)
    trained = trained if torch.is_grad_enabled() else ()
    needs_hidden = hidden.requires_grad and torch.is_grad_enabled()
    hidden_gradient = torch.empty_like(hidden) if needs_hidden else None
    sums: list[Tensor | None] = [None] * len(trained)
    losses = []
    for start in range(0, len(labels_L), chunk_tokens):
        own = slice(start, start + chunk_tokens)
        chunk = hidden.detach()[:, own].requires_grad_(needs_hidden)
        inputs = [*trained, chunk] if needs_hidden else trained
        losses_C, gradients = losses_and_gradients(head(chunk), labels_L[own], inputs)
        losses.append(losses_C.sum())
        if hidden_gradient is not None:
            hidden_gradient[:, own] = gradients.pop()  # type: ignore[assignment]
        sums = [*map(_added, sums, gradients)]
        del gradients  # The next chunk needs their memory.
    total = torch.stack(losses).sum()
    return _WithGradients.apply(total, [hidden_gradient, *sums], hidden, *trained)  # type: ignore[no-any-return, no-untyped-call]


def losses_and_gradients(
    logits_1CV: Tensor, labels_C: Tensor, inputs: Sequence[Tensor]
) -> tuple[Tensor, list[Tensor | None]]:
    """Return the cross-entropy of each label, and the gradients of their sum.

    The log-probabilities become the gradient in place, whereas autograd would copy them twice.
    """
    values_CV = F.log_softmax(logits_1CV.detach()[0], dim=-1, dtype=torch.float32)
    picked_C1 = values_CV.gather(1, labels_C[:, None])
    if not logits_1CV.requires_grad:
        return -picked_C1[:, 0], [None] * len(inputs)
    values_CV = values_CV.exp_().scatter_(1, labels_C[:, None], picked_C1.expm1())
    values_CV = values_CV.to(logits_1CV.dtype)
    gradients = torch.autograd.grad(logits_1CV, inputs, values_CV[None], allow_unused=True)
    return -picked_C1[:, 0], [*gradients]


def _added(total: Tensor | None, term: Tensor | None) -> Tensor | None:
    if term is None:
        return total
    return term.clone() if total is None else total.add_(term)  # Gradients can share memory.


class _WithGradients(torch.autograd.Function):
    """Attaches known gradients to a loss. They are scaled in place, so they serve only once."""

    @staticmethod
    def forward(ctx: Any, loss: Tensor, gradients: list[Tensor | None], *inputs: Tensor) -> Tensor:
        ctx.gradients = gradients
        return loss.clone()

    @staticmethod
    def backward(ctx: Any, factor: Tensor) -> Any:
        gradients = ctx.gradients
        del ctx.gradients
        for each in gradients:
            if each is not None:  # A factor without dimensions would be rounded to 16 bits.
                each.mul_(factor.view([1] * each.ndim))
        return None, None, *gradients
