"""Finds an agent whose training loss stays above the others', as if its samples were spoiled.

Such an agent's updates have the usual size, and their direction takes hundreds of steps to stand
out. But all agents draw from the same samples with about the same weights, so their losses agree.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection
from statistics import fmean, median, stdev

NUM_COMPARED_ROUNDS = (10, 40)  # The first finds a clear excess soon, and the second a noisy one.
MIN_EXCESS = 0.1  # of the others' loss; a slow agent's drift adds a few percent
MIN_DEVIATIONS = 8.0  # standard errors
# Only batches within this ratio are compared, because BatchNorm raises the loss of a small batch,
# and a contrastive loss that of a large one.
BATCH_CLASS_RATIO = 1.4


class MemberLosses:
    """Compares the losses that agents report for the same rounds.

    >>> losses = MemberLosses()
    >>> for number in range(11):
    ...     for name, loss in (("a", 2.0), ("b", 2.1), ("c", 3.0)):
    ...         losses.add(name, (number, number), loss, batch=16)
    >>> {name: round(excess, 2) for name, excess in losses.high("abc").items()}
    {'c': 0.43}
    """

    def __init__(self) -> None:
        self._rounds = (0, 0)
        self._latest = defaultdict[int, dict[str, float]](dict)  # by the class of the batch size
        self._excesses = defaultdict[str, list[float]](list)

    def add(self, name: str, rounds: tuple[int, int], loss: float, batch: float) -> None:
        """Record an agent's mean loss from the first to the last of these rounds."""
        if rounds != self._rounds:
            self._compare_latest()
            self._rounds = rounds
        if 0 < loss < math.inf:
            self._latest[round(math.log(batch, BATCH_CLASS_RATIO))][name] = loss

    def high(self, members: Collection[str]) -> dict[str, float]:
        """Return by which fraction these agents' losses are too high, and forget other agents."""
        for name in self._excesses.keys() - set(members):
            del self._excesses[name]
        found = {}
        for name, excesses in self._excesses.items():
            for num in NUM_COMPARED_ROUNDS:
                if len(excesses) >= num and _is_high(excesses[-num:]):
                    found[name] = math.expm1(fmean(excesses[-num:]))
        return found

    def _compare_latest(self) -> None:
        for losses in self._latest.values():
            if len(losses) < 2:
                continue
            middle = median(map(math.log, losses.values()))
            for name, loss in losses.items():
                excess = math.log(loss) - middle
                if len(losses) == 2:  # The other agent is twice as far as their middle.
                    excess *= 2
                self._excesses[name].append(excess)
                del self._excesses[name][: -max(NUM_COMPARED_ROUNDS)]
        self._latest.clear()


def _is_high(log_ratios: list[float]) -> bool:
    mean = fmean(log_ratios)
    if mean <= math.log1p(MIN_EXCESS):
        return False
    return mean > MIN_DEVIATIONS * stdev(log_ratios) / math.sqrt(len(log_ratios))
