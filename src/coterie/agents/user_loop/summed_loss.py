"""Gives a loss that is a sum over the batch the gradient that it has on one machine.

Agents average their gradients, weighted by their samples. An agent therefore multiplies the
gradient of each summed term by the ratio of the whole batch to its own part. Terms that are means,
and penalties on the parameters, stay as they are.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any, Literal

from torch import Tensor

from coterie.agents.user_loop.loss_graph import SummedTerm, find_terms
from coterie.errors import JobError

Reduction = Literal["auto", "mean", "sum"]
Verdict = Literal["sum", "mean", "unknown", "ambiguous"]

SUM_NOTICE = (
    "The loss contains a sum over the batch, so agents add its gradients instead of averaging "
    'them. If your code turns that sum into a mean, pass reduction="mean" to me.prepare.'
)
UNKNOWN_WARNING = (
    "The loss is a sum divided by a number that does not match the batch, and is treated as a mean "
    "over samples. If that number is a count, such as of tokens, pass it to me.weigh before "
    'loss.backward(). If it is a constant, pass reduction="sum" to me.prepare.'
)
TOO_MANY_TERMS_ERROR = (
    "The loss has too many terms for Coterie to find all of its sums over the batch. Pass "
    'reduction="sum" or reduction="mean" to me.prepare.'
)
AMBIGUOUS_ERROR = (
    "The loss is a sum divided by {divisor:g}, which is both the loader's batch size and twice the "
    "samples of this agent, so Coterie cannot tell how to combine gradients. Pass "
    'reduction="sum" to me.prepare if the divisor is a constant, or reduction="mean" if it is '
    "computed from the batch."
)


@dataclass(frozen=True)
class LoaderSizes:
    """The numbers by which a script may divide its loss without looking at the batch."""

    batch_size: int = 1
    accumulate: int = 1
    num_train: int = 1

    @property
    def constants(self) -> set[int]:
        """These sizes and the numbers that are derived from them."""
        num_batches = math.ceil(self.num_train / self.batch_size)
        step_size = self.batch_size * self.accumulate
        return {1, 2, self.accumulate, self.batch_size, step_size, self.num_train, num_batches}


def judge(term: SummedTerm, num_samples: int, sizes: LoaderSizes) -> Verdict:
    """Decide whether the numbers that scale a sum make it a mean over the batch.

    >>> sizes = LoaderSizes(batch_size=32, num_train=1000)
    >>> [judge(SummedTerm(shape=(10, 3), divisors=(d,)), 10, sizes) for d in (10, 30, 32, 17)]
    ['mean', 'mean', 'sum', 'unknown']
    """
    if any(math.isclose(f * num_samples, sizes.num_train, rel_tol=1e-5) for f in term.factors):
        return "mean"  # an estimate of the sum over the whole dataset
    verdicts = {_judge_divisor(d, term, num_samples, sizes) for d in term.divisors}
    verdicts |= {_judge_factor(f, term, num_samples, sizes) for f in term.factors}
    order: tuple[Verdict, ...] = ("mean", "ambiguous", "unknown")
    return next((verdict for verdict in order if verdict in verdicts), "sum")


def _judge_divisor(value: float, term: SummedTerm, num_samples: int, sizes: LoaderSizes) -> Verdict:
    if not _is_whole(value):
        return "unknown"
    divisor = round(value)
    if divisor in (num_samples, math.prod(term.shape), *term.shape[:1]):
        return "mean"
    if divisor == sizes.batch_size == 2 * num_samples:
        return "ambiguous"
    is_multiple = divisor % num_samples == 0
    if divisor in (sizes.batch_size, sizes.num_train, sizes.accumulate):
        return "sum"
    if is_multiple:
        return "mean"
    is_constant = divisor in (*sizes.constants, *term.shape[1:], math.prod(term.shape[1:]))
    return "sum" if is_constant else "unknown"


def _judge_factor(value: float, term: SummedTerm, num_samples: int, sizes: LoaderSizes) -> Verdict:
    """Treat a factor as the weight of its term, unless it looks like the inverse of a count."""
    if not _is_round(value) and _is_round(value * num_samples) and not _is_whole(value):
        return "mean"  # such as 0.3 / len(x)
    if value == 0.5 and num_samples == 2:
        return "unknown"
    if not 0 < value < 0.5 or not _is_whole(1 / value):
        return "sum"
    if not _is_round(value):
        return _judge_divisor(1 / value, term, num_samples, sizes)
    counts = (num_samples, 2 * num_samples, math.prod(term.shape))
    return "unknown" if round(1 / value) in counts else "sum"


def _is_round(value: float) -> bool:
    """Return whether a number has at most two significant digits, as loss weights usually do."""
    return math.isclose(value, float(f"{value:.2g}"), rel_tol=1e-6)


def _is_whole(value: float) -> bool:
    return math.isfinite(value) and abs(value - round(value)) < 1e-3


@dataclass(frozen=True)
class _Judged:
    """The verdict on a term, and the batch on which it was reached."""

    verdict: Verdict
    term: SummedTerm
    num_samples: int

    def revised(self, term: SummedTerm, num_samples: int) -> Verdict:
        """Return the verdict for a later batch. A sum whose scale follows the batch is a mean."""
        if self.verdict != "sum":
            return self.verdict
        before, now = math.prod(self.term.factors), math.prod(term.factors)
        is_inverse = math.isclose(before * self.num_samples, now * num_samples, rel_tol=1e-5)
        if before != now and num_samples != self.num_samples and is_inverse:
            return "mean"
        return "sum" if term.divisors == self.term.divisors else "unknown"


class SummedLosses:
    """Scales the summed terms of one script's losses."""

    def __init__(
        self,
        reduction: Reduction = "auto",
        sizes: LoaderSizes | None = None,
        warn: Callable[[str], None] = lambda text: None,
    ) -> None:
        self._reduction, self._sizes, self._warn = reduction, sizes or LoaderSizes(), warn
        # A term is judged once: later batches may have a size that makes a constant look like it.
        self._verdicts: dict[tuple[object, ...], _Judged] = {}

    @contextmanager
    def scaled(self, loss: Tensor, num_samples: int, factor: float) -> Iterator[bool]:
        """Scale the gradients of summed terms by `factor`, and yield whether all terms are sums."""
        nodes, is_sum = self._find_sums(loss, num_samples, is_needed=factor != 1.0)

        def scale(gradients: tuple[Tensor | None, ...]) -> tuple[Tensor | None, ...]:
            return tuple(None if gradient is None else gradient * factor for gradient in gradients)

        hooks = [node.register_prehook(scale) for node in nodes] if factor != 1.0 else []
        try:
            yield is_sum
        finally:
            for hook in hooks:
                hook.remove()

    def _find_sums(self, loss: Tensor, num_samples: int, is_needed: bool) -> tuple[set[Any], bool]:
        if self._reduction == "mean" or loss.grad_fn is None:
            return set(), False
        if self._reduction == "sum":
            return {loss.grad_fn}, True
        terms = find_terms(loss, num_samples)
        sums = [term for term in terms.sums if self._is_sum(term, num_samples, is_needed)]
        if sums and is_needed and not terms.is_complete:
            raise JobError(TOO_MANY_TERMS_ERROR)
        is_sum = bool(sums) and len(sums) == len(terms.sums) and not terms.has_means
        return {term.node for term in sums}, is_sum

    def _is_sum(self, term: SummedTerm, num_samples: int, is_needed: bool) -> bool:
        if not is_needed:  # with the whole batch, its size and the loader's cannot be told apart
            return judge(term, num_samples, self._sizes) == "sum"
        known = self._verdicts.get(term.form)
        if known is None:
            verdict = judge(term, num_samples, self._sizes)
        elif (verdict := known.revised(term, num_samples)) == known.verdict:
            return verdict == "sum"
        if verdict == "ambiguous":
            raise JobError(AMBIGUOUS_ERROR.format(divisor=self._sizes.batch_size))
        if verdict != "mean":
            self._warn(SUM_NOTICE if verdict == "sum" else UNKNOWN_WARNING)
        self._verdicts[term.form] = _Judged(verdict, replace(term, node=None), num_samples)
        return verdict == "sum"
