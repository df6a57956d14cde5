"""Finds an agent whose values are far larger than the others', so that they are not merged.

One faulty machine can otherwise ruin the model in a single round. Healthy values also vary widely,
so an agent is compared with a record: the largest value that it has had accepted, or that any other
agent has sent. A jump on two agents is thus attributed to the training. A healthy agent rarely
exceeds the record by much, and hardly ever twice in a row. The excesses of successive rounds are
therefore multiplied, which finds a large fault at once and a small one after a few rounds.

Shape suffixes: M agents, S sizes of a round.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor, nn

MAX_EXCESS = 3.0  # the product of an agent's excesses, above which it is an outlier
WARM_UP_STEPS = 20  # Fewer steps of the others say little about how large a healthy value can be.
MAX_OWN_RATIO = 8.0  # of an agent's own record to the others', so that no fault grows in steps
MIN_LOSS = 1.0  # A loss may pass through zero, where its ratios mean nothing.
OUTLIER_WEIGHT = 1e-9  # An outlier sends zeros. With a weight of 0, its samples would not count.
OVERFLOW = 1e38  # stands for a size that is not finite in float32


class Sizes(NamedTuple):
    """How large an agent's values were in a round. A size of 0 has not been measured."""

    gradient: float = 0.0  # the largest norm, which means the same under every strategy
    loss: float = 0.0
    buffers: float = 0.0  # see `buffer_change`
    update: float = 0.0  # the largest change of a parameter by local steps


SIZE_NAMES = ("gradient", "loss", "change of buffers", "update")
# The ratios to the record that are no excess. A loss may be the square of an error, and an update
# also depends on the optimizer's state.
TOLERANCES = Sizes(gradient=2.0, loss=8.0, buffers=2.0, update=10.0)
ROW_LENGTH = 3 + 3 * len(SIZE_NAMES)


@dataclass(frozen=True)
class Verdict:
    """The factor of each agent's weight, and why this agent's is below 1, if it is."""

    factors: list[float]
    reason: str


class Mean(NamedTuple):
    """What all agents know about a round's result without another exchange."""

    kind: str  # of the values that were averaged
    source: object  # the group and its strategy
    round: int
    size: float


class Comparison(NamedTuple):
    """Each agent's `Sizes` in a round, compared with the largest ones that the group has seen."""

    acceptable_MS: Tensor  # the sizes that may become an agent's own record
    records_MS: Tensor
    ratios_MS: Tensor
    excesses_M: Tensor  # 1 without an excess in this round

    @property
    def factors(self) -> list[float]:
        """The factors of the agents' weights."""
        return [OUTLIER_WEIGHT if each > MAX_EXCESS else 1.0 for each in self.excesses_M.tolist()]


def compare(rows: Tensor) -> Comparison:
    """Compare the rows that at least two agents have from `SizeHistory.describe`."""
    weights_M, steps_M, earlier_M = rows[:, :3].T
    sizes_MS, accepted_MS, sent_MS = rows[:, 3:].chunk(3, dim=1)
    sent_MS = torch.maximum(sent_MS, sizes_MS)
    first_S, second_S = sent_MS.topk(2, dim=0).values
    others_MS = torch.where(sent_MS == first_S, second_S, first_S)
    warm_up_M = 1 + (WARM_UP_STEPS / (steps_M.sum() - steps_M).clamp(min=1)).square()
    records_MS = torch.maximum(others_MS * warm_up_M[:, None], accepted_MS)
    # Fewer samples vary more, and move the mean less.
    shares_M = torch.where(weights_M > 0, weights_M / weights_M.max(), 0.0)
    ratios_MS = torch.where(records_MS > 0, sizes_MS * shares_M[:, None] / records_MS, 0.0)
    excesses_M = (ratios_MS / rows.new_tensor(TOLERANCES)).amax(1)
    excesses_M = torch.where(excesses_M > 1, excesses_M * earlier_M, 1.0)
    acceptable_MS = torch.maximum(MAX_OWN_RATIO * others_MS, accepted_MS)
    return Comparison(acceptable_MS, records_MS, ratios_MS, excesses_M)


def fading(earlier_step: int, step: int) -> float:
    """Return what remains of a record, since the values of early training are larger.

    A record fades with the length of the run, so rare samples stay acceptable once they have
    appeared.

    >>> fading(100, 400), fading(10_000, 40_000)
    (0.5, 0.5)
    """
    return min(1.0, math.sqrt(max(WARM_UP_STEPS, earlier_step) / max(WARM_UP_STEPS, step)))


class SizeHistory:
    """Tracks one agent's largest gradient norm, loss, change of buffers and update so far.

    >>> histories = [SizeHistory() for _ in range(3)]
    >>> sizes = zip(histories, (1.0, 2.0, 202.0))
    >>> rows = [each.describe(1, Sizes(size), weight=800, num_steps=100) for each, size in sizes]
    >>> histories[2].judge(torch.stack(rows), rank=2).reason
    'Its gradient is 100 times as large as any other.'
    """

    def __init__(self) -> None:
        self.num_steps = 0
        self.num_outliers = 0  # in a row
        self.max_gradient = math.inf  # the largest norm that was no excess in the judged round
        self._judged_round = 0
        self._sent_S = torch.zeros(len(SIZE_NAMES), dtype=torch.float64, device="cpu")
        # An agent's own record allows for small batches, and for a fault that shrinks the others'.
        self._accepted_S = self._sent_S
        self._isolated_S = self._sent_S  # an excess, which is accepted unless another one follows
        self._faded_step = 0
        self._excesses = 1.0, 1.0  # before and after the judged round
        self._has_excess = False  # whether any agent had one in that round
        self._records: dict[str, Mean] = {}  # by kind

    def is_suspect(self, mean: Mean) -> bool:
        """Return whether the agents have to be judged, given their mean.

        All agents of a group give the same answer, since only this group's means count.
        """
        record = self._record_of(mean)
        return self._has_excess or record is None or not mean.size <= record

    def add_mean(self, mean: Mean) -> None:
        """Record a mean whose agents were judged."""
        if not self._has_excess:
            size = max(mean.size, self._record_of(mean) or 0.0)
            self._records[mean.kind] = mean._replace(size=size)

    def _record_of(self, mean: Mean) -> float | None:
        record = self._records.get(mean.kind)
        if record is None or record.source != mean.source:
            return None
        return record.size * fading(record.round, mean.round)

    def describe(self, round_number: int, sizes: Sizes, weight: float, num_steps: int) -> Tensor:
        """Return this agent's row for `judge`. A round counts once, even if it is judged again."""
        if round_number != self._judged_round:
            self._judged_round = round_number
            self._excesses = self._excesses[1], self._excesses[1]
        remainder = fading(self._faded_step, self.num_steps)
        self._faded_step = self.num_steps
        self._sent_S, self._accepted_S = remainder * self._sent_S, remainder * self._accepted_S
        root = math.sqrt(max(1, num_steps))  # Changes add up as in a random walk.
        sizes = sizes._replace(buffers=sizes.buffers / root, update=sizes.update / root)
        sizes = sizes._replace(loss=max(MIN_LOSS, abs(sizes.loss)))
        known = [min(abs(each), OVERFLOW) if weight and each == each else 0.0 for each in sizes]
        own = [weight, self.num_steps + num_steps, self._excesses[0], *known]
        return torch.cat([self._sent_S.new_tensor(own), self._accepted_S, self._sent_S])

    def judge(self, rows: Tensor, rank: int) -> Verdict:
        """Judge the rows of at least two agents, and record this agent's sizes."""
        comparison = compare(rows)
        sizes_S = rows[rank, 3 : 3 + len(SIZE_NAMES)]
        excess = float(comparison.excesses_M[rank])
        records = Sizes(*comparison.records_MS[rank].tolist())
        self.max_gradient = TOLERANCES.gradient * records.gradient or math.inf
        self._has_excess = bool((comparison.excesses_M > 1).any())
        self._sent_S = torch.maximum(self._sent_S, sizes_S)
        if rows[rank, 0]:
            self._record(torch.minimum(sizes_S, comparison.acceptable_MS[rank]), excess)
        if excess <= MAX_EXCESS:
            return Verdict(comparison.factors, "")
        ratios_S = comparison.ratios_MS[rank]
        index = int((ratios_S / rows.new_tensor(TOLERANCES)).argmax())
        reason = f"Its {SIZE_NAMES[index]} is {ratios_S[index]:.3g} times as large as any other."
        return Verdict(comparison.factors, reason)

    def _record(self, sizes_S: Tensor, excess: float) -> None:
        earlier = self._excesses[0]
        self._excesses = earlier, min(excess, MAX_EXCESS)
        if excess == 1:
            self._accepted_S = torch.stack([self._accepted_S, self._isolated_S, sizes_S]).amax(0)
        self._isolated_S = sizes_S * (earlier == 1 and excess <= MAX_EXCESS)


def largest_value(vector: Tensor) -> Tensor:
    """Return the largest absolute value, which unlike a sum is the same on every device."""
    if not vector.numel():
        return vector.new_zeros(())
    lowest, highest = vector.aminmax()
    return torch.maximum(-lowest, highest)


def total_norm(parts: Iterable[Tensor]) -> Tensor:
    """Return the norm of some tensors, which may be sparse, without waiting for their device."""
    dense = [each.coalesce().values() if each.is_sparse else each for each in parts]
    return nn.utils.get_total_norm([each.detach() for each in dense])


def largest_gradient(steps: Iterable[tuple[Tensor, float]]) -> float:
    """Return the largest gradient norm among local steps, scaled down for smaller batches.

    >>> largest_gradient([(torch.tensor(2.0), 32), (torch.tensor(16.0), 1)])
    2.0
    """
    steps = [(norm, weight) for norm, weight in steps if weight > 0]
    if not steps:
        return 0.0
    norms, weights = zip(*steps, strict=True)
    norms_K = torch.stack([each.to(norms[0].device) for each in norms]).cpu().double()
    return float((norms_K * norms_K.new_tensor(weights)).max()) / float(max(weights))


def buffer_change(buffers: Iterable[tuple[nn.Module, Tensor, Tensor]]) -> float:
    """Return the largest relative change of a module's buffers, given their old and new values.

    A module's buffers count together, because a running mean alone may stay near zero. The result
    is the same on every machine.

    >>> norm, mean, variance = nn.BatchNorm1d(1), torch.zeros(1), torch.ones(1)
    >>> buffer_change([(norm, mean, mean + 0.25), (norm, variance, variance + 0.5)])
    0.5
    """
    olds, changes = defaultdict[nn.Module, float](float), defaultdict[nn.Module, float](float)
    for module, old, new in buffers:
        if not (old.is_floating_point() and new.shape == old.shape):
            continue
        if math.isfinite(size := float(largest_value(old))):  # Masks may hold infinities.
            change = float(largest_value(new - old))
            olds[module] = max(olds[module], size)
            changes[module] = max(changes[module], change if math.isfinite(change) else OVERFLOW)
    return max((changes[module] / size for module, size in olds.items() if size), default=0.0)
