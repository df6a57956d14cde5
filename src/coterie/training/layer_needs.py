"""Finds the layers that limit how agents may divide a batch or compress an update."""

from __future__ import annotations

from torch import nn

from coterie.machine.dependencies.torch_internals import BatchNorm


def has_batch_norm(model: nn.Module) -> bool:
    """Return whether training normalises with the statistics of a batch.

    >>> has_batch_norm(nn.BatchNorm1d(2)), has_batch_norm(nn.BatchNorm1d(2).eval())
    (True, False)
    """
    return any(isinstance(each, BatchNorm) and each.training for each in model.modules())


def has_padding_row(model: nn.Module) -> bool:
    """Return whether a trained embedding has a row that its gradients never change.

    >>> has_padding_row(nn.Embedding(3, 2, padding_idx=0)), has_padding_row(nn.Embedding(3, 2))
    (True, False)
    """
    tables = (each for each in model.modules() if isinstance(each, nn.Embedding | nn.EmbeddingBag))
    return any(each.padding_idx is not None and each.weight.requires_grad for each in tables)
