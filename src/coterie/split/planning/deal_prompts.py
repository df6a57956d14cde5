"""Decides which prompts an idle generator takes next.

The primary generator takes what the learner is waiting for. Every other one takes the earliest
prompts that it will finish before they are needed, so a slow machine works further ahead. A prompt
is only ever given to an adapter that is new enough, so no response is discarded for its lag.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

MIN_GAIN_S = 0.5  # of generating a late prompt a second time


class OpenPrompt(NamedTuple):
    """The responses to a prompt that nobody has finished. Versions count the learner's steps."""

    key: int
    due: int  # the version at which they are needed
    min_version: int
    is_awaited: bool = False
    ends_in_s: float | None = None  # if a generator has it; negative once it is overdue


class Worker(NamedTuple):
    """A generator that has loaded the model."""

    name: str
    version: int  # of its adapter, or -1
    group_s: float
    max_groups: int
    busy_s: float = 0.0


@dataclass(frozen=True)
class Outlook:
    """The state of a run from which prompts are dealt. `prompts` are in the order of their use."""

    prompts: Sequence[OpenPrompt]
    workers: Sequence[Worker]
    primary: str
    is_shared: bool  # whether the primary generator's agent also learns
    version: int  # that the learner has after its present step
    learn_s: float
    learning_s: float  # that are left of the present step
    is_idle: bool = False  # whether the learner waits for a teacher on another agent

    def deal(self, worker: Worker) -> list[int]:
        """Return the keys of the prompts that an idle generator takes."""
        allowed = [each for each in self.prompts if each.min_version <= worker.version]
        free = [each for each in allowed if each.ends_in_s is None]
        if worker.name != self.primary:
            return _keys(self._in_time(worker, free))
        awaited = [each for each in allowed if each.is_awaited]
        if urgent := [each for each in awaited if each.ends_in_s is None]:
            return _keys(urgent[: min(worker.max_groups, self._share(worker, len(urgent)))])
        # An overdue prompt is assumed to need as long again.
        waits_s = {each: abs(each.ends_in_s or 0.0) for each in awaited}
        late = [each for each in awaited if waits_s[each] > worker.group_s + MIN_GAIN_S]
        if late and max(waits_s.values()) > len(late) * worker.group_s + MIN_GAIN_S:
            return _keys(late[: worker.max_groups])
        if self.is_idle or not self.is_shared:
            return _keys([e for e in free if e.due == free[0].due][: worker.max_groups])
        num_fitting = int(max(waits_s.values(), default=0.0) / worker.group_s)
        return _keys(free[: min(num_fitting, worker.max_groups)])

    def _share(self, worker: Worker, num_prompts: int) -> int:
        """Leave their part to idle generators, which may still be receiving the adapter."""
        rate = sum(1 / each.group_s for each in self.workers if not each.busy_s)
        share = math.ceil(num_prompts / worker.group_s / rate)
        return num_prompts if share == num_prompts or self._has_lag else share

    @property
    def _has_lag(self) -> bool:
        return all(each.min_version < each.due for each in self.prompts if each.is_awaited)

    def _in_time(self, worker: Worker, free: Sequence[OpenPrompt]) -> Sequence[OpenPrompt]:
        """Return about a step's worth of work, which keeps both the batch large and the lag low."""
        others = [each for each in self.workers if each.name != worker.name]
        rate = sum(1 / each.group_s for each in others)
        primary_rate = sum(1 / each.group_s for each in others if each.name == self.primary)
        num_open: dict[int, int] = {}  # up to each version
        for number, each in enumerate((e for e in self.prompts if e.ends_in_s is None), 1):
            num_open[each.due] = number

        def needed_in_s(due: int, num_taken: int) -> float:
            learning_s = self.learning_s + max(0, due - self.version) * self.learn_s
            num_groups = num_open[due] - num_taken + self.is_shared * learning_s * primary_rate
            num_groups += sum(each.busy_s / each.group_s for each in others)
            return max(learning_s, num_groups / rate)

        if not free or not rate:
            return free[: worker.max_groups]
        num_in_step = sum(each.due == free[-1].due for each in self.prompts)
        step_s = (num_in_step + self.is_shared * self.learn_s * primary_rate) / (
            rate + 1 / worker.group_s
        )
        most = min(worker.max_groups, max(1, round(max(step_s, self.learn_s) / worker.group_s)))
        for num in range(most, 0, -1):
            for start, first in enumerate(free):
                taken = free[start : start + num]
                if len(taken) * worker.group_s <= needed_in_s(first.due, len(taken)):
                    return taken
        return []


def _keys(prompts: Sequence[OpenPrompt]) -> list[int]:
    return [each.key for each in prompts]
