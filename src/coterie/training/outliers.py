"""Finds updates and buffers that are far larger than any before, so that they are not merged.

One faulty machine can otherwise ruin the model in a single round. Healthy updates also vary widely,
so an agent is compared with the largest values that it has had accepted, and with the largest ones
that any other agent has sent. A jump on two agents is thus attributed to the training.

Shape suffixes: M agents, S sizes of an update.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass

import torch
from torch import Tensor

MAX_RATIO = 20.0  # to the largest values so far
WARM_UP_STEPS = 30  # Fewer steps say little about how large a healthy update can be.
SIZE_NAMES = ("update", "loss")
SUSPECT_WEIGHT = 1e-100  # counts only if all agents' buffers have it, and needs float64


@dataclass(frozen=True)
class Verdict:
    """The factor of each agent's weight, and why this agent's is below 1, if it is."""

    factors: list[float]
    reason: str


class SizeHistory:
    """The largest updates and losses of one agent under one strategy.

    >>> histories = [SizeHistory() for _ in range(3)]
    >>> sizes = zip(histories, (1.0, 2.0, 200.0))
    >>> rows = [each.describe(size, 0.5, num_samples=800, num_steps=100) for each, size in sizes]
    >>> for each in rows:
    ...     each[1] = 100  # earlier steps
    >>> histories[2].judge(torch.stack(rows), rank=2)
    Verdict(factors=[1.0, 1.0, 0.0001], reason='Its update is 100 times as large as any other.')
    """

    def __init__(self) -> None:
        self.num_steps = 0
        self.num_outliers = 0  # in a row
        self._accepted_S = torch.zeros(len(SIZE_NAMES), dtype=torch.float64, device="cpu")
        self._sent_S = self._accepted_S
        self._results = 0, 0.0  # a group's version, and the largest value of its results

    def is_record(self, group_version: int, size: float) -> bool:
        """Return whether a result is so large that its updates have to be judged.

        All agents of a group give the same answer, since only this group's results count.
        """
        version, largest = self._results
        return version != group_version or not size <= 2 * largest

    def add_result(self, group_version: int, size: float) -> None:
        """Record the largest value of a result whose updates were judged."""
        self._results = group_version, size

    def describe(self, size: float, loss: float, num_samples: int, num_steps: int) -> Tensor:
        """Return this agent's row for `judge`, given its update's largest value and mean loss."""
        sizes = [size / max(1, num_steps), abs(loss)]
        sizes = [each if num_samples and math.isfinite(each) else 0.0 for each in sizes]
        own = self._accepted_S.new_tensor([num_samples, self.num_steps, *sizes])
        return torch.cat([own, self._accepted_S, self._sent_S])

    def judge(self, rows: Tensor, rank: int) -> Verdict:
        """Judge the rows of at least two agents, and record this agent's sizes."""
        samples_M, steps_M = rows[:, :2].T
        sizes_MS, accepted_MS, sent_MS = rows[:, 2:].chunk(3, dim=1)
        sent_MS = torch.maximum(sent_MS, sizes_MS)
        first_S, second_S = sent_MS.topk(2, dim=0).values
        others_MS = torch.where(sent_MS == first_S, second_S, first_S)
        noise_M = (samples_M.max() / samples_M.clamp(min=1)).sqrt()  # Fewer samples vary more.
        usual_MS = torch.maximum(others_MS, accepted_MS) * noise_M[:, None]
        ratios_MS = torch.where(usual_MS > 0, sizes_MS / usual_MS, 0.0)
        limit = MAX_RATIO * (1 + (WARM_UP_STEPS / max(1.0, float(steps_M.max()))) ** 2)
        ratios = ratios_MS.amax(1).tolist()
        # The larger an outlier is, the less it moves the model.
        factors = [1 / (ratio * ratio) if ratio > limit else 1.0 for ratio in ratios]

        self._sent_S = sent_MS[rank]
        if factors[rank] == 1:
            self._accepted_S = torch.maximum(self._accepted_S, sizes_MS[rank])
            return Verdict(factors, "")
        name = SIZE_NAMES[int(ratios_MS[rank].argmax())]
        return Verdict(factors, f"Its {name} is {ratios[rank]:.3g} times as large as any other.")


def largest_value(vector: Tensor) -> Tensor:
    """Return the largest absolute value, which unlike a sum is the same on every device."""
    if not vector.numel():
        return vector.new_zeros(())
    lowest, highest = vector.aminmax()
    return torch.maximum(-lowest, highest)


def buffers_weight(buffers: Mapping[int, Tensor], agreed: Mapping[int, Tensor]) -> float:
    """Return the factor of an agent's weight in the means of buffers, given the previous means.

    >>> [buffers_weight({0: torch.tensor([each])}, {0: torch.ones(1)}) for each in (2.0, 1e6)]
    [1.0, 1e-100]
    """
    for index, values in buffers.items():
        if values.is_floating_point() and index in agreed:
            usual = max(1.0, float(largest_value(agreed[index])))  # Running means start at zero.
            if float(largest_value(values)) > MAX_RATIO * usual:
                return SUSPECT_WEIGHT
    return 1.0
