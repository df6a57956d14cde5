"""Fits linear maps between feature spaces in closed form.

Legend of shape suffixes: B samples, C classes, D and E features.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor

from coterie.errors import KnowledgeUpdateError

RIDGE = 0.1  # relative to the features' mean variance: there are few samples and many features


@dataclass(frozen=True, eq=False)
class LinearMap:
    """Maps features x to x·W + b.

    >>> LinearMap(2 * torch.eye(2), torch.ones(2))(torch.tensor([[1.0, 2.0]]))
    tensor([[3., 5.]])
    """

    weight_DE: Tensor
    bias_E: Tensor

    def __call__(self, features_BD: Tensor) -> Tensor:
        return features_BD @ self.weight_DE + self.bias_E


def fit_linear_map(from_BD: Tensor, to_BE: Tensor, ridge: float = RIDGE) -> LinearMap:
    """Fit a linear map between two feature spaces by ridge regression in float64.

    Raises KnowledgeUpdateError if there are no samples.

    >>> linear_map = fit_linear_map(torch.eye(3), torch.eye(3)[:, :2] * 5, ridge=0.0)
    >>> linear_map(torch.eye(3)).round(decimals=3).abs()
    tensor([[5., 0.],
            [0., 5.],
            [0., 0.]])
    """
    if not len(from_BD):
        raise KnowledgeUpdateError("Features cannot be aligned without samples.")
    x_BD, y_BE = from_BD.detach().cpu().double(), to_BE.detach().cpu().double()
    mean_D = x_BD.mean(0)
    mean_E = y_BE.mean(0)
    x_BD, y_BE = x_BD - mean_D, y_BE - mean_E
    penalty = ridge * x_BD.square().sum() / x_BD.shape[1] + torch.finfo(torch.float64).eps
    is_wide = len(x_BD) < x_BD.shape[1]  # solve the smaller of two equivalent systems
    gram = x_BD @ x_BD.T if is_wide else x_BD.T @ x_BD
    gram.diagonal().add_(penalty)
    if is_wide:
        weight_DE = x_BD.T @ torch.linalg.solve(gram, y_BE)
    else:
        weight_DE = torch.linalg.solve(gram, x_BD.T @ y_BE)
    bias_E = mean_E - mean_D @ weight_DE
    return LinearMap(weight_DE.to(from_BD), bias_E.to(from_BD))


def fit_procrustes(from_CE: Tensor, to_CD: Tensor) -> LinearMap:
    """Fit the rotation, scale and shift that best align paired points (Schönemann 1966).

    The spaces may have different widths. Relative distances are preserved, and directions without
    variance are dropped. Raises KnowledgeUpdateError for fewer than two points.

    >>> points = torch.tensor([[0.0, 0.0], [2.0, 0.0], [0.0, 1.0]])
    >>> rotation = fit_procrustes(points, torch.stack([3 + points[:, 1], 5 - points[:, 0]], 1))
    >>> rotation(points)[1].round(decimals=3)
    tensor([3., 3.])
    """
    if len(from_CE) < 2:
        raise KnowledgeUpdateError(
            f"Aligning features needs at least two classes in common, but there are {len(from_CE)}."
        )
    x_CE, y_CD = from_CE.detach().cpu().double(), to_CD.detach().cpu().double()
    mean_E = x_CE.mean(0)
    mean_D = y_CD.mean(0)
    x_CE, y_CD = x_CE - mean_E, y_CD - mean_D
    left_vectors, singular_values, right_vectors = torch.linalg.svd(
        x_CE.T @ y_CD, full_matrices=False
    )
    is_nonzero = singular_values > singular_values.max() * 1e-9
    rotation_ED = left_vectors[:, is_nonzero] @ right_vectors[is_nonzero]
    scale = singular_values.sum() / x_CE.square().sum().clamp(min=torch.finfo(torch.float64).tiny)
    weight_ED = scale * rotation_ED
    return LinearMap(weight_ED.to(from_CE), (mean_D - mean_E @ weight_ED).to(from_CE))
