"""Linear maps between feature spaces."""

from __future__ import annotations

import pytest
import torch
from torch import Tensor

from coterie.errors import KnowledgeUpdateError
from coterie.knowledge.feature_alignment import fit_linear_map, fit_procrustes


def drawn(seed: int, *shape: int) -> Tensor:
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed), dtype=torch.float64)


@pytest.mark.parametrize(("num", "width"), [(40, 6), (5, 6)])
def test_the_map_is_that_of_ridge_regression(num: int, width: int) -> None:
    x, y = drawn(0, num, width), drawn(1, num, 3)
    centred = x - x.mean(0)
    penalty = 0.1 * centred.square().sum() / width * torch.eye(width, dtype=torch.float64)
    weight = torch.linalg.solve(centred.T @ centred + penalty, centred.T @ (y - y.mean(0)))
    found = fit_linear_map(x, y)
    assert torch.allclose(found.weight_DE, weight, atol=1e-10)
    assert torch.allclose(found(x), centred @ weight + y.mean(0), atol=1e-10)


def test_an_exact_linear_map_is_recovered() -> None:
    x = drawn(0, 50, 6)
    y = x @ drawn(1, 6, 9) + drawn(2, 9)
    assert torch.allclose(fit_linear_map(x, y, ridge=0.0)(x), y, atol=1e-8)
    with pytest.raises(KnowledgeUpdateError, match="Features cannot be aligned without samples"):
        fit_linear_map(x[:0], y[:0])


def test_procrustes_recovers_a_rotation_and_beats_all_others() -> None:
    points, there = drawn(0, 7, 5), drawn(1, 7, 3)
    found = fit_procrustes(points, there)
    wide = drawn(2, 5, 9)
    turn, _ = torch.linalg.qr(wide.T)
    assert torch.allclose(
        fit_procrustes(points, 2 * points @ turn.T + 4)(points), 2 * points @ turn.T + 4
    )
    best = (found(points) - there).square().sum()
    for seed in range(20):
        other, _ = torch.linalg.qr(drawn(seed, 5, 3))
        moved = (points - points.mean(0)) @ other
        scale = (moved * (there - there.mean(0))).sum() / moved.square().sum()
        assert best <= (scale * moved + there.mean(0) - there).square().sum() + 1e-9
    with pytest.raises(
        KnowledgeUpdateError, match="Aligning features needs at least two classes in common"
    ):
        fit_procrustes(points[:1], there[:1])
