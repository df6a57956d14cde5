import random

import numpy as np
import pytest

from coterie.sync.privacy.randomness import poisson_sample, secret_normal


def test_noise_is_normal_and_independent(seeded):
    from scipy.stats import kstest

    draws = secret_normal(100_001)
    assert len(draws) == 100_001
    assert kstest(draws, "norm").pvalue > 0.01
    assert abs(np.corrcoef(draws[:50_000] ** 2, draws[50_001:] ** 2)[0, 1]) < 0.02


def test_no_seed_repeats_the_noise():
    def draw():
        random.seed(0)
        np.random.seed(0)
        return secret_normal(4).tolist()

    assert draw() != draw()


def test_the_size_of_a_sample_is_binomial(seeded):
    sizes = [len(poisson_sample(100, 0.2)) for _ in range(2000)]
    assert (np.mean(sizes), np.var(sizes)) == pytest.approx((20, 16), rel=0.1)
