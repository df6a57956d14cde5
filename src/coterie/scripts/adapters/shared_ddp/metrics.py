"""Gives the all-reduces of a DDP script the results that they have under torchrun.

Every agent evaluates the samples of all ranks, so an evaluation metric is already complete, and
survives any failure. A training metric covers one agent's samples, and is combined with the others.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, TypeVar

from coterie.errors import JobError
from coterie.scripts.adapters.shared_ddp.call_sites import Stack, Usage, usage_at
from coterie.scripts.adapters.shared_ddp.divisors import RankSizes, divisor_names
from coterie.scripts.adapters.unsupported import refuse, script_frames, script_place
from coterie.scripts.user_loop.group_agent import GroupAgent

T = TypeVar("T")
Values = Sequence[float]
TOTAL_NOTICE = (
    "The script does not divide the values that it reduces at {place} by the world size{others}, "
    "so Coterie treats them as totals over samples. If they are means, use ReduceOp.AVG."
)
MEAN_OR_TOTAL_WARNING = (
    "Coterie cannot tell whether a value that the script reduces at {place} is a mean or a total, "
    "and treats it as a total over samples. If it is a mean, the result is wrong, so reduce it "
    "with ReduceOp.AVG. If it is a total, divide it by the number of samples after that line."
)
AMBIGUOUS_ERROR = (
    "The loop at {place} reduces both means and totals, which Coterie cannot tell apart. Call "
    "all_reduce on a separate line for each tensor."
)
ESTIMATE_WARNING = (
    "The training metric that the script reduces at {place} is an estimate at times, because an "
    "agent was lost, had no samples or takes local steps. Evaluation metrics are not affected."
)


def script_stack() -> Stack:
    """Return the file and line of each frame of the user's code."""
    return tuple((frame.f_code.co_filename, frame.f_lineno) for frame in script_frames())


def combine(kind: str, values: Values, counts: Sequence[int], num_samples: int) -> float:
    """Combine the values of agents that trained `counts` out of `num_samples` samples.

    >>> combine("mean", [1.0, 5.0], [3, 1], 4), combine("total", [3.0, 1.0], [3, 1], 8)
    (2.0, 8.0)
    """
    if kind in ("min", "max"):
        return min(values) if kind == "min" else max(values)
    if kind == "mean":
        return sum(v * count for v, count in zip(values, counts, strict=True)) / sum(counts)
    return sum(values) * num_samples / sum(counts)


class RankMetrics:
    """Tracks the samples that a script has seen, and reduces its metrics."""

    def __init__(self, me: GroupAgent, num_ranks: int) -> None:
        self._me = me
        self._num_ranks = num_ranks
        self._training_loop: Stack = ()
        self._evaluation_loops: set[Stack] = set()
        self._is_training = self._is_evaluating = False
        self.has_trained = self._has_filler = False
        self.has_just_trained = False  # whether the latest batch was a training batch
        self._counts: dict[int, tuple[int, int]] = {}  # own and all samples, by batch of the epoch
        self._index: int | None = None  # of the latest batch
        self._group = (0, 0)  # the version of the group, and the round after which it was formed
        self._num_calls = Counter[str]()  # since the latest batch
        self._noticed: set[str] = set()
        self._checked: set[Stack] = set()
        self.sizes = RankSizes(num_ranks)

    @contextmanager
    def training(self) -> Iterator[None]:
        """Follow an epoch."""
        self._training_loop = script_stack()
        self._counts = {}
        self._is_training = True
        try:
            yield
        finally:
            self._is_training = False
            self._num_calls.clear()

    @contextmanager
    def evaluating(self) -> Iterator[None]:
        """Follow an iteration over the samples of all ranks."""
        self._evaluation_loops.add(script_stack())
        self._is_evaluating = True
        self.has_just_trained = False
        try:
            yield
        finally:
            self._is_evaluating = False

    def note_plain_loader(self) -> None:
        """Record an iteration over a loader that is not divided among ranks."""
        if (stack := script_stack()) != self._training_loop:  # where Coterie itself prefetches
            self._evaluation_loops.add(stack)
            self.has_just_trained = False

    def note_batch(self, index: int | None) -> None:
        """Record the training batch that the script receives next."""
        step = self._me.loop.newest_step
        order = self._me.loop.order
        member = self._me.member
        self._index = index
        self.has_just_trained = True
        self._num_calls.clear()
        if index is None or step is None or order is None or member is None:
            return
        part = step.parts[step.num_given - 1]
        self.has_trained, self._has_filler = True, not part.scale
        self._counts[index] = len(part.indices), len(order.batch(step.data_epoch, index))
        if member.membership.version != self._group[0]:
            self._group = member.membership.version, member.committed_round or -1

    def agree(self, value: T) -> T:
        """Return the first agent's value, unless the agents may be at different batches."""
        if self._me.should_stop or self._is_evaluating or not self._is_in_lockstep():
            return value
        return self._me.agree_on(self._next_key(), value)

    def reduce(self, values: Values, operation: str) -> Values:
        """Return the "sum", "avg", "min" or "max" of these values over the ranks."""
        stack = script_stack()
        loops = (self._training_loop, *self._evaluation_loops)
        usage = usage_at(stack, frozenset(place for loop in loops for place in loop))
        is_in_model = any(frame.f_code.co_name == "forward" for frame in script_frames())
        if self.has_just_trained and (usage.divides_loss or is_in_model):
            refuse("collective", "all_reduce")
        if usage.is_ambiguous and operation == "sum":
            raise JobError(AMBIGUOUS_ERROR.format(place=script_place()))
        if not self._training_loop and not self._evaluation_loops:  # all ranks have these values
            return [value * (self._num_ranks if operation == "sum" else 1) for value in values]
        kinds = [_kind_of(usage, at, operation) for at in range(len(values))]
        if operation == "sum" and self._num_ranks > 1 and _may_be_mean(usage, values, kinds):
            self._me.warn(MEAN_OR_TOTAL_WARNING.format(place=script_place()))
        elif {*kinds} == {"total"} and (place := script_place()) not in self._noticed:
            self._noticed.add(place)
            others = f" but by {names}" if (names := divisor_names(usage)) else ""
            self._me.print(TOTAL_NOTICE.format(place=place, others=others))
        if stack not in self._checked and operation in ("sum", "avg"):
            self._checked.add(stack)
            for text in self.sizes.doubts(usage, operation, [*script_frames()], script_place()):
                self._me.warn(text)
        combined = self._over_all_samples(values, kinds, usage)
        if not (self._is_training and self.has_just_trained):
            combined = self.agree(combined)  # which a returning script finds in the run's log
        factors = {("sum", "mean"): self._num_ranks, ("avg", "total"): 1 / self._num_ranks}
        return [v * factors.get((operation, k), 1) for v, k in zip(combined, kinds, strict=True)]

    def _over_all_samples(self, values: Values, kinds: Sequence[str], usage: Usage) -> Values:
        is_trained = usage.comes_from(self._training_loop)
        is_evaluated = any(map(usage.comes_from, self._evaluation_loops))
        is_complete = self._is_evaluating or (is_evaluated and not is_trained)
        if not self._training_loop or (is_complete and not self.has_just_trained):
            return values
        parts, num_samples = self._collect(values, "total" in kinds)
        counts = [n for n, _ in parts]
        columns = [*zip(*(v for _, v in parts), strict=True)]
        differ = [not math.isclose(min(each), max(each), rel_tol=1e-5) for each in columns]
        is_partial = (is_trained and not is_evaluated) or (self.has_just_trained and is_trained)
        combined = []
        for kind, column, differs in zip(kinds, columns, differ, strict=True):
            is_count = [*column] == counts and (any(differ) or not is_evaluated)
            is_latest = self.has_just_trained and not is_evaluated and column[0] not in (0, 1)
            if not (is_partial or differs or is_count or is_latest):
                combined.append(column[0])
                continue
            if sum(counts) != num_samples:
                self._me.warn(ESTIMATE_WARNING.format(place=script_place()))
            combined.append(combine(kind, column, counts, num_samples))
        return combined

    def _collect(self, values: Values, has_totals: bool) -> tuple[list[tuple[int, Values]], int]:
        """Return each agent's number of samples and values, and the samples that were trained."""
        num_own, num_all = self._counts.get(self._index or 0, (0, 0))
        if not self._is_training:
            num_own, num_all = (sum(each[at] for each in self._counts.values()) for at in (0, 1))
            num_own *= 0 in self._counts  # the totals of a returning script are not its own
        elif self._has_filler and not has_totals:
            num_own = 0
        parts: list[Any] = [(num_own, num_all, values)]
        if self._is_in_lockstep():
            parts = self._me.collect(self._next_key(), parts[0])
        parts = [part for part in parts if part[0]] or [(1, 1, values)]
        return [(own, each) for own, _, each in parts], max(part[1] for part in parts)

    def _is_in_lockstep(self) -> bool:
        """Return whether all agents reach this call. A new group must first complete a step."""
        member = self._me.member
        (version, formed_round) = self._group
        if not self._is_training or member is None:
            return True
        if self._index is None or member.membership.version != version:
            return False
        return member.committed_round > formed_round and member.active_strategy.has_common_steps

    def _next_key(self) -> str:
        place = script_place()
        epoch = self._me.loop.num_epochs if self._training_loop else 0
        self._num_calls[place] += 1
        batch = f"{self._index} in group {self._group[0]}" if self._is_training else "end"
        return f"{place} epoch {epoch} {batch} call {self._num_calls[place]}"


def _may_be_mean(usage: Usage, values: Values, kinds: Sequence[str]) -> bool:
    """Return whether a supposed total is neither a whole number nor divided by anything."""
    return any(
        kinds[at] == "total" and value % 1 > 0 and not usage.is_divided(at)
        for at, value in enumerate(values)
    )


def _kind_of(usage: Usage, index: int, operation: str) -> str:
    if operation in ("min", "max"):
        return operation
    is_averaged = operation == "avg" or usage.is_averaged(index)
    return "mean" if is_averaged and not usage.is_per_rank_total else "total"
