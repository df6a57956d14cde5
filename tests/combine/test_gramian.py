"""Inner products: as right as the rules need them, whatever rows are like.

Legend of shape suffixes: N values of a row, M rows.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

import pytest
import torch
from scipy.linalg import eigh
from torch import Tensor

from coterie.combine import aligned_mtl, cagrad, imtl_g, nash_mtl
from coterie.combine.conflict import CHUNK_COLUMNS, gramian

Combine = Callable[[Sequence[Tensor], Sequence[float]], Tensor]
SIZE = 300 * CHUNK_COLUMNS + 5


def noise(num: int = 4, size: int = SIZE) -> Tensor:
    return torch.randn(num, size, generator=torch.Generator().manual_seed(0))


APART = {
    "even": noise(),
    "with a common part": noise() + 0.5,
    "much alike": noise() + 4 * noise(5)[4],
    "with few large values": noise() ** 5,
    "of lengths far apart": noise() * torch.logspace(-6, 6, 4)[:, None],
}
ALIKE = {
    "almost opposed": torch.cat([noise(1), 1e-4 * noise(2)[1:] - noise(1)]),
    "three that almost cancel": torch.cat(
        [noise()[:3], 1e-3 * noise()[3:] - noise()[:2].sum(0, keepdim=True)]
    ),
    "almost parallel": noise(1) + 1e-4 * noise(),
    "dependent": torch.cat([noise(), noise().sum(0, keepdim=True)]),
    "faint": noise() * 1e-21,
    "huge": noise() * 1e19,
    "zero": torch.cat([noise(), torch.zeros(1, SIZE)]),
}


def each(named: dict[str, Combine]) -> pytest.MarkDecorator:
    return pytest.mark.parametrize("rule", named.values(), ids=named)


def exact(rows_MN: Tensor) -> Tensor:
    return rows_MN.double() @ rows_MN.double().T


def astray(found_MM: Tensor, rows_MN: Tensor) -> float:
    """By what part the square of any sum of the rows is off at most."""
    return float(abs(eigh(found_MM.numpy(), exact(rows_MN).numpy(), eigvals_only=True) - 1).max())


@pytest.mark.parametrize("rows_MN", APART.values(), ids=APART)
def test_sums_of_independent_rows_have_the_right_length(rows_MN: Tensor) -> None:
    assert astray(torch.from_numpy(gramian(list(rows_MN))), rows_MN) < 3e-7
    assert astray((rows_MN @ rows_MN.T).double(), rows_MN) > 3e-7  # plain float32 is not enough


@pytest.mark.parametrize("rows_MN", ALIKE.values(), ids=ALIKE)
def test_dependent_rows_are_computed_in_float64(rows_MN: Tensor) -> None:
    found_MM = torch.from_numpy(gramian(list(rows_MN)))
    length_M = exact(rows_MN).diagonal().sqrt()
    off_MM = (found_MM - exact(rows_MN)) / torch.outer(length_M, length_M).clamp(min=1e-300)
    assert off_MM.abs().max() < 1e-12  # how sums in float64 round depends on the processor


@each({rule.__name__: rule for rule in (aligned_mtl, cagrad, imtl_g, nash_mtl)})
@pytest.mark.parametrize("kind", ["almost opposed", "three that almost cancel"])
def test_rules_for_almost_dependent_rows_equal_those_in_float64(rule: Combine, kind: str) -> None:
    """Of products in float32 alone each rule fails one of these, by half a percent up to all."""
    rows_MN = ALIKE[kind]
    expected_N = rule(list(rows_MN.double()), [1.0] * len(rows_MN))
    found_N = rule(list(rows_MN), [1.0] * len(rows_MN)).double()
    assert (found_N - expected_N).norm() < 1e-3 * expected_N.norm()  # mostly from adding rows up


@pytest.mark.parametrize("size", [0, 1, CHUNK_COLUMNS, CHUNK_COLUMNS + 1, 3 * CHUNK_COLUMNS - 1])
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32, torch.float64])
def test_all_columns_are_included(size: int, dtype: torch.dtype) -> None:
    rows_MN = noise(3, size).to(dtype)
    found_MM = torch.from_numpy(gramian(list(rows_MN)))
    torch.testing.assert_close(found_MM, exact(rows_MN), rtol=1e-6, atol=1e-4)


@pytest.fixture
def _fewer_digits() -> Iterator[None]:
    before = torch.get_float32_matmul_precision()
    torch.set_float32_matmul_precision("medium")
    yield
    torch.set_float32_matmul_precision(before)


@pytest.mark.usefixtures("_fewer_digits")
@pytest.mark.parametrize("rows_MN", APART.values(), ids=APART)
def test_reduced_torch_precision_does_not_affect_rules(rows_MN: Tensor) -> None:
    """Where the processor multiplies in bfloat16, all products are taken in float64."""
    assert astray(torch.from_numpy(gramian(list(rows_MN))), rows_MN) < 3e-7
