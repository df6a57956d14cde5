"""The `best` section of a job file, which selects the best weights of a run."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Literal

from pydantic import model_validator

from coterie.config.fields import JobSection, with_short_form
from coterie.config.metric_direction import is_lower_better_by_name
from coterie.config.task_specs import TEST_LOSS
from coterie.errors import JobError

# A policy that reaches a target is measured on new episodes. Metrics with this prefix describe the
# earlier episodes, which alone decide whether the run ends and whether the weights are the best.
CHECK = "check_"
CHECK_EPISODES = f"{CHECK}episodes"


class BestMetric(JobSection):
    """A metric, and whether its highest or lowest value is best.

    >>> BestMetric.model_validate("f1").is_lower_better, BestMetric(metric="test_loss").mode
    (False, 'min')
    """

    metric: str
    """A metric of the task, or `test_loss`."""
    mode: Literal["auto", "max", "min"] = "auto"
    """`max` if higher is better, and `min` if lower is better. `auto` knows common metrics, and
    finds the direction of others from their course beside the loss."""

    __get_pydantic_json_schema__ = classmethod(with_short_form({"type": "string"}))

    @model_validator(mode="before")
    @classmethod
    def _from_name(cls, found: object) -> object:
        section = {"metric": found} if isinstance(found, str) else found
        if isinstance(section, dict) and section.get("metric") == TEST_LOSS:
            return {"mode": "min", **section}
        return section

    @property
    def is_lower_better(self) -> bool:
        """Whether the lowest value is known to be best."""
        if self.mode == "auto":
            return bool(is_lower_better_by_name(self.metric))
        return self.mode == "min"

    def has_direction(self, value: float = 0.0) -> bool:
        """Return whether the direction is known. A negative error may have had its sign changed.

        >>> [BestMetric(metric="mae").has_direction(value) for value in (0.5, -0.5)]
        [True, False]
        """
        is_lower = is_lower_better_by_name(self.metric)
        return self.mode != "auto" or is_lower is False or (is_lower is True and not value < 0)


class WantedWeights(JobSection):
    """A request that an agent send its weights after an evaluation if they beat the best so far.

    >>> WantedWeights(best=BestMetric(metric="f1"), num_steps=40, num_epochs=2.0).known_value
    """

    best: BestMetric
    known_value: float | None = None
    """The metric of the best weights so far."""
    num_steps: int
    num_epochs: float


def deciding_value(metrics: Mapping[str, float], name: str, value: float) -> float:
    """Return the value on which decisions about a metric rest, given its reported value.

    >>> deciding_value({"check_episodes": 20, "check_return": 480.0}, "return", 470.0)
    480.0
    """
    task, slash, metric = name.rpartition("/")
    return metrics.get(task + slash + CHECK + metric, value) if CHECK_EPISODES in metrics else value


def best_metric_of(best: BestMetric | None, scores: Sequence[str]) -> BestMetric:
    """Return the job's `best`, or else the task's first metric, or else the test loss.

    >>> best_metric_of(None, ["accuracy", "f1"]).metric, best_metric_of(None, []).metric
    ('accuracy', 'test_loss')
    """
    if best is not None and best.metric in (*scores, TEST_LOSS):
        return best
    metric = next((name for name in scores if name != TEST_LOSS), TEST_LOSS)
    return BestMetric.model_validate(metric)


def check_best_metric(best: BestMetric | None, scores: Collection[str]) -> None:
    """Raise JobError if the task does not report the metric."""
    if best is not None and best.metric not in (*scores, TEST_LOSS):
        raise JobError(
            f"`best` names the unknown metric {best.metric!r}. Use one of "
            f"{', '.join((*scores, TEST_LOSS))}, or add the metric to the task."
        )
