"""Transforms of a member's own update.

Legend of shape suffixes: N values of the update, K of them that a pattern selects.
"""

from __future__ import annotations

import math

import pytest
import torch

from coterie.errors import JobError, StrategyError
from coterie.sync.codecs import ErrorFeedback, Int8
from coterie.sync.transforms import Clip, Every, Only, is_count, is_number, output_norm_bound
from coterie.types import Layout, StepContext

LAYOUT = Layout(("trunk.a", "head", "trunk.b"), ((2,), (3,), (1, 2)))


def clipped(norm: float, delta_N: torch.Tensor) -> torch.Tensor:
    return Clip(norm).update(delta_N, None, StepContext())[0]


def test_clip_scales_a_long_update_down_to_its_norm() -> None:
    torch.testing.assert_close(clipped(1.0, torch.tensor([3.0, 4.0])), torch.tensor([0.6, 0.8]))


def test_clip_leaves_a_short_update_unchanged() -> None:
    delta_N = torch.tensor([0.3, -0.4])
    assert torch.equal(clipped(1.0, delta_N), delta_N)


def test_clip_keeps_the_direction_of_values_whose_squares_overflow() -> None:
    torch.testing.assert_close(clipped(5.0, torch.tensor([3e30, 4e30])), torch.tensor([3.0, 4.0]))


@pytest.mark.parametrize("broken", [math.nan, math.inf])
def test_clip_keeps_nan(broken: float) -> None:
    assert clipped(1.0, torch.tensor([1.0, broken])).isnan().any()


def test_clip_gives_a_bound() -> None:
    assert (Clip(2.0).bound(None), Clip(2.0).bound(1.0), Clip(2.0).bound(9.0)) == (2.0, 1.0, 2.0)


def test_only_takes_the_selected_values_in_order() -> None:
    delta_N = torch.arange(7.0)
    transform = Only("trunk.*")
    shared_K, _ = transform.update(delta_N, transform.init(LAYOUT, delta_N), StepContext())
    assert shared_K.tolist() == [0, 1, 5, 6]
    assert transform.narrow(LAYOUT).size == shared_K.numel()


@pytest.mark.parametrize("method", ["init", "narrow"])
def test_only_rejects_a_pattern_that_matches_nothing(method: str) -> None:
    like = (torch.zeros(1),) if method == "init" else ()
    with pytest.raises(JobError, match=r"trunk\.a, head, trunk\.b"):
        getattr(Only("tronk.*"), method)(LAYOUT, *like)


def test_efficiency_falls_with_local_steps() -> None:
    kept = [Every(2**k).efficiency() for k in range(10)]
    assert kept == sorted(kept, reverse=True)
    assert 0.6 < kept[-1] < kept[0] < 0.9
    assert (
        Every(8, overlap=4).efficiency() < Every(8, overlap=1).efficiency() < Every(8).efficiency()
    )


@pytest.mark.parametrize("num_steps", [0, -3, 2.0, True, "8"])
def test_every_rejects_invalid_num_steps(num_steps: object) -> None:
    with pytest.raises(StrategyError, match="must be a positive integer"):
        Every(num_steps)  # type: ignore[arg-type]


@pytest.mark.parametrize("norm", [0, -1.0, math.inf, math.nan, True, "1"])
def test_clip_rejects_an_invalid_norm(norm: object) -> None:
    with pytest.raises(StrategyError, match="must be a positive number"):
        Clip(norm)  # type: ignore[arg-type]


@pytest.mark.parametrize("pattern", ["", 3, None])
def test_only_rejects_an_invalid_pattern(pattern: object) -> None:
    with pytest.raises(StrategyError, match="pattern"):
        Only(pattern)  # type: ignore[arg-type]


def test_booleans_are_neither_numbers_nor_counts() -> None:
    assert is_number(1)
    assert is_number(0.5)
    assert is_count(1)
    assert not any(map(is_number, (True, "1", math.inf, None)))
    assert not any(map(is_count, (True, 1.0, 0, "1")))


def test_output_norm_bound_is_that_of_the_last_transform() -> None:
    assert output_norm_bound([Clip(3.0), Clip(2.0)]) == 2.0
    assert output_norm_bound([Clip(3.0), ErrorFeedback(Int8())]) is None
