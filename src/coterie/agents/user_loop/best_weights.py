"""Keeps the best weights of a script's model, by the scores that it reports with `me.score`."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from torch import nn

from coterie.agents.runtime import effects
from coterie.agents.runtime.best_sender import BestSender
from coterie.config.best_metric import BestMetric, best_metric_of
from coterie.errors import JobError
from coterie.runs.best_weights import BestScore
from coterie.transport.control.messages import Scores


def as_numbers(metrics: Mapping[str, object]) -> dict[str, float]:
    """Convert the metrics of `me.score` to floats, or raise JobError.

    >>> from torch import Tensor
    >>> as_numbers({"accuracy": Tensor([0.5])})
    {'accuracy': 0.5}
    """
    try:
        numbers = {name: float(value) for name, value in metrics.items()}  # type: ignore[arg-type]
    except (TypeError, ValueError, RuntimeError) as error:
        raise JobError(
            "me.score takes numbers, as in me.score(accuracy=0.9), but got another value "
            f"({error})."
        ) from error
    if not numbers:
        raise JobError("me.score needs at least one metric, as in me.score(accuracy=0.9).")
    return numbers


class GroupScores:
    """Sends an agent's metrics and its best weights to the coordinator."""

    def __init__(
        self, best: BestMetric | None, execute: Callable[[effects.Effect], object]
    ) -> None:
        self._best, self._execute = best, execute
        self._best_value: float | None = None  # of this agent's own weights
        self._sender = BestSender()

    def report(
        self, model: nn.Module, metrics: Mapping[str, float], counts: tuple[int, int, int]
    ) -> None:
        """Send the metrics, and the weights if they are this agent's best so far.

        `counts` holds the number of rounds, steps and epochs.
        """
        round_number, num_steps, num_epochs = counts
        best = best_metric_of(self._best, [*metrics])
        score = BestScore.of(metrics, best, num_steps, num_epochs)
        is_best = score.beats(self._best_value)
        scores = Scores(
            round=round_number, metrics=dict(metrics), seconds=0.0, has_best_weights=is_best
        )
        self._execute(effects.SendMessage(scores))
        if is_best:
            self._best_value = score.value
            if self._sender.offer(round_number, model.state_dict(), score):
                self._execute(effects.SendInBackground(self._sender.messages))

    def wait(self) -> None:
        """Wait until the best weights are sent."""
        self._sender.wait()
