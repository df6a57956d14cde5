import random

import numpy as np
import pytest

from coterie.sync.privacy.mechanism import (
    GRID,
    GuestMechanism,
    clip_to_grid,
    noisy_sum,
    poisson_sample,
    secret_normal,
    secret_uniform,
)


@pytest.mark.parametrize("scale", [0, 1e-30, 1e-2, 1, 1e30, np.inf, np.nan])
def test_no_update_is_longer_than_the_clip_norm(scale):
    update = (np.random.default_rng(0).normal(size=1000) * scale).astype(np.float32)
    assert sum(int(value) ** 2 for value in clip_to_grid(update, 0.7)) <= GRID**2


def test_a_short_update_is_kept():
    update = np.array([0.1, -0.2])
    assert clip_to_grid(update, 2.0) * 2.0 / GRID == pytest.approx(update, abs=2.0 / GRID)


@pytest.mark.parametrize("num_answers", [0, 4, 10])
def test_sum_and_noise_have_one_divisor_however_many_answer(seeded, num_answers):
    mechanism = GuestMechanism(clip=200.0, noise=0.1, rate=0.25, num_guests=40)
    mean = mechanism.release(mechanism.encode(np.ones(40_000)) * num_answers)
    assert mean.std() == pytest.approx(2.0, rel=0.02)
    assert mean.mean() == pytest.approx(num_answers / 10, abs=0.04)


def test_noise_is_normal_and_independent(seeded):
    from scipy.stats import kstest

    draws = secret_normal(100_001)
    assert len(draws) == 100_001
    assert kstest(draws, "norm").pvalue > 0.01
    assert abs(np.corrcoef(draws[:50_000] ** 2, draws[50_001:] ** 2)[0, 1]) < 0.02


def test_a_noisy_sum_is_on_the_grid_and_its_blocks_differ(seeded):
    noisy = noisy_sum(np.full(100_001, 0.3), clip=GRID, noise=1.0)
    assert np.array_equal(noisy, np.rint(noisy))
    assert len(np.unique(noisy)) > 99_500


def test_the_tangent_gives_the_box_muller_transform(monkeypatch):
    monkeypatch.setattr("coterie.sync.privacy.mechanism.urandom", bytes)
    first, second = secret_uniform(10_000).reshape(2, -1)
    points = np.sqrt(-2 * np.log(first)) * np.exp(2j * np.pi * second)
    np.testing.assert_allclose(secret_normal(10_000), [*points.real, *points.imag], 0, 1e-14)


def test_no_seed_repeats_the_noise():
    def draw():
        random.seed(0)
        np.random.seed(0)
        return secret_normal(4).tolist()

    assert draw() != draw()


def test_the_size_of_a_sample_is_binomial(seeded):
    sizes = [len(poisson_sample(100, 0.2)) for _ in range(2000)]
    assert (np.mean(sizes), np.var(sizes)) == pytest.approx((20, 16), rel=0.1)
