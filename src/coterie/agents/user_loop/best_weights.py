"""Keeps the best weights of a script's model, by the scores that it reports with `me.score`."""

from __future__ import annotations

import math
import re
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from torch import nn

from coterie.agents.runtime import effects
from coterie.agents.runtime.best_sender import BestSender
from coterie.config.best_metric import BestMetric, best_metric_of
from coterie.errors import JobError
from coterie.runs.best_weights import BEST_FILE, BestScore, event_fields, keep_if_better
from coterie.runs.event_log import EventLog
from coterie.runs.file_data import copy_parts
from coterie.runs.folders import reserve_folder
from coterie.training.serialization import tensor_parts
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


class SingleScores:
    """Keeps the best weights of a script that runs alone, in a new run folder."""

    def __init__(self) -> None:
        self._folder: Path | None = None
        self._num_scores = 0

    def report(self, model: nn.Module, metrics: Mapping[str, float]) -> None:
        """Log scores, and write the weights if they are the best."""
        folder = self._folder = self._folder or start_run_folder()
        if not self._num_scores:
            print(f"The best weights are kept in {folder / BEST_FILE}", file=sys.stderr, flush=True)
        self._num_scores += 1
        score = BestScore.of(metrics, best_metric_of(None, [*metrics]), 0, self._num_scores)
        self._write("scores", {"metrics": metrics, "member": "alone", "round": self._num_scores})
        data = copy_parts(tensor_parts(model.state_dict(), score.to_metadata()))
        if math.isfinite(score.value) and keep_if_better(folder, BEST_FILE, data):
            self._write("best", event_fields(folder / BEST_FILE, score))

    def _write(self, kind: str, fields: Mapping[str, Any]) -> None:
        assert self._folder is not None
        with EventLog(self._folder / "events.jsonl") as log:
            log.write(kind, **fields)


def script_name() -> str:
    """The name of the running script, as a job may have it."""
    return re.sub(r"[^A-Za-z0-9_-]", "-", Path(sys.argv[0] or "script").stem)


def start_run_folder(**fields: Any) -> Path:
    """A new run folder for a script that runs alone, with these fields in its first event."""
    folder = reserve_folder(Path("runs"), script_name())
    with EventLog(folder / "events.jsonl") as log:
        log.write("run", name=folder.name, folder=folder, agents=1, **fields)
    return folder
