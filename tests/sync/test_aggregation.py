"""The arguments for combining against the arithmetic they stand for.

Legend of shape suffixes: N values of a row, M rows.
"""

from __future__ import annotations

import math

import pytest
import torch

from coterie import combine
from coterie.errors import StrategyError, TrainingError
from coterie.sync.aggregation import (
    AggregationRule,
    CentredClip,
    Kin,
    Krum,
    Mean,
    Median,
    MultiKrum,
    TrimmedMean,
)

GENERATOR = torch.Generator().manual_seed(0)
ROWS = list(torch.randn(7, 5, generator=GENERATOR))
WEIGHTS = [60.0, 40.0, 20.0, 1.0, 7.0, 7.0, 30.0]
RULES: list[AggregationRule] = [
    Mean(),
    Median(),
    TrimmedMean(),
    TrimmedMean(2),
    Krum(),
    Krum(2),
    MultiKrum(),
    MultiKrum(2, keep=3),
    CentredClip(),
    CentredClip(0.5, num_steps=1),
    Kin(),
]
every_law = pytest.mark.parametrize("rule", RULES, ids=repr)


@pytest.mark.parametrize(
    ("rule", "expected_N"),
    [
        (Mean(), combine.mean(ROWS, WEIGHTS)),
        (Median(), combine.median(ROWS, WEIGHTS)),
        (TrimmedMean(2), combine.trimmed_mean(ROWS, WEIGHTS, 2)),
        (Krum(2), combine.krum(ROWS, WEIGHTS, 2)),
        (MultiKrum(2, keep=3), combine.multi_krum(ROWS, WEIGHTS, 2, 3)),
        (CentredClip(0.5, num_steps=1), combine.centred_clip(ROWS, WEIGHTS, 0.5, 1)),
        (Kin(), combine.kin(ROWS, WEIGHTS)),
    ],
    ids=repr,
)
def test_a_rule_computes_its_formula(rule: AggregationRule, expected_N: torch.Tensor) -> None:
    assert torch.equal(rule.combine(ROWS, WEIGHTS), expected_N)


@every_law
def test_a_rule_can_be_pickled_and_printed(rule: AggregationRule) -> None:
    name, _, rest = repr(rule).partition("(")
    arguments = [argument for argument in rest.rstrip(")").split(", ") if argument]
    given = [float(argument.split("=")[-1]) for argument in arguments]
    again = type(rule)(*(int(value) if value.is_integer() else value for value in given))
    assert name == type(rule).__name__
    assert again == rule
    assert hash(again) == hash(rule)


def test_defaults_are_not_printed() -> None:
    assert [repr(rule) for rule in RULES[2:6]] == [
        "TrimmedMean()",
        "TrimmedMean(2)",
        "Krum()",
        "Krum(2)",
    ]


@every_law
def test_coordinatewise_rules_can_be_applied_to_parts(rule: AggregationRule) -> None:
    whole_N = rule.combine(ROWS, WEIGHTS)
    columns = [rule.combine([row_N[i : i + 1] for row_N in ROWS], WEIGHTS) for i in range(5)]
    assert torch.equal(torch.cat(columns), whole_N) == rule.coordinatewise


@every_law
def test_linear_rules_preserve_sums(rule: AggregationRule) -> None:
    through = []
    for other_MN in torch.randn(5, 7, 5, generator=torch.Generator().manual_seed(1)):
        added_N = rule.combine(ROWS, WEIGHTS) + rule.combine(list(other_MN), WEIGHTS)
        summed_N = rule.combine(list(torch.stack(ROWS) + other_MN), WEIGHTS)
        through.append(torch.allclose(summed_N, added_N, atol=1e-6))
    assert all(through) == rule.linear


@every_law
def test_min_members_are_enough(rule: AggregationRule) -> None:
    rows = [torch.tensor([float(i), 1.0]) for i in range(rule.min_members)]
    assert rule.combine(rows, [1.0] * rule.min_members).isfinite().all()


@pytest.mark.parametrize("rule", [rule for rule in RULES if rule.min_members > 3], ids=repr)
def test_one_member_fewer_is_rejected(rule: AggregationRule) -> None:
    rows = ROWS[: rule.min_members - 1]
    with pytest.raises(TrainingError, match=f"At least {rule.min_members} rows"):
        rule.combine(rows, [1.0] * len(rows))


def test_min_members_are_those_of_the_papers() -> None:
    rules = [Mean(), Median(), TrimmedMean(2), Krum(1), MultiKrum(2, keep=9), CentredClip(), Kin()]
    assert [rule.min_members for rule in rules] == [1, 3, 5, 5, 9, 3, 3]


@pytest.mark.parametrize(
    ("rule", "arguments", "message"),
    [
        (TrimmedMean, (-1,), "values to drop"),
        (TrimmedMean, (True,), "values to drop"),
        (TrimmedMean, (1.0,), "values to drop"),
        (Krum, ("1",), "number of faulty agents"),
        (Krum, (-1,), "number of faulty agents"),
        (MultiKrum, (False,), "number of faulty agents"),
        (MultiKrum, (1, 0), "`keep` must be"),
        (MultiKrum, (1, 1.5), "`keep` must be"),
        (CentredClip, (0.0,), "radius in .* must be a positive number"),
        (CentredClip, (math.inf,), "radius in .* must be a positive number"),
        (CentredClip, (1.0, 0), "number of steps"),
    ],
)
def test_invalid_arguments_are_rejected(
    rule: type[AggregationRule], arguments: tuple[object, ...], message: str
) -> None:
    with pytest.raises(StrategyError, match=message):
        rule(*arguments)
