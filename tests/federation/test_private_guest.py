import numpy as np

from coterie.federation.private_guest import mean_of_digits, to_digits


def test_the_mean_of_fifty_guests_is_accurate_at_every_scale():
    scales = 10.0 ** np.arange(-6, 23)
    values = (np.random.default_rng(0).normal(size=(50, len(scales))) * scales).astype(np.float32)
    found = mean_of_digits(sum(map(to_digits, values)), 50)
    np.testing.assert_allclose(found, values.astype(float).mean(0), rtol=1e-9, atol=1e-12)


def test_values_that_are_not_finite_count_as_zero_and_a_random_word_is_recognised():
    assert not to_digits(np.array([np.nan, -np.inf])).any()
    assert mean_of_digits(np.array([0, 0, -(2**63)]), 3) is None
