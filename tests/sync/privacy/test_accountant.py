import math

import pytest

from coterie.sync.privacy.accountant import Budget, Releases, calibrate, spent_epsilon


def test_without_sampling_epsilon_solves_the_gaussian_mechanisms_equation():
    from scipy.special import ndtr

    epsilon, mu = spent_epsilon((Releases(5.0, 1.0, 50),), 1e-5), math.sqrt(50) / 5
    delta = ndtr(mu / 2 - epsilon / mu) - math.exp(epsilon) * ndtr(-mu / 2 - epsilon / mu)
    assert delta == pytest.approx(1e-5)


def test_with_sampling_it_agrees_with_another_accountant():
    from opacus.accountants import PRVAccountant

    other = PRVAccountant()
    other.history = [(1.0, 0.1, 50), (2.0, 0.3, 10)]
    found = spent_epsilon(tuple(Releases(*entry) for entry in other.history), 1e-5)
    assert found == pytest.approx(other.get_epsilon(1e-5, eps_error=0.05) - 0.05, abs=0.02)


@pytest.mark.parametrize(("epsilon", "rate", "count"), [(8, 1, 30), (8, 0.1, 200), (0.1, 0.5, 1)])
def test_calibrated_noise_is_enough_and_a_hundredth_less_is_not(epsilon, rate, count):
    noise = calibrate(Budget(epsilon, 1e-5), rate, count)
    enough, less = (spent_epsilon((Releases(noise * f, rate, count),), 1e-5) for f in (1, 0.99))
    assert enough <= epsilon < less
