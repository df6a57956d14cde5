"""Paired differences have the uncertainty that they claim."""

import numpy as np
import pytest
from scipy.stats import ttest_rel

from coterie.runs.comparison import Comparison, Difference, RecordScores


def compared(before, after, metric="reward"):
    return Comparison({"a": RecordScores({metric: before}), "b": RecordScores({metric: after})})


def test_the_interval_is_that_of_a_paired_t_test():
    before, after = np.random.default_rng(0).normal(size=(2, 12)).tolist()
    found = compared(before, after).difference("reward", "a", "b")
    bounds = found.value - found.uncertainty, found.value + found.uncertainty
    assert bounds == pytest.approx(tuple(ttest_rel(after, before).confidence_interval()))


def test_the_interval_of_a_mean_over_tokens_covers_the_true_difference():
    random = np.random.default_rng(0)
    weights = random.integers(1, 100, (500, 40))
    samples = zip(random.normal(size=weights.shape).tolist(), weights.tolist(), strict=True)
    assert 0.02 < np.mean([Difference.of(*each).is_clear for each in samples]) < 0.08


@pytest.mark.parametrize(
    ("before", "after", "metric", "verdict"),
    [
        ([0] * 6, [1] * 6, "reward", "better"),
        ([0] * 6, [1] * 6, "test_loss", "worse"),
        ([0] * 5, [1] * 5, "reward", "unclear"),
        ([0] * 99, [1] * 5 + [0] * 94, "reward", "unclear"),
        ([0, 1] * 9, [1, 0] * 9, "reward", "unclear"),
        ([0, 1] * 9, [0, 1] * 9, "reward", "same"),
        ([0, 1], [0, 1], "reward", "unclear"),
        ([None], [1], "reward", "unclear"),
    ],
)
def test_only_a_difference_beyond_chance_has_a_winner(before, after, metric, verdict):
    comparison = compared(before, after, metric)
    assert comparison.to_json()["differences"][0]["verdict"] == verdict
    assert ("too small" in comparison.conclusion("a", "b", "9 prompts")) == (verdict == "unclear")


def test_equal_differences_are_still_uncertain():
    assert str(Difference.of([1] * 30, [1] * 30)) == "+1 ± 0.095"


def test_a_record_counts_only_if_every_model_has_its_score():
    table = compared([1, 0, None], [None, 1, 0]).table()
    assert [line.split() for line in table] == [
        ["a", "b", "difference"],
        ["reward", "0", "1", "+1"],
    ]
