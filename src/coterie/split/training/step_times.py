"""Measures how fast the stages of one plan compute in real training steps."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

from coterie.split.planning.rebalance import MAX_PERIODS, MIN_PERIODS, Period
from coterie.split.training.calls import RemoteStage

PERIOD_S = 10.0  # Shorter measurements mostly show the noise of the operating system.


class StepTimes:
    """Groups steps into periods. The first step is left out, because it warms the stages up."""

    def __init__(self, stages: Sequence[RemoteStage]) -> None:
        self._stages = stages
        self._periods = deque[Period](maxlen=MAX_PERIODS)
        self._seconds = 0.0
        self._num_steps = 0
        self._num_new = 0
        self._is_warm = False

    def add_step(self, seconds: float) -> None:
        """Count a step whose passes the stages have just run."""
        self._seconds, self._num_steps = self._seconds + seconds, self._num_steps + 1
        if self._is_warm:
            if self._seconds < PERIOD_S or not all(each.num_tokens for each in self._stages):
                return
            token_s = {each.agent.name: each.passes_s / each.num_tokens for each in self._stages}
            self._periods.append(Period(self._seconds, self._num_steps, token_s))
            self._num_new += 1
        self._seconds = 0.0
        self._num_steps = 0
        self._is_warm = True
        for stage in self._stages:
            stage.passes_s = 0.0
            stage.num_tokens = 0

    def take_if_new(self) -> list[Period]:
        """Return the recent periods if enough of them are new for another decision, or else []."""
        if self._num_new < MIN_PERIODS or len(self._stages) < 2:
            return []
        self._num_new = 0
        return list(self._periods)
