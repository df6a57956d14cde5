"""Logged values are reduced as their arguments say."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import nn

from coterie.errors import JobError
from coterie.tasks.lightning.logged_values import Levels, LoggedValues, named_values
from tests.support.lightning_modules import Meter

STEP, EPOCH, BOTH = Levels(True, False), Levels(False, True), Levels(True, True)


def logged(levels: Levels = EPOCH, reduction: Any = "mean") -> LoggedValues:
    values = LoggedValues()
    for value, batch_size in ((torch.tensor([1.0]), 30), (4, 10)):
        values.add("training_step", "x", value, levels, batch_size, reduction)
    return values


def plain(values: dict[str, torch.Tensor]) -> dict[str, float]:
    return {name: value.item() for name, value in values.items()}


@pytest.mark.parametrize(
    ("reduction", "found"),
    [("mean", 1.75), ("avg", 1.75), (torch.mean, 1.75), ("sum", 5), (max, 4), (torch.min, 1)],
)
def test_a_pass_is_reduced(reduction: Any, found: float) -> None:
    assert plain(logged(reduction=reduction).of_pass()) == {"x": found}


def test_a_value_counts_for_its_batch_its_pass_or_both() -> None:
    assert (plain(logged(STEP).of_batch()), logged(STEP).of_pass()) == ({"x": 4}, {})
    assert logged(EPOCH).of_batch() == {}
    assert plain(logged(BOTH).of_batch()) == {"x": 4, "x_step": 4}
    assert plain(logged(BOTH).of_pass()) == {"x": 1.75, "x_epoch": 1.75}


def test_metrics_compute_for_themselves_and_begin_at_zero_in_the_next_pass() -> None:
    values, metric = LoggedValues(), Meter()
    for value in (1.0, 4.0):
        metric(torch.tensor(value))
        values.add("training_step", "m", metric, BOTH, 10)
    assert plain(values.of_batch()) == {"m": 4, "m_step": 4}
    assert plain(values.of_pass()) == {"m": 2.5, "m_epoch": 2.5}
    values.reset()
    assert metric.values == []
    assert values.of_pass() == {}


def test_a_collection_of_metrics_gives_its_own_metrics_and_no_copies() -> None:
    class Collection(nn.ModuleDict):
        def items(self, keep_base: bool = False, copy_state: bool = True) -> Any:  # type: ignore[override]
            return [("m", copy_state)]

    assert dict(named_values(Collection())) == {"m": False}
    assert dict(named_values({"a": 1})) == {"a": 1}


@pytest.mark.parametrize(
    ("value", "reduction", "words"),
    [
        (torch.ones(2), "mean", r"got a tensor of 2\. Log the mean, or each value under its"),
        ({"a": 1}, "mean", r"\.\.\.\) needs one number or a metric, but got dict"),
        (1.0, "median", r"reduce_fx median\. Use one of mean, sum, min, max"),
    ],
)
def test_other_values_are_refused(value: Any, reduction: str, words: str) -> None:
    with pytest.raises(JobError, match=words):
        LoggedValues().add("training_step", "x", value, EPOCH, 1, reduction)


def test_one_name_has_one_meaning_in_a_hook() -> None:
    values = logged()
    values.add("on_train_epoch_end", "x", 1.0, EPOCH, 1, "sum")
    with pytest.raises(JobError, match=r"\.\.\.\) with different arguments\. Use the same ones"):
        values.add("training_step", "x", 1.0, EPOCH, 1, "sum")
