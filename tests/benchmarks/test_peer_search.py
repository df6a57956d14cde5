"""Checks how the comparison with torchft finds the time to a loss and the best setting."""

import math

import pytest

from benchmarks.quality.peer_search import Setting, time_to_loss_s, tune


@pytest.mark.parametrize("needed", [0.2, 1.0, 3.0])
def test_runs_are_shortened_or_lengthened_until_they_enclose_the_loss(needed: float) -> None:
    seconds = time_to_loss_s(lambda length: (100 * length, 5 - length), target=5 - needed)
    assert seconds == pytest.approx(100 * needed)


def test_a_loss_that_no_run_reaches_has_no_time() -> None:
    assert time_to_loss_s(lambda length: (100 * length, 2.0), target=1.0) == math.inf


def test_a_diverged_run_is_not_interpolated() -> None:
    def train(length: float) -> tuple[float, float]:
        return 100 * length, 0.5 if length >= 1 else math.nan

    assert time_to_loss_s(train, target=1.0) == 100


def test_one_miss_at_the_limit_rules_a_setting_out() -> None:
    lengths = []

    def train(length: float) -> tuple[float, float]:
        lengths.append(length)
        return 100 * length, 2 - length

    assert time_to_loss_s(train, target=0.5, limit_s=100) == math.inf
    assert lengths == [1]


def test_the_search_finds_the_best_setting_and_tries_none_twice() -> None:
    best, tried = Setting(4.5, 0.5, 4, 0.5), list[Setting]()

    def measure_s(setting: Setting, best_s: float) -> float:
        tried.append(setting)
        return sum(abs(have - want) for have, want in zip(setting, best, strict=True))

    assert tune(Setting(2, 0.5, 8, 0.5), measure_s, max_trials=16) == best
    assert len(set(tried)) == len(tried) <= 16
