"""Gives a loss that is a sum over the batch the gradient that it has on one machine.

Agents average their gradients, weighted by their samples. An agent therefore multiplies the
gradient of each summed term by the ratio of the whole batch to its own part. Terms that are means,
and penalties on the parameters, stay as they are.

The terms are read from the autograd graph. A node counts as a mean if it did not save the values
that are needed here, or if its kind is unknown, as in a compiled function.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any, Literal

import torch
from torch import Tensor

from coterie.agents.user_loop.whole_batch import GATHERED
from coterie.errors import JobError
from coterie.machine.torch_internals import saved_by

SUM_REDUCTION = 2  # of torch's loss functions
MAX_VISITED_NODES = 4096
_LINEAR = {
    *("Add", "Sub", "Rsub", "Neg", "Clone", "ToCopy", "Alias", "MaskedFill", "Stack"),
    *("View", "UnsafeView", "ReshapeAlias", "Squeeze", "Unsqueeze", "T", "Transpose", "Permute"),
}
_SELECTIONS = {"Index", "MaskedSelect"}
_ELEMENTWISE = {*_LINEAR, "Mul", "Div", "Pow", "Abs", "Sqrt", "Exp", "Log", "Relu", "Clamp"}
_OF_PENALTIES = {
    *_ELEMENTWISE,
    *("Cat", "Slice", "Select", "Sum", "Mean", "LinalgVectorNorm", "Softmax", "LogSoftmax"),
    *("Sigmoid", "LogSigmoid", "Tanh", "Hardtanh", "Softplus", "Log1P", "Expm1", "Reciprocal"),
}
SUM_NOTICE = (
    "The loss contains a sum over the batch, so agents add its gradients instead of averaging "
    'them. If your code turns that sum into a mean, pass reduction="mean" to me.prepare.'
)
UNKNOWN_WARNING = (
    "The loss is a sum divided by a number that does not match the batch, and is treated as a mean "
    "over samples. If that number is a count, such as of tokens, pass it to me.weigh before "
    'loss.backward(). If it is a constant, pass reduction="sum" to me.prepare.'
)
COUNT_NOTICE = (
    "The loss is a sum divided by a number that Coterie takes for the samples or tokens of the "
    'step. If that number is a constant, pass reduction="sum" to me.prepare.'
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
class SummedTerm:
    """A sum over the samples of a batch, and the numbers that scale it in the loss."""

    node: Any = None
    path: tuple[int, ...] = ()  # from the loss to the node, the same in every step
    shape: tuple[int, ...] = ()  # of the values that are summed
    divisors: tuple[float, ...] = ()
    factors: tuple[float, ...] = ()

    @property
    def form(self) -> tuple[object, ...]:
        """A key that identifies this term in later steps, even if the script changes its loss."""
        return self.path, _kind(self.node), len(self.divisors), len(self.factors)


@dataclass(frozen=True)
class LossTerms:
    """The sums in a loss, and whether it also has terms that depend on samples in another way."""

    sums: list[SummedTerm]
    has_means: bool
    is_complete: bool = True  # False if the graph was too large to be read to its end


def find_terms(loss: Tensor, num_samples: int) -> LossTerms:
    """Split a loss into its terms. `num_samples` is the size of its batch.

    >>> layer = torch.nn.Linear(3, 1)
    >>> loss = layer(torch.ones(5, 3)).square().sum() / 4 + layer.weight.square().sum()
    >>> [(term.shape, term.divisors) for term in find_terms(loss, 5).sums]
    [((5, 1), (4.0,))]
    """
    waiting = [SummedTerm(loss.grad_fn)]
    try:
        found = list(_terms(waiting, num_samples))
    except AttributeError:
        return LossTerms([], has_means=True)
    sums = [term for term in found if term is not None and not _is_gathered(term.node)]
    return LossTerms(sums, has_means=len(sums) < len(found), is_complete=not waiting)


def _terms(waiting: list[SummedTerm], num_samples: int) -> Iterator[SummedTerm | None]:
    """Yield each sum over samples, and None for each other term of the loss.

    The search follows linear operations only. Nodes that it does not reach stay in `waiting`.
    """
    for _ in range(MAX_VISITED_NODES):
        if not waiting:
            return
        term = waiting.pop()
        node, kind = term.node, _kind(term.node)
        if node is None or kind == "AccumulateGrad":
            continue
        if kind in ("Sum", "Mean") and not _reduces_batch(node, num_samples):
            waiting += _inputs(term)
        elif kind == "Sum" or saved_by(node, "reduction", None) == SUM_REDUCTION:
            if depends_on_samples(node):
                yield _with_inner_scale(replace(term, shape=_input_shape(node)))
        elif kind in _LINEAR or _is_scaling(node):
            waiting += _inputs(_scaled(term, node))
        elif kind == "Mean" or depends_on_samples(node):
            yield None
    yield None


def _is_gathered(node: Any) -> bool:
    """Return whether a sum has all its samples from `me.gather`, so that it is already complete."""
    waiting, seen = [node], {node}
    while waiting:
        if _kind(below := waiting.pop()) == "AccumulateGrad" and below.variable.numel() > 1:
            return False  # a single value may be a learned temperature
        if not below.metadata.get(GATHERED):
            waiting += (children := set(_children(below)) - seen)
            seen |= children
    return any(each.metadata.get(GATHERED) for each in seen)


def _kind(node: Any) -> str:
    return type(node).__name__.partition("Backward")[0]


def _children(node: Any) -> list[Any]:
    return [child for child, _ in node.next_functions if child is not None]


def _inputs(term: SummedTerm) -> list[SummedTerm]:
    children = enumerate(_children(term.node))
    return [replace(term, node=child, path=(*term.path, at)) for at, child in children]


def _input_shape(node: Any) -> tuple[int, ...]:
    sizes = saved_by(node, "self_sym_sizes", None)
    return tuple(saved_by(node, "self").shape if sizes is None else sizes)


def _reduces_batch(node: Any, num_samples: int) -> bool:
    """Return whether a sum or mean removes the batch axis, which may be flattened or masked."""
    shape = _input_shape(node)
    if _kind(next(iter(_children(node)), None)) == "Stack" and len(shape) == 1:
        return shape[0] == num_samples  # the losses of single samples, or a few whole terms
    axes = [axis - 2**64 if axis >= 2**63 else axis for axis in saved_by(node, "dim", ())]
    reduced = {axis % len(shape) for axis in axes} if axes and shape else set(range(len(shape)))
    below = next((n for n in _elementwise_chain(node) if _kind(n) not in _ELEMENTWISE), None)
    if _kind(below) in ("Sum", "Mean") and _reduces_batch(below, num_samples):
        return False
    if _kind(below) in _SELECTIONS:
        return 0 in reduced
    if num_samples in shape:
        return shape.index(num_samples) in reduced
    return 0 in reduced and shape[0] % num_samples == 0


def _elementwise_chain(node: Any) -> Iterator[Any]:
    """Follow the first inputs of a node, down to the first that is not elementwise."""
    while children := _children(node):
        node = children[0]
        yield node
        if _kind(node) not in _ELEMENTWISE:
            return


def _is_scaling(node: Any) -> bool:
    """Return whether a node multiplies or divides its input by a constant."""
    if _kind(node) == "Div":
        return all(child is None for child, _ in node.next_functions[1:])
    return _kind(node) == "Mul" and len(_children(node)) == 1


def _constant_of(node: Any) -> Any:
    return saved_by(node, "self") if node.next_functions[0][0] is None else saved_by(node, "other")


def _scaled(term: SummedTerm, node: Any) -> SummedTerm:
    """Note the number by which a node scales a term."""
    # torch's own loss functions use the variant 1 for constants, such as label smoothing.
    if not _is_scaling(node) or type(node).__name__ == "MulBackward1":
        return term
    constant = _constant_of(node)
    if isinstance(constant, Tensor) and constant.numel() != 1:
        if _kind(node) != "Div" or not _may_be_counts(constant, term.shape):
            return term
        values = torch.unique(constant)
        constant = values if len(values) == 1 else math.inf  # which matches no batch
    if _kind(node) == "Div":
        return replace(term, divisors=(*term.divisors, abs(float(constant))))
    return replace(term, factors=(*term.factors, abs(float(constant))))


def _may_be_counts(divisors: Tensor, shape: tuple[int, ...]) -> bool:
    """Return whether the divisors could be label counts that turn column sums into means.

    `shape` is that of the values that are divided before they are summed, or empty after the sum.
    """
    if not shape:
        return True
    is_per_sample = divisors.dim() == len(shape) and divisors.shape[0] == shape[0]
    return not is_per_sample and bool(((divisors.float() + 1e-3) % 1 < 2e-3).all())


def _with_inner_scale(term: SummedTerm) -> SummedTerm | None:
    """Record the constants that scale a term's values before they are summed.

    For `(0.5 * errors).sum()`, this adds 0.5 to the term's factors. If the values have weights
    that add up to one, the term is really a mean, and the result is None.
    """
    for node in _elementwise_chain(term.node) if _kind(term.node) == "Sum" else ():
        if _kind(node) not in _LINEAR and not _is_scaling(node):
            break
        weights = _constant_of(node) if _kind(node) == "Mul" else None
        is_weighted = isinstance(weights, Tensor) and weights.numel() > 1
        if is_weighted and _are_normalised(weights, term.shape):
            return None
        term = _scaled(term, node)
    return term


def _are_normalised(weights: Any, shape: tuple[int, ...]) -> bool:
    """Return whether there are weights for every sample of the batch, and they sum to one."""
    has_all = weights.dim() == len(shape) and weights.shape[0] == shape[0]
    return has_all and weights.is_floating_point() and abs(float(weights.sum()) - 1) < 1e-3


def depends_on_samples(node: Any) -> bool:
    """Return whether a term depends on samples, unlike a penalty on the parameters."""
    waiting, seen = _children(node), set[Any]()
    num_parameters, num_constants, has_products = 0, 0, False
    while waiting:
        below = waiting.pop()
        if below in seen:
            continue
        seen.add(below)
        kind, children = _kind(below), _children(below)
        if kind == "AccumulateGrad":
            num_parameters += below.variable.numel()
        elif kind == "Mm" and len(children) == 2:
            has_products = True
        elif kind == "Mul" and len(children) == 1:
            num_constants = max(num_constants, math.prod(getattr(_constant_of(below), "shape", ())))
        elif kind not in _OF_PENALTIES:
            return True
        waiting += children
    # Samples that only multiply parameters elementwise show in the number of values.
    if num_constants > num_parameters and not has_products:
        return True
    is_reduction = _kind(node) == "Sum" or saved_by(node, "reduction", None) is not None
    return is_reduction and not has_products and math.prod(_input_shape(node)) > num_parameters


Reduction = Literal["auto", "mean", "sum"]
Verdict = Literal["sum", "mean", "unknown", "ambiguous"]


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
        is_constant = not term.divisors and term.factors == self.term.factors
        if self.verdict == "unknown" and is_constant and num_samples != self.num_samples:
            return "sum" if all(map(_is_round, term.factors)) else "unknown"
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
        on_guess: Callable[[str], None] | None = None,
    ) -> None:
        self._on_guess = on_guess or warn
        self._reduction, self._sizes, self._warn = reduction, sizes or LoaderSizes(), warn
        # A term is judged once: later batches may have a size that makes a constant look like it.
        self._verdicts: dict[tuple[object, ...], _Judged] = {}
        self._divides_by_count: bool | None = None  # decided by the first loss

    def step_divisor(self, loss: Tensor, num_samples: int, num_step_samples: int) -> float | None:
        """Return the count by which a script divides a summed loss, or None for other losses.

        Scripts fetch all batches of a step first in order to count their samples or tokens.
        """
        if self._reduction != "auto" or self._divides_by_count is False:
            return None
        terms = find_terms(loss, num_samples)
        divisors = {term.divisors for term in terms.sums}
        found = divisors.pop() if len(divisors) == 1 and not terms.has_means else ()
        divisor = found[0] if len(found) == 1 and _is_whole(found[0]) else None
        if self._divides_by_count is None:
            others = {None, num_samples, *self._sizes.constants}
            self._divides_by_count = divisor == num_step_samples or divisor not in others
            if self._divides_by_count:
                self._warn(COUNT_NOTICE)
        return divisor if self._divides_by_count else None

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
        sums = [term for term in terms.sums if self._is_sum(term, terms, num_samples, is_needed)]
        if is_needed and not terms.is_complete:
            if sums:
                raise JobError(TOO_MANY_TERMS_ERROR)
            self._on_guess(f"{TOO_MANY_TERMS_ERROR} Until then, it is treated as a mean.")
        is_sum = bool(sums) and len(sums) == len(terms.sums) and not terms.has_means
        return {term.node for term in sums}, is_sum

    def _judge(self, term: SummedTerm, terms: LossTerms, num_samples: int) -> Verdict:
        """Take a round factor for a weight if the rest of the loss is summed, as in a VAE."""
        verdict = judge(term, num_samples, self._sizes)
        if verdict != "unknown" or terms.has_means or term.divisors:
            return verdict
        others = {judge(each, num_samples, self._sizes) for each in terms.sums if each is not term}
        return "sum" if others == {"sum"} and all(map(_is_round, term.factors)) else verdict

    def _is_sum(
        self, term: SummedTerm, terms: LossTerms, num_samples: int, is_needed: bool
    ) -> bool:
        if not is_needed:  # with the whole batch, its size and the loader's cannot be told apart
            return self._judge(term, terms, num_samples) == "sum"
        known = self._verdicts.get(term.form)
        if known is None:
            verdict = self._judge(term, terms, num_samples)
        elif (verdict := known.revised(term, num_samples)) == known.verdict:
            return verdict == "sum"
        if verdict == "ambiguous":
            raise JobError(AMBIGUOUS_ERROR.format(divisor=self._sizes.batch_size))
        if verdict == "sum":
            self._warn(SUM_NOTICE)
        elif verdict == "unknown":
            self._on_guess(UNKNOWN_WARNING)
        self._verdicts[term.form] = _Judged(verdict, replace(term, node=None), num_samples)
        return verdict == "sum"
