"""Finds the layers that limit how agents may divide a batch or compress an update."""

from __future__ import annotations

from torch import nn
from torch.optim import Adam, Optimizer

from coterie.machine.dependencies.torch_internals import BatchNorm
from coterie.training.rare_features import MIN_SPARSE_FRACTION

MAX_RELATIVE_RATE = 0.25  # of the root mean square of an embedding's values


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
    return any(each.padding_idx is not None for each in _trained_embeddings(model))


def has_fragile_embeddings(model: nn.Module, optimizer: Optimizer) -> bool:
    """Return whether Adam trains little but embeddings, and rewrites a row within a few steps.

    Even the few local steps that would measure the drift do lasting harm to such a model.

    >>> table = nn.Embedding(100, 8)
    >>> [has_fragile_embeddings(table, Adam(table.parameters(), rate)) for rate in (0.01, 0.5)]
    [False, True]
    """
    if not isinstance(optimizer, Adam):
        return False
    rates = {p: float(group["lr"]) for group in optimizer.param_groups for p in group["params"]}
    weights = {each.weight for each in _trained_embeddings(model)}.intersection(rates)
    num_values = sum(each.numel() for each in weights)
    if num_values <= MIN_SPARSE_FRACTION * sum(p.numel() for p in rates if p.requires_grad):
        return False
    step_sq = sum(rates[each] ** 2 * each.numel() for each in weights)
    weights_sq = sum(float(each.detach().norm()) ** 2 for each in weights)
    return step_sq > MAX_RELATIVE_RATE**2 * weights_sq


def _trained_embeddings(model: nn.Module) -> list[nn.Embedding | nn.EmbeddingBag]:
    tables = (each for each in model.modules() if isinstance(each, nn.Embedding | nn.EmbeddingBag))
    return [each for each in tables if each.weight.requires_grad]
