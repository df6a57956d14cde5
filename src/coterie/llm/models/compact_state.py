"""Marks the parameters whose optimizer state may be stored in 8 bits.

Only the matrices of blocks qualify. In embeddings and heads, the gradients of rare and frequent
tokens differ by too many orders of magnitude to share a scale (Dettmers et al. 2022).
"""

from __future__ import annotations

from collections.abc import Iterable

from torch import Tensor, nn

from coterie.machine.dependencies.torch_modules import embedding_weights

_MARK = "allows_compact_state"  # An optimizer is told neither names nor modules.


def compact_parameters(block: nn.Module) -> list[nn.Parameter]:
    """Return the parameters of a block whose state may be stored in 8 bits."""
    embeddings = embedding_weights(block)
    return [each for each in block.parameters() if each.dim() > 1 and each not in embeddings]


def mark_compact(blocks: Iterable[nn.Module]) -> None:
    """Let an 8-bit optimizer recognise those parameters."""
    for block in blocks:
        for parameter in compact_parameters(block):
            setattr(parameter, _MARK, True)


def is_compact(parameter: Tensor) -> bool:
    """Return whether `mark_compact` has marked a parameter."""
    return _MARK in vars(parameter)
