"""Decides how many tokens to draft, from measured acceptance rates and the cost of passes.

A cost is a multiple of the time of a plain pass, which computes one token of each sequence. Unlike
a time, it changes little with the machine's load and the length of the context.
"""

from __future__ import annotations

import itertools
from collections import defaultdict, deque
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median_low
from typing import NamedTuple

import numpy as np

MIN_SPEEDUP = 1.05  # A smaller predicted gain is within the error of the measurements.
MIN_PROBABILITY = 0.1
PRIOR_WEIGHT, DECAY = 4.0, 0.98  # of an acceptance rate, in tokens and for each token
NUM_SAMPLES = 5  # of each kind of pass
REFRESH_PASSES = 32  # After this many passes with drafts, a plain one is measured.
EXPIRY_PASSES = 256  # Older costs are forgotten, so that a slow moment has no lasting effect.
# Until it is measured, the fixed cost of a pass is taken to equal that of this many tokens.
ASSUMED_FIXED_TOKENS = 9


@dataclass
class Acceptance:
    """Estimates the probability that a drafted token is right, if those before it are."""

    prior: float
    _num_right: float = 0.0
    _num_seen: float = 0.0

    @property
    def rate(self) -> float:
        return (self._num_right + PRIOR_WEIGHT * self.prior) / (self._num_seen + PRIOR_WEIGHT)

    def add(self, is_right: bool | None) -> None:
        """Count a token. None stands for one without a draft, which only ages the estimate."""
        self._num_right = DECAY * self._num_right + bool(is_right)
        self._num_seen = DECAY * self._num_seen + (is_right is not None)


class _Sample(NamedTuple):
    cost: float
    num_drafted: int
    pass_number: int


class PassCosts:
    """The measured costs of passes that decode a certain number of sequences."""

    def __init__(self, num_sequences: int) -> None:
        self._assumed_slope = 1 / (ASSUMED_FIXED_TOKENS + num_sequences)
        self._plain_s: deque[float] = deque(maxlen=NUM_SAMPLES)
        # Drafts are grouped by the number of bits of their size.
        self._by_size: dict[int, deque[_Sample]] = defaultdict(lambda: deque(maxlen=NUM_SAMPLES))
        self._draft_steps: deque[_Sample] = deque(maxlen=NUM_SAMPLES)
        self._num_passes = self._last_plain = 0

    @property
    def needs_plain_pass(self) -> bool:
        """Whether the time of a plain pass is unknown or outdated."""
        is_old = self._num_passes - self._last_plain >= REFRESH_PASSES
        return is_old or len(self._plain_s) < NUM_SAMPLES

    @property
    def draft_step(self) -> float:
        """The cost of a pass of the draft model, which is 0 until it is measured."""
        typical = self._typical(self._draft_steps)
        return typical.cost if typical else 0.0

    def add_pass(self, num_drafted: int, time_s: float) -> None:
        """Record a pass that has verified this many drafted tokens in all."""
        self._num_passes += 1
        if num_drafted:
            self._by_size[num_drafted.bit_length()].append(self._sample(num_drafted, time_s))
        elif time_s > 0:
            self._plain_s.append(time_s)
            self._last_plain = self._num_passes

    def add_draft_step(self, time_s: float) -> None:
        """Record a pass of the draft model."""
        self._draft_steps.append(self._sample(0, time_s))

    def predict(self, max_drafted: int) -> list[float]:
        """Return the cost of a pass with each number of drafted tokens from 0 to `max_drafted`."""
        known = {n: s for n, each in self._by_size.items() if (s := self._typical(each))}
        # Guesses are optimistic, because a size is measured only once it is chosen.
        slopes = (max(0.0, each.cost - 1) / each.num_drafted for each in known.values())
        slope = min([self._assumed_slope, *slopes])
        sizes = [0]
        costs = [1.0]
        for num_bits in range(1, max_drafted.bit_length() + 1):
            if sample := known.get(num_bits):
                sizes.append(sample.num_drafted)
                costs.append(max(1.0, sample.cost))
            if (largest := 2**num_bits - 1) > sizes[-1]:
                costs.append(costs[-1] + slope * (largest - sizes[-1]))
                sizes.append(largest)
        return [*np.interp(range(max_drafted + 1), sizes, costs).tolist()]

    def _sample(self, num_drafted: int, time_s: float) -> _Sample:
        return _Sample(time_s / median_low(self._plain_s), num_drafted, self._num_passes)

    def _typical(self, samples: Sequence[_Sample]) -> _Sample | None:
        """Return the recent median. One sample is too few, since a new shape can start slowly."""
        recent = sorted(s for s in samples if self._num_passes - s.pass_number < EXPIRY_PASSES)
        return recent[(len(recent) - 1) // 2] if len(recent) > 1 else None


class Plan(NamedTuple):
    """The length of each sequence's draft, and the predicted speed-up over a plain pass."""

    speedup: float
    lengths: list[int]


def plan_drafts(
    rates: Sequence[Sequence[float]], costs: Sequence[float], step_cost: float = 0.0
) -> Plan:
    """Choose the draft lengths that give the most tokens per second.

    Args:
        rates: For each sequence, the acceptance rate of each token that could be drafted.
        costs: The cost of a pass for each possible total of drafted tokens, starting with 0.
        step_cost: The cost of drafting one more token for all sequences.

    >>> plan_drafts([[0.9, 0.9, 0.2], [0.3]], costs=[1.0, 1.2, 1.4, 1.6, 1.8]).lengths
    [2, 0]
    """
    candidates = [
        (probability, index)
        for index, each in enumerate(rates)
        for probability in itertools.accumulate(each, lambda a, b: a * b)
        if probability >= MIN_PROBABILITY
    ]
    candidates.sort(reverse=True)
    lengths = [0] * len(rates)
    num_expected = float(len(rates))
    best = Plan(1.0, [*lengths])
    for (probability, index), cost in zip(candidates, costs[1:], strict=False):
        lengths[index] += 1
        num_expected += probability
        speedup = num_expected / len(rates) / (cost + step_cost * max(lengths))
        if speedup > max(best.speedup, MIN_SPEEDUP):
            best = Plan(speedup, [*lengths])
    return best
