"""Scores responses with a job's rewards, and calls its tools, in whichever process they run."""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple

from coterie.config.named_code import needs_caller
from coterie.config.post_training import CUT_OFF, REWARD, SKIPPED, GrpoSpec, OnlineSpec
from coterie.llm.post_training.built_in_rewards import is_built_in
from coterie.llm.post_training.caller_functions import numbered
from coterie.llm.post_training.episodes import Episode
from coterie.llm.post_training.user_process import UserChannel, UserProcess, channel_to_caller


class Progress(NamedTuple):
    """How far training is. As in transformers, `max_steps` is -1 if it is unknown."""

    num_steps: int = 0
    max_steps: int = 1
    steps_per_epoch: int = 1

    def trainer_state(self) -> dict[str, Any]:
        """Return the attributes of the argument `trainer_state`."""
        return {
            "global_step": self.num_steps,
            "max_steps": self.max_steps,
            "epoch": self.num_steps / self.steps_per_epoch,
            "num_train_epochs": math.ceil(self.max_steps / self.steps_per_epoch),
            "is_local_process_zero": True,
            "is_world_process_zero": True,
        }


@dataclass(frozen=True)
class Scores:
    """The rewards of some responses, with None where a reward has not judged a response.

    >>> parts = {"a": [1.0, None, None], "b": [2.0, 0.0, None]}
    >>> scores = Scores.of(parts, weights=[1.0, 0.5])
    >>> scores.totals, scores.details
    ([2.0, 0.0, None], {'reward_a': 1.0, 'reward_b': 1.0})
    """

    totals: Sequence[float | None]  # the weighted sums
    parts: Mapping[str, Sequence[float | None]]  # by the reward's short name, before weighting
    logged: Mapping[str, float] = field(default_factory=dict)  # through `log_metric`
    late: Sequence[str] = ()  # the rewards that have exceeded the time limit

    @classmethod
    def of(
        cls,
        parts: Mapping[str, Sequence[float | None]],
        weights: Sequence[float],
        logged: Mapping[str, float] | None = None,
        late: Sequence[str] = (),
    ) -> Scores:
        """Sum the rewards. If one is late, no sum would be comparable with those of other calls."""
        totals = []
        for values in zip(*parts.values(), strict=True):
            terms = [v * weight for v, weight in zip(values, weights, strict=True) if v is not None]
            totals.append(math.fsum(terms) if terms and not late else None)
        return cls(totals, parts, logged or {}, late)

    @property
    def mean(self) -> float | None:
        """The mean total of the responses that have one."""
        return _mean(self.totals)

    @property
    def num_skipped(self) -> int:
        """The number of responses without a total."""
        return self.totals.count(None)

    @property
    def by_response(self) -> dict[str, Sequence[float | None]]:
        """The total of each response, and each of several rewards, by the names of the metrics."""
        parts = self.parts if len(self.parts) > 1 else {}
        return {REWARD: self.totals} | {f"{REWARD}_{name}": each for name, each in parts.items()}

    @property
    def details(self) -> dict[str, float]:
        """The mean of each of several rewards, and the metrics that the rewards have logged."""
        means = {name: _mean(each) for name, each in self.by_response.items() if name != REWARD}
        found = {name: mean for name, mean in means.items() if mean is not None}
        taken = (REWARD, CUT_OFF, SKIPPED, *means)
        return found | {numbered(name, taken): value for name, value in self.logged.items()}

    @property
    def metrics(self) -> dict[str, float]:
        """The mean total, the details, and the fraction of skipped responses if there are any."""
        total = {} if self.mean is None else {REWARD: self.mean}
        skipped = {SKIPPED: self.num_skipped / len(self.totals)} if self.num_skipped else {}
        return total | self.details | skipped


def _mean(values: Sequence[float | None]) -> float | None:
    known = [each for each in values if each is not None]
    return statistics.fmean(known) if known else None


class UserFunctions:
    """Loads the rewards and tools of a job's section. Close it to end their process.

    Creating it and calling its methods raise RewardError if the user's code fails.
    """

    def __init__(self, settings: OnlineSpec, root: str | Path) -> None:
        self._rewards = settings.rewards if isinstance(settings, GrpoSpec) else []
        weights = settings.reward_weights if isinstance(settings, GrpoSpec) else None
        self._weights = weights or [1.0] * len(self._rewards)
        names = str(root), self._rewards, settings.tools
        limits = settings.call_timeout_s, settings.call_threads
        self._channel: UserChannel
        if needs_caller(settings.functions):  # All run there, because they may share state.
            self._channel = channel_to_caller()
            self._channel.call("load", *names, *limits)
        else:
            self._channel = UserProcess(*names, *limits)

    def score(self, episodes: Sequence[Episode], progress: Progress | None = None) -> Scores:
        """Call each reward once, with all of these finished responses."""
        responses = [
            {
                **{key: getattr(each.prompt, key) for key in ("place", "columns", "answer")},
                "prompt": each.prompt.written,
                "completion": each.completion,
                "text": each.answer,
                "tokens": each.tokens,
            }
            for each in episodes
        ]
        state = (progress or Progress()).trainer_state()
        found, logged = self._channel.call("rewards", responses, state)
        parts: dict[str, Sequence[float | None]] = {}
        late = []
        for name, values in zip(self._rewards, found, strict=True):
            short = name.partition(":")[0] if is_built_in(name) else name.rpartition(":")[2]
            short = numbered(short, parts)
            parts[short] = values or [None] * len(episodes)
            late += [short] if values is None else []
        return Scores.of(parts, self._weights, logged, late)

    def tool_schemas(self) -> list[dict[str, Any]]:
        """Return the descriptions of the tools for the chat template."""
        return list(self._channel.call("tool_schemas"))

    def call_tools(self, episodes: Sequence[Episode]) -> tuple[list[list[str]], list[str]]:
        """Return the results of each response's calls, and a warning for each failure of a tool."""
        found = self._channel.call("call_tools", [call for e in episodes for call in e.calls])
        results = (result for result, _ in found)
        grouped = [[*islice(results, len(each.calls))] for each in episodes]
        return grouped, [warning for _, warning in found if warning]

    def close(self) -> None:
        """End the process of the functions, if they have their own."""
        self._channel.close()
