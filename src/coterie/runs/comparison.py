"""Compares the metrics of models on the same records, with confidence intervals.

Differences are taken record by record, because records differ far more than models do.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from itertools import combinations
from typing import Any, NamedTuple

from coterie.config.task_specs import TEST_LOSS
from coterie.runs.log import events
from coterie.runs.log.event_text import aligned, printable

CONFIDENCE = 0.95
MIN_CHANGED = 6  # Even if fewer records all improve, chance does that in more than 5% of the cases.
LOWER_IS_BETTER = (TEST_LOSS, "mse")

Values = Sequence[float | None]  # None for a record without a score


def count_records(num: int, plural: str) -> str:
    """Return a number with the right form of its noun.

    >>> count_records(1, "held-out pairs"), count_records(1200, "prompts")
    ('1 held-out pair', '1,200 prompts')
    """
    return f"{num:,} {plural.removesuffix('s') if num == 1 else plural}"


@dataclass(frozen=True)
class RecordScores:
    """One model's metrics on each record. The first metric decides which model is better."""

    values: Mapping[str, Values]
    weights: Mapping[str, Sequence[float]] = field(default_factory=dict)  # of means over tokens

    def __len__(self) -> int:
        return len(next(iter(self.values.values())))

    def mean(self, metric: str, records: Sequence[int]) -> float:
        """Return the mean of a metric over some records that have it."""
        values = [self.values[metric][n] or 0.0 for n in records]
        return statistics.fmean(values, self.weights_of(metric, records))

    def means(self) -> dict[str, float]:
        """Return the mean of each metric, all of which every record must have."""
        return {metric: self.mean(metric, range(len(self))) for metric in self.values}

    def weights_of(self, metric: str, records: Sequence[int]) -> list[float]:
        """Return how much each of these records counts towards the mean."""
        return [self.weights[metric][n] if metric in self.weights else 1.0 for n in records]


class BatchLosses(NamedTuple):
    """A language model's mean loss on each validation batch, now and, if known, at its start."""

    num_records: int
    losses: list[float]
    num_labels: list[int]
    start_losses: list[float]

    def event(self) -> events.RecordScores:
        """Return the event that precedes the evaluation's `scores`."""
        return events.RecordScores(
            samples=self.num_records,
            values={TEST_LOSS: self.losses},
            weights={TEST_LOSS: self.num_labels},
            start={TEST_LOSS: self.start_losses} if self.start_losses else events.OPTIONAL,
        )


@dataclass(frozen=True)
class Difference:
    """The amount by which a later model's mean exceeds that of an earlier one."""

    value: float
    uncertainty: float | None  # half of the confidence interval, if enough records differ
    num_changed: int

    @classmethod
    def of(cls, differences: Sequence[float], weights: Sequence[float]) -> Difference:
        """Compute Student's interval for the weighted mean of the differences on single records.

        >>> str(Difference.of([1, 1, 0, 1, 1, 1, 0, 1], [1] * 8)), str(Difference.of([1], [1]))
        ('+0.75 ± 0.39', '+1')
        """
        from scipy.special import stdtrit

        pairs = [*zip(differences, weights, strict=True)]
        mean = math.fsum(each * weight for each, weight in pairs) / sum(weights)
        num_changed = sum(each != 0 for each in differences)
        if num_changed < MIN_CHANGED:
            return cls(mean, None, num_changed)
        num = len(pairs)
        if len({*differences}) == 1:  # This bounds the share of records that may not change.
            return cls(mean, abs(mean) * (1 - (1 - CONFIDENCE) ** (1 / num)), num_changed)
        squares = math.fsum((weight * (each - mean)) ** 2 for each, weight in pairs)
        error = math.sqrt(squares * num / (num - 1)) / sum(weights)
        return cls(mean, float(stdtrit(num - 1, (1 + CONFIDENCE) / 2)) * error, num_changed)

    @property
    def is_clear(self) -> bool:
        """Whether the confidence interval excludes zero."""
        return self.uncertainty is not None and abs(self.value) > self.uncertainty

    def __str__(self) -> str:
        interval = "" if self.uncertainty is None else f" ± {self.uncertainty:.2g}"
        return f"{self.value:+.3g}{interval}"


@dataclass(frozen=True)
class Comparison:
    """The scores of models by their names. A record counts only if every model has its score."""

    models: Mapping[str, RecordScores]

    @property
    def metrics(self) -> list[str]:
        """The metrics that all models have."""
        first, *others = self.models.values()
        return [name for name in first.values if all(name in each.values for each in others)]

    def records(self, metric: str) -> list[int]:
        """Return the numbers of the records that count for a metric."""
        rows = zip(*(each.values[metric] for each in self.models.values()), strict=True)
        return [number for number, row in enumerate(rows) if None not in row]

    def means(self, model: str) -> dict[str, float | None]:
        """Return the mean of each metric for one model."""
        records = {name: self.records(name) for name in self.metrics}
        mean = self.models[model].mean
        return {name: mean(name, each) if each else None for name, each in records.items()}

    def difference(self, metric: str, earlier: str, later: str) -> Difference | None:
        """Return the difference between two models, or None if no record has the metric."""
        records = self.records(metric)
        first, second = (self.models[name].values[metric] for name in (earlier, later))
        differences = [(second[n] or 0.0) - (first[n] or 0.0) for n in records]
        weights = self.models[earlier].weights_of(metric, records)
        return Difference.of(differences, weights) if records else None

    def table(self) -> list[str]:
        """Return a line for each metric, with each model's mean and its difference to the first."""
        first, *_ = self.models
        columns = [["", *self.metrics]]
        for name in self.models:
            means = self.means(name).values()
            columns.append([name, *("-" if each is None else f"{each:.5g}" for each in means)])
            if name != first:
                found = (self.difference(metric, first, name) for metric in self.metrics)
                columns.append(["difference", *(str(each or "-") for each in found)])
        cells = (aligned([*map(printable, column)]) for column in columns)
        return ["  ".join(row).rstrip() for row in zip(*cells, strict=True)]

    def ranked(self) -> list[str]:
        """Return the models from the best to the worst."""
        metric = self.metrics[0]
        sign = 1 if metric in LOWER_IS_BETTER else -1
        return sorted(self.models, key=lambda name: sign * (self.means(name)[metric] or 0.0))

    def verdict(self, earlier: str, later: str) -> str:
        """Return `better`, `worse`, `same` or `unclear` for the later model."""
        metric = self.metrics[0]
        found = self.difference(metric, earlier, later)
        if found is not None and found.is_clear:
            return "better" if (found.value < 0) == (metric in LOWER_IS_BETTER) else "worse"
        has_enough = len(self.records(metric)) >= MIN_CHANGED
        return "same" if found and has_enough and not found.num_changed else "unclear"

    def conclusion(self, earlier: str, later: str, records: str) -> str:
        """Say which of two models is better. `records` is a phrase such as "20 pairs"."""
        metric = self.metrics[0]
        found = self.difference(metric, earlier, later)
        verdict = self.verdict(earlier, later)
        if verdict == "unclear":
            return (
                f"A set of {records} is too small to tell whether {later} is better than {earlier}."
            )
        if verdict == "same":
            return f"On each of {records}, {later} has the same {metric} as {earlier}."
        return (
            f"On {records}, {later} has a {verdict} {metric} than {earlier} "
            f"({found}, with {CONFIDENCE:.0%} confidence)."
        )

    def to_json(self) -> dict[str, Any]:
        """Return the means of each model, and the differences between any two."""
        pairs = []
        for earlier, later in combinations(self.models, 2):
            found = {name: self.difference(name, earlier, later) for name in self.metrics}
            differences = {name: each and asdict(each) for name, each in found.items()}
            verdict = self.verdict(earlier, later)
            pairs.append({"from": earlier, "to": later, "verdict": verdict, "metrics": differences})
        return {
            "models": {name: self.means(name) for name in self.models},
            "differences": pairs,
            "samples": len(self.records(self.metrics[0])),
        }
