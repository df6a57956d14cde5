"""PowerSGD.

Legend of shape suffixes: N values of the update, n rows and m columns of a matrix, r its rank.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import pytest
import torch
from torch import Tensor

from coterie.errors import StrategyError, TrainingError
from coterie.sync.codecs.base import ErrorFeedback
from coterie.sync.codecs.low_rank import PowerSGD, _deterministic_noise, _orthonormalize
from coterie.sync.collective_ops import AllReduce
from coterie.sync.transforms import Memory
from coterie.types import Layout, StepContext

MIXED = Layout(
    ("conv", "bias", "scale", "weight", "thin"), ((9, 3, 2, 2), (9,), (), (7, 8), (2, 3))
)
MATRIX = Layout(("w",), ((12, 10),))
VECTORS = Layout(("a", "b"), ((5,), (3, 1)))
SHARES = (0.5, 0.3, 0.2)


def random(layout: Layout, seed: int, scale: float = 1.0) -> Tensor:
    generator = torch.Generator().manual_seed(seed)
    return scale * torch.randn(layout.size, generator=generator, dtype=torch.float64)


def rows_of(layout: Layout, seed: int = 0, scale: float = 1.0) -> list[Tensor]:
    return [random(layout, seed + i, scale) for i in range(len(SHARES))]


def mean_of(rows: Sequence[Tensor]) -> Tensor:
    return sum((row * share for row, share in zip(rows, SHARES, strict=True)), 0 * rows[0])


def run_round(
    transform: PowerSGD, rows: Sequence[Tensor], memories: Sequence[Memory], layout: Layout
) -> tuple[Tensor, Memory, list[int]]:
    """Run all members in step: the result, the memory, and the sizes of the all-reduces."""
    collectives = [
        transform.synchronize(row, share, memory, layout, StepContext())
        for row, share, memory in zip(rows, SHARES, memories, strict=True)
    ]
    requests, sizes = [next(collective) for collective in collectives], []
    ends: list[tuple[Tensor, Memory]] = []
    while not ends:
        assert all(
            isinstance(request, AllReduce) and request.vector_N.dim() == 1 for request in requests
        )
        sizes.append(requests[0].vector_N.numel())
        total = torch.stack([request.vector_N for request in requests]).sum(0)
        requests = []
        for collective in collectives:
            try:
                requests.append(collective.send(total.clone()))
            except StopIteration as end:
                ends.append(end.value)
        assert not (requests and ends)  # all members need the same number of all-reduces
    assert all(same(end, ends[0]) for end in ends)
    return *ends[0], sizes


def same(left: object, right: object) -> bool:
    if isinstance(left, Tensor) and isinstance(right, Tensor):
        return left.dtype == right.dtype and torch.equal(left, right)
    if isinstance(left, tuple) and isinstance(right, tuple):
        return len(left) == len(right) and all(map(same, left, right))
    return left is right is None


def rounds(transform: PowerSGD, rows: Sequence[Tensor], layout: Layout, num: int) -> Tensor:
    """The result after `num` rounds with the same updates."""
    memory = transform.init(layout, rows[0])
    for _ in range(num):
        agreed_N, memory, _ = run_round(transform, rows, [memory] * len(rows), layout)
    return agreed_N


@pytest.mark.parametrize("layout", [MIXED, MATRIX, VECTORS], ids=["mixed", "matrix", "vectors"])
@pytest.mark.parametrize("rank", [1, 2, 3, 100])
def test_at_most_two_all_reduces_of_num_bytes(layout: Layout, rank: int) -> None:
    transform, rows = PowerSGD(rank), rows_of(layout)
    agreed_N, _, sizes = run_round(transform, rows, [transform.init(layout, rows[0])] * 3, layout)
    shrinks = layout is not VECTORS and rank < 100 and transform.num_bytes(layout) < 4 * layout.size
    assert len(sizes) == (2 if shrinks else 1)
    assert 4 * sum(sizes) == transform.num_bytes(layout) <= 4 * layout.size
    assert agreed_N.shape == (layout.size,)


def test_num_bytes_of_factors_and_uncompressed_parameters() -> None:
    # conv is 9 × 12, weight 7 × 8; bias, scale and thin (2 × 3, which rank 2 would not shrink)
    assert PowerSGD(2).num_bytes(MIXED) == 4 * (2 * (9 + 12) + 2 * (7 + 8) + 9 + 1 + 6)
    assert PowerSGD(2).num_bytes(Layout(("w",), ((1000, 1000),))) == 4 * 4000


@pytest.mark.parametrize("layout", [MIXED, MATRIX, VECTORS], ids=["mixed", "matrix", "vectors"])
def test_full_rank_is_exact(layout: Layout) -> None:
    rows = rows_of(layout)
    torch.testing.assert_close(rounds(PowerSGD(12), rows, layout, 1), mean_of(rows))


def test_uncompressed_parameters_are_exact() -> None:
    rows = rows_of(MIXED)
    agreed = MIXED.views(rounds(PowerSGD(1), rows, MIXED, 1))
    expected = MIXED.views(mean_of(rows))
    for name in ("bias", "scale"):
        torch.testing.assert_close(agreed[name], expected[name])
    assert not torch.allclose(agreed["conv"], expected["conv"])


@pytest.mark.parametrize("rank", [1, 2, 3])
def test_a_mean_of_low_rank_is_exact_in_one_round(rank: int) -> None:
    left = random(Layout(("w",), ((12 * rank,),)), 1).view(12, rank)
    right = random(Layout(("w",), ((10 * rank,),)), 2).view(rank, 10)
    spoil_N = random(MATRIX, 3)  # the members' own updates are of full rank
    mean_N = (left @ right).flatten()
    rows = [mean_N + spoil_N, mean_N - spoil_N, mean_N - spoil_N]
    torch.testing.assert_close(rounds(PowerSGD(rank), rows, MATRIX, 1), mean_N)


def test_warm_starts_find_the_best_approximation() -> None:
    rows = rows_of(MATRIX)
    u, s, v = torch.linalg.svd(mean_of(rows).view(12, 10))
    best_N = (u[:, :2] * s[:2] @ v[:2]).flatten()
    assert not torch.allclose(rounds(PowerSGD(2), rows, MATRIX, 1), best_N, atol=1e-2)
    torch.testing.assert_close(rounds(PowerSGD(2), rows, MATRIX, 150), best_N)


def test_a_warm_start_is_more_exact_than_a_cold_one() -> None:
    rows = rows_of(MIXED)
    lost = [float((rounds(PowerSGD(1), rows, MIXED, n) - mean_of(rows)).norm()) for n in (1, 2, 5)]
    assert lost[0] > lost[1] > lost[2] > 0


def test_the_result_is_no_longer_than_the_mean() -> None:
    for seed in range(20):
        rows = rows_of(MIXED, seed)
        assert rounds(PowerSGD(2), rows, MIXED, 1).norm() <= mean_of(rows).norm() * (1 + 1e-12)


def test_zero_updates_leave_usable_columns() -> None:
    transform, zeros = PowerSGD(2), [torch.zeros(MIXED.size)] * 3
    agreed_N, memory, _ = run_round(transform, zeros, [transform.init(MIXED, zeros[0])] * 3, MIXED)
    assert torch.equal(agreed_N, zeros[0])
    rows = [row.float() for row in rows_of(MIXED)]
    agreed_N, _, _ = run_round(transform, rows, [memory] * 3, MIXED)
    assert all(float(view.abs().sum()) > 0 for view in MIXED.views(agreed_N).values())


def test_a_matrix_of_rank_one_leaves_no_zero_column() -> None:
    transform = PowerSGD(3)
    thin = [torch.ones(MATRIX.size, dtype=torch.float64)] * 3
    agreed_N, memory, _ = run_round(transform, thin, [transform.init(MATRIX, thin[0])] * 3, MATRIX)
    torch.testing.assert_close(agreed_N, thin[0])
    assert isinstance(memory, tuple)
    assert isinstance(memory[0], Tensor)
    torch.testing.assert_close(memory[0].mT @ memory[0], torch.eye(3, dtype=torch.float64))


@pytest.mark.parametrize("scale", [1e-41, 1e-38, 1e-20, 1e20, 1e30, 1e36])
def test_updates_of_any_scale(scale: float) -> None:
    rows = [row.float() for row in rows_of(MIXED, scale=scale)]
    agreed_N = rounds(PowerSGD(2), rows, MIXED, 2)
    assert agreed_N.dtype == torch.float32
    expected_N = rounds(PowerSGD(2), rows_of(MIXED), MIXED, 2)
    torch.testing.assert_close(agreed_N.double() / scale, expected_N, rtol=1e-2, atol=2e-2)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_memory_has_the_dtype_of_updates_and_is_equal_on_all_members(dtype: torch.dtype) -> None:
    like = torch.zeros(MIXED.size, dtype=dtype)
    first, second = PowerSGD(2).init(MIXED, like), PowerSGD(2).init(MIXED, like + 1)
    assert same(first, second)
    assert isinstance(first, tuple)
    shapes = [q.shape for q in first if isinstance(q, Tensor) and q.dtype == dtype]
    assert shapes == [(12, 2), (8, 2)]


def test_inputs_are_not_modified() -> None:
    transform, rows = PowerSGD(2), rows_of(MIXED)
    memory = transform.init(MIXED, rows[0])
    run_round(transform, rows, [memory] * 3, MIXED)
    assert same(tuple(rows), tuple(rows_of(MIXED)))
    assert same(memory, transform.init(MIXED, rows[0]))


def test_the_mean_residual_is_what_the_result_lacks() -> None:
    transform, inner = ErrorFeedback(PowerSGD(1)), PowerSGD(1)
    memories: list[Memory] = [transform.init(MIXED, row) for row in rows_of(MIXED)]
    produced_N = agreed_sum_N = torch.zeros(MIXED.size, dtype=torch.float64)
    for seed in range(0, 30, 3):
        rows = rows_of(MIXED, seed)
        wanted = [
            transform.update(row, m, StepContext())[0]
            for row, m in zip(rows, memories, strict=True)
        ]
        sketches = [memory[1] for memory in memories if isinstance(memory, tuple)]
        agreed_N, after, _ = run_round(inner, wanted, sketches, MIXED)
        memories = [
            transform.update_residual(w, agreed_N, (m[0], after))
            for w, m in zip(wanted, memories, strict=True)
            if isinstance(m, tuple)
        ]
        residuals = [m[0] for m in memories if isinstance(m, tuple) and isinstance(m[0], Tensor)]
        torch.testing.assert_close(mean_of(residuals) + agreed_N, mean_of(wanted))
        produced_N = produced_N + mean_of(rows)
        agreed_sum_N = agreed_sum_N + agreed_N
    torch.testing.assert_close(mean_of(residuals) + agreed_sum_N, produced_N)
    assert mean_of(residuals).norm() > 0


@pytest.mark.parametrize("broken", [math.nan, math.inf, -math.inf])
def test_a_non_finite_update_is_rejected_before_any_all_reduce(broken: float) -> None:
    delta_N = random(MATRIX, 0)
    delta_N[7] = broken
    transform = PowerSGD(2)
    collective = transform.synchronize(
        delta_N, 1.0, transform.init(MATRIX, delta_N), MATRIX, StepContext()
    )
    with pytest.raises(TrainingError, match="NaN, infinity"):
        next(collective)


@pytest.mark.parametrize("num_good", [0, 1])
def test_a_non_finite_sum_is_rejected(num_good: int) -> None:
    delta_N, transform = random(MATRIX, 0), PowerSGD(2)
    collective = transform.synchronize(
        delta_N, 1.0, transform.init(MATRIX, delta_N), MATRIX, StepContext()
    )
    request = next(collective)
    for _ in range(num_good):
        request = collective.send(request.vector_N)
    assert isinstance(request, AllReduce)
    with pytest.raises(TrainingError, match="NaN, infinity"):
        collective.send(request.vector_N * math.nan)


FULL = random(Layout(("w",), ((320,),)), 9).view(40, 8)
HARD = {
    "noise": FULL,
    "zeros": 0 * FULL,
    "equal columns": FULL[:, :1].repeat(1, 8),
    "one zero column": FULL * (torch.arange(8) != 3),
    "steep": FULL @ torch.diag(10.0 ** -torch.arange(8.0, dtype=torch.float64)) @ FULL[:8],
    "huge": 1e30 * FULL,
    "tiny": 1e-41 * FULL,
    "as its own filler": _deterministic_noise(FULL, 40, 8)[:, [1, 0, 1, 2, 2, 3, 4, 5]],
    "square but one": FULL[:9],
}


@pytest.mark.parametrize("kind", HARD)
@pytest.mark.parametrize(("dtype", "most"), [(torch.float32, 2e-6), (torch.float64, 1e-14)])
def test_columns_become_orthonormal(kind: str, dtype: torch.dtype, most: float) -> None:
    basis = _orthonormalize(HARD[kind].to(dtype))
    assert (basis.mT @ basis - torch.eye(8, dtype=dtype)).abs().max() < most


def test_orthonormal_columns_span_what_was_given() -> None:
    given = FULL
    basis = _orthonormalize(given)
    torch.testing.assert_close(basis @ (basis.mT @ given), given)


def test_noise_is_uniform_and_deterministic() -> None:
    noise = _deterministic_noise(torch.zeros(1), 1000, 2)
    assert noise.abs().max() <= 1
    assert noise.mean().abs() < 0.05
    assert 0.5 < noise.std() < 0.65  # 1/√3 if uniform
    first = _deterministic_noise(torch.zeros(1), 1, 3) * 2**23
    assert first.tolist() == [[4678439.0, 3724194.0, -3985463.0]]


@pytest.mark.parametrize("rank", [0, -1, 2.0, True, "2"])
def test_invalid_rank_is_rejected(rank: object) -> None:
    with pytest.raises(StrategyError, match=r"rank in .* must be a positive integer"):
        PowerSGD(rank)  # type: ignore[arg-type]


def test_efficiency_grows_with_the_rank() -> None:
    assert 0 < PowerSGD(1).efficiency() < PowerSGD(2).efficiency() < PowerSGD(8).efficiency() < 1
