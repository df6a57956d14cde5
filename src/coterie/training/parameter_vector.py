"""Trainable parameters and their gradients as one flat vector of real numbers.

Complex values become pairs of real ones, sparse gradients become dense, and all dtypes become
float32, or float64 if a parameter has that precision.

A missing gradient differs from a zero gradient, because weight decay and momentum move a parameter
whose gradient is zero. A missing gradient therefore begins with −0.0, and no other gradient does.
In IEEE 754, a sum of zeros is −0.0 only if all of them are, so the sum over the agents shows
whether any of them had a gradient.

Shape suffixes: N values of the vector, P parameters.
"""

from __future__ import annotations

import ctypes
import sys
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cache, cached_property
from itertools import compress

import psutil
import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from coterie.errors import CoterieError
from coterie.machine.compute.host_copies import to_device
from coterie.machine.dependencies.torch_internals import foreach_add_, foreach_copy_, foreach_norm
from coterie.machine.limits.resources import memory_available_bytes
from coterie.sync.fragments import is_large
from coterie.types import Layout

LARGE_RETURN_FACTOR = 2  # above this multiple of the gradients, most were activations
NUM_LARGE_RETURNS = 2  # the first may come from building or profiling the model
SPARE_FACTOR = 8  # this multiple of the gradients holds any strategy's vectors
RUN_VALUES = 1 << 22  # Smaller gradients are joined on a GPU, where each call has a fixed cost.
WIDE_DTYPES = (torch.float64, torch.complex128)


@dataclass
class FreedGradients:
    """Returns the memory of a model's gradients to the system after a step, if that pays off.

    The memory of the activations is returned with it, and the next step has to map it again. If the
    activations are the larger part, this costs a tenth of the step, so the memory is kept as long
    as there is enough to spare.
    """

    num_bytes: int
    _num_large_returns: int = 0

    def give_back(self) -> None:
        """Return the memory. Call it after the gradients have been freed."""
        is_costly = self._num_large_returns >= NUM_LARGE_RETURNS
        if is_costly and memory_available_bytes() > SPARE_FACTOR * self.num_bytes:
            return
        before_bytes = _resident_bytes()
        return_freed_memory()
        if before_bytes - _resident_bytes() > LARGE_RETURN_FACTOR * self.num_bytes:
            self._num_large_returns += 1


def return_freed_memory() -> None:
    """Make the C library return the memory of freed tensors to the operating system.

    glibc keeps freed blocks below 32 MiB for reuse and maps each larger block anew. The memory of a
    model's gradients could therefore never be reused for a flat vector of that model.
    """
    if (trim := _malloc_trim()) is not None:
        trim(0)


def _resident_bytes() -> int:
    return int(psutil.Process().memory_info().rss)


@cache
def _malloc_trim() -> Callable[[int], int] | None:
    return getattr(ctypes.CDLL(None), "malloc_trim", None) if sys.platform == "linux" else None


def as_real(values: Tensor) -> Tensor:
    """Return values as a dense real tensor. Complex values become pairs in a last dimension.

    >>> as_real(torch.tensor([1 + 2j])), as_real(torch.tensor([0.0, 3.0]).to_sparse())
    (tensor([[1., 2.]]), tensor([0., 3.]))
    """
    if values.is_sparse:
        values = values.to_dense()
    return torch.view_as_real(values.resolve_conj()) if values.is_complex() else values


def named_parameters(
    model: nn.Module, optimizer: Optimizer | None = None
) -> list[tuple[str, nn.Parameter]]:
    """Return a model's named parameters, followed by any others that its optimizer holds.

    >>> model, criterion = nn.Linear(1, 1, bias=False), nn.PReLU()
    >>> sgd = torch.optim.SGD([*model.parameters(), *criterion.parameters()])
    >>> [name for name, _ in named_parameters(model, sgd)]
    ['weight', 'optimizer.0.1']
    """
    named = list(model.named_parameters())
    known = {id(p) for _, p in named}
    for group, options in enumerate(optimizer.param_groups if optimizer else ()):
        for at, parameter in enumerate(options["params"]):
            if id(parameter) not in known:
                named.append((f"optimizer.{group}.{at}", parameter))
    return named


def is_missing(first_values: Tensor) -> Tensor:
    """Return whether the gradients that begin with these values are marked as missing.

    >>> is_missing(torch.tensor([-0.0, 0.0, -1.0]))
    tensor([ True, False, False])
    """
    return first_values.signbit() & (first_values == 0)


class ParameterVector:
    """Reads and writes trainable parameters, and their gradients, as flat vectors.

    >>> linear = nn.Linear(2, 1)
    >>> vector = ParameterVector(list(linear.named_parameters()))
    >>> linear.bias.grad = torch.tensor([3.0])
    >>> vector.gradient()
    tensor([-0., 0., 3.])
    >>> vector.set_gradient(vector.gradient())
    >>> linear.weight.grad, linear.bias.grad
    (None, tensor([3.]))
    """

    def __init__(
        self, named: Sequence[tuple[str, nn.Parameter]], sparse: Collection[Tensor] = ()
    ) -> None:
        self.parameters = [p for _, p in named]
        self.layout = Layout.of_parameters(named)
        self.spans = [span for _, span in self.layout.slices()]
        self._sizes = [span.stop - span.start for span in self.spans]
        self.device = self.parameters[0].device if self.parameters else torch.device("cpu")
        last = self.layout.size - 1  # where an empty parameter at the end "begins"
        starts = [min(span.start, last) for span in self.spans]
        self._starts_P = torch.tensor(starts, device=self.device)
        # Whether a part of the vector has the parameter's memory layout.
        self._are_plain = [not p.is_complex() and p.is_contiguous() for p in self.parameters]
        sparse_ids = {id(p) for p in sparse}
        # The number of sparse dimensions of each sparse gradient, by the parameter's index.
        self.sparse_dims = {i: 1 for i, p in enumerate(self.parameters) if id(p) in sparse_ids}
        are_complex = any(p.is_complex() for p in self.parameters)
        self._has_special_gradients = are_complex or bool(self.sparse_dims)

    @property
    def dtype(self) -> torch.dtype:
        """The dtype of flat vectors: float32, or float64 if a parameter is as precise."""
        is_wide = any(p.dtype in WIDE_DTYPES for p in self.parameters)
        return torch.float64 if is_wide else torch.float32

    def split(self, vector_N: Tensor) -> Iterator[tuple[nn.Parameter, Tensor]]:
        """Yield each parameter with its part of a vector, in the parameter's shape and dtype."""
        for parameter, part in zip(
            self.parameters, torch.split(vector_N, self._sizes), strict=True
        ):
            if parameter.is_complex():
                pairs = part.view(*parameter.shape, 2).clone()  # at an even offset, as torch needs
                yield parameter, torch.view_as_complex(pairs).to(parameter.dtype)
            else:
                yield parameter, part.view(parameter.shape).to(parameter.dtype)

    def values(self) -> Tensor:
        """Return a copy of the parameters on the CPU."""
        parts = self.value_parts()
        return torch.cat([each.cpu() for each in parts] if self._is_large else parts).cpu()

    def copy_values(self, into_N: Tensor) -> None:
        """Copy the parameters into a vector on the CPU or on their own device."""
        if not into_N.is_cpu:
            foreach_copy_(self._views(into_N), self._real_values())
            return
        parts = self.value_parts()
        if parts[0].is_cpu:
            torch.cat(parts, out=into_N)
        elif self._is_large:
            for span, part in zip(self.spans, parts, strict=True):
                into_N[span] = part
        else:
            into_N.copy_(torch.cat(parts))

    def add(self, vector_N: Tensor) -> None:
        """Add a vector to the parameters."""
        if not vector_N.is_cpu:
            foreach_add_(self._real_values(), self._views(vector_N))
            return
        with torch.no_grad():
            vector_N = vector_N if self._is_large else vector_N.to(self.device)
            for parameter, values in self.split(vector_N):
                parameter.add_(values.to(parameter.device))

    def _real_values(self) -> list[Tensor]:
        return [as_real(parameter.detach()) for parameter in self.parameters]

    def _views(self, vector_N: Tensor) -> list[Tensor]:
        parts = vector_N.detach().split_with_sizes(self._sizes)
        return [*map(Tensor.view, parts, self.layout.shapes)]

    def value_parts(self) -> list[Tensor]:
        """Return each parameter's flat values. Where possible, these are views, not copies."""
        dtype = self.dtype
        values = [p.detach() for p in self.parameters]
        if self._is_large and not all(v.dtype == dtype and v.is_contiguous() for v in values):
            return [as_real(each.cpu()).reshape(-1).to(dtype) for each in values]
        return [as_real(each).reshape(-1).to(dtype) for each in values]

    @property
    def _is_large(self) -> bool:
        """Whether a copy of the parameters may not fit on a GPU, and is made in main memory."""
        return is_large(self.layout.size)

    def load(self, vector_N: Tensor) -> None:
        """Set the parameters."""
        if vector_N.is_cuda:
            foreach_copy_(self._real_values(), self._views(vector_N))
            return
        with torch.no_grad():
            vector_N = vector_N if self._is_large else vector_N.to(self.device)
            for parameter, values in self.split(vector_N):
                parameter.copy_(values)

    # -- gradients --------------------------------------------------------------------------------

    def no_gradient(self, device: torch.device | None = None) -> Tensor:
        """Return a vector that marks every gradient as missing."""
        return torch.full((self.layout.size,), -0.0, dtype=self.dtype, device=device or self.device)

    def gradient(self) -> Tensor:
        """Return the gradients as one vector on the parameters' device."""
        gradient_N = torch.empty(self.layout.size, dtype=self.dtype, device=self.device)
        which = range(len(self.parameters))
        missing = self.copy_gradients(self._views(gradient_N), which)
        self.mark_missing(gradient_N, which, missing)
        return gradient_N

    @property
    def has_all_gradients(self) -> bool:
        """Whether every parameter has a gradient, so that none is missing in a sum with it."""
        return all(parameter.grad is not None for parameter in self.parameters)

    def gradient_runs(self, first: int = 0) -> Iterator[tuple[slice, Tensor]]:
        """Yield the gradients from the parameter `first` on, as flat parts with their positions.

        On a GPU, small neighbours are joined. Missing gradients are left out.
        """
        limit = 0 if self.device.type == "cpu" else RUN_VALUES
        dtype = self.dtype
        parts: list[Tensor] = []
        start = stop = 0
        for index, span in enumerate(self.spans[first:], first):
            if self.parameters[index].grad is None:
                continue
            if parts and (span.start != stop or span.stop - start > limit):
                yield slice(start, stop), _joined(parts, dtype)
                parts = []
            start, stop = start if parts else span.start, span.stop
            parts.append(self._real_gradient(index).detach().reshape(-1))
        if parts:
            yield slice(start, stop), _joined(parts, dtype)

    def gradient_sum(self) -> float:
        """Reduce all gradients without a copy of them, as a fast test for NaN and infinity."""
        gradients = [p.grad for p in self.parameters if p.grad is not None]
        if self.device.type != "cpu" and not any(g.is_sparse for g in gradients):
            return float(nn.utils.get_total_norm(gradients))  # a few launches for all of them
        values = (g.coalesce().values() if g.is_sparse else g for g in gradients)
        dtype = self.dtype
        sums = [as_real(each).sum(dtype=dtype) for each in values]
        return float(torch.stack(sums).sum()) if sums else 0.0

    def release_gradients(self) -> None:
        """Free the gradients if they are large, so that flat vectors can take their place."""
        if is_large(self.layout.size):
            for parameter in self.parameters:
                parameter.grad = None
            self._freed_gradients.give_back()

    @cached_property
    def _freed_gradients(self) -> FreedGradients:
        return FreedGradients(sum(parameter.nbytes for parameter in self.parameters))

    def copy_gradients(self, views: Sequence[Tensor], which: range) -> list[int]:
        """Copy some parameters' gradients into views, and return the indices of missing ones."""
        present = []
        targets = []
        gradients = []
        missing = []
        for index, view in zip(which, views, strict=True):
            gradient = self.parameters[index].grad
            if gradient is None:
                missing.append(index)
                view.zero_()
            else:
                present.append(index)
                targets.append(view)
                gradients.append(gradient)
        if present and not self._has_special_gradients:
            try:  # one call for all, into memory that need not be cleared first
                foreach_copy_(targets, gradients)
            except RuntimeError:  # one of them is sparse
                self._has_special_gradients = True
        if self._has_special_gradients:
            for index, view in zip(present, targets, strict=True):
                view.copy_(self._real_gradient(index))
        return missing

    def mark_missing(self, gradient_N: Tensor, which: range, missing: Sequence[int]) -> None:
        """Mark the gradients in `missing` as missing, and the others in `which` as present."""
        starts_P = self._starts_P[which.start : which.stop]
        gradient_N.index_add_(0, starts_P, gradient_N.new_zeros(len(starts_P)))  # −0.0 + 0.0 = 0.0
        _mark_starts(gradient_N, [self.spans[index] for index in missing])

    def set_gradient(self, gradient_N: Tensor, has_all: bool = False) -> None:
        """Set every parameter's gradient from a vector, or to None if it is marked missing.

        `has_all` states that none is missing, which saves a wait for the device.
        """
        gradient_N = to_device(gradient_N, self.device)
        missing_P = [False] * len(self.parameters)
        if not has_all:
            missing_P = is_missing(gradient_N[self._starts_P]).tolist()
        if all(self._are_plain) and len({p.dtype for p in self.parameters}) == 1:
            gradient_N = gradient_N.to(self.parameters[0].dtype)  # in one call
        parts = torch.split(gradient_N, self._sizes)
        for parameter, part, is_none, is_plain in zip(
            self.parameters, parts, missing_P, self._are_plain, strict=True
        ):
            if is_none:
                parameter.grad = None
            elif is_plain:
                parameter.grad = part.view(parameter.shape).to(parameter.dtype)
            else:
                parameter.grad = torch.empty_like(parameter, requires_grad=False)
                values = as_real(parameter.grad)
                values.copy_(part.view(values.shape))
        for index, sparse_dim in self.sparse_dims.items():
            gradient = self.parameters[index].grad
            if gradient is not None:  # its optimizer expects a sparse gradient
                self.parameters[index].grad = gradient.to_sparse(sparse_dim)

    def scale_gradients(self, factors: Mapping[str, float]) -> list[tuple[nn.Parameter, float]]:
        """Multiply the named parameters' gradients, and return each parameter and its factor."""
        scaled = [
            (parameter, factors[name])
            for name, parameter in zip(self.layout.names, self.parameters, strict=True)
            if name in factors and parameter.grad is not None
        ]
        for parameter, factor in scaled:
            assert parameter.grad is not None
            parameter.grad.mul_(factor)
        return scaled

    def add_proximal_gradient(self, mu: float, global_params_N: Tensor) -> None:
        """Add the gradient of mu/2·‖local − global‖² to every parameter that has a gradient."""
        for parameter, global_values in self.split(global_params_N):
            if parameter.grad is not None:
                parameter.grad.add_(parameter.detach() - global_values, alpha=mu)

    def _real_gradient(self, index: int) -> Tensor:
        gradient = self.parameters[index].grad
        assert gradient is not None
        if gradient.is_sparse:
            self.sparse_dims[index] = gradient.sparse_dim()
        return as_real(gradient)


class VoidGradient(CoterieError):
    """A partly sent gradient is invalid, because its weight or its layout has changed."""

    def __init__(self, loss: float) -> None:
        super().__init__("the gradient has to be sent again")
        self.loss = loss


class TrainedParameters:
    """The trainable parameters of a model and of its optimizer.

    >>> import torch
    >>> model = nn.Sequential(nn.Linear(2, 1), nn.Linear(1, 1).requires_grad_(False))
    >>> trained = TrainedParameters(model, torch.optim.SGD(model.parameters()))
    >>> trained.vector.layout.names
    ('0.weight', '0.bias')
    >>> for layer, is_trained in zip(model, (False, True)):
    ...     _ = layer.requires_grad_(is_trained)
    >>> old_layout = trained.follow()
    >>> trained.vector.layout.names
    ('0.weight', '0.bias', '1.weight', '1.bias')
    """

    vector: ParameterVector

    def __init__(self, model: nn.Module, optimizer: Optimizer) -> None:
        self._model = model
        self._optimizer = optimizer
        self.share([name for name, p in named_parameters(model, optimizer) if p.requires_grad])

    def share(self, names: Collection[str]) -> None:
        """Share the parameters with these names."""
        named = named_parameters(self._model, self._optimizer)
        shared = set(names)
        tables = [m for m in self._model.modules() if isinstance(m, nn.Embedding | nn.EmbeddingBag)]
        self.vector = ParameterVector(
            [(name, p) for name, p in named if name in shared],
            sparse=[table.weight for table in tables if table.sparse],
        )
        self._frozen = [p for name, p in named if name not in shared]
        self._num_optimized = self._count_optimized()

    def follow(self) -> Layout | None:
        """Share parameters that were unfrozen or added, and return the old layout if it changed.

        A parameter that was trained once stays shared, and has no gradient while it is frozen.
        """
        is_unchanged = self._num_optimized == self._count_optimized()
        if is_unchanged and not any(p.requires_grad for p in self._frozen):
            return None
        old_layout = self.vector.layout
        shared = set(old_layout.names)
        named = named_parameters(self._model, self._optimizer)
        self.share([name for name, p in named if p.requires_grad or name in shared])
        return None if self.vector.layout == old_layout else old_layout

    def _count_optimized(self) -> int:
        return sum(len(group["params"]) for group in self._optimizer.param_groups)


def mark_missing(gradient_N: Tensor, layout: Layout, names: Collection[str]) -> None:
    """Mark these parameters of a combined gradient as having no gradient."""
    if names:
        spans = dict(layout.slices())
        _mark_starts(gradient_N, [spans[name] for name in names])


def clear_marks(gradient_N: Tensor, layout: Layout) -> None:
    """Mark every gradient as present. A codec can round a first value to −0.0."""
    starts_P = _starts([span for _, span in layout.slices()], gradient_N)
    gradient_N.index_add_(0, starts_P, gradient_N.new_zeros(len(starts_P)))


def marked_missing(gradient_N: Tensor, layout: Layout) -> tuple[str, ...]:
    """Return the parameters whose gradient is marked as missing."""
    spans = _non_empty(layout)
    are_missing = is_missing(gradient_N[_starts(spans.values(), gradient_N)]).tolist()
    return tuple(compress(spans, are_missing))


def zero_gradients(gradient_N: Tensor, layout: Layout) -> list[str]:
    """Return the parameters whose gradient is zero throughout, with one wait for a device.

    >>> zero_gradients(torch.tensor([0.0, 0.0, 2.0]), Layout(("a", "b"), ((1,), (2,))))
    ['a']
    """
    if not (spans := _non_empty(layout)):
        return []
    if gradient_N.is_cpu:  # The first value rules out most of them.
        firsts = gradient_N[_starts(spans.values(), gradient_N)].tolist()
        pairs = zip(spans.items(), firsts, strict=True)
        return [name for (name, span), first in pairs if not (first or gradient_N[span].any())]
    norms_P = torch.stack(foreach_norm([gradient_N[span] for span in spans.values()], 1))
    return [name for name, norm in zip(spans, norms_P.tolist(), strict=True) if not norm]


def _non_empty(layout: Layout) -> dict[str, slice]:
    return {name: span for name, span in layout.slices() if span.start < span.stop}


def _starts(spans: Iterable[slice], like: Tensor) -> Tensor:
    starts = [span.start for span in spans if span.start < span.stop]
    return to_device(torch.tensor(starts, dtype=torch.long), like.device)


def _mark_starts(gradient_N: Tensor, spans: Sequence[slice]) -> None:
    if spans:
        gradient_N.index_fill_(0, _starts(spans, gradient_N), -0.0)


def _joined(parts: Sequence[Tensor], dtype: torch.dtype) -> Tensor:
    """Concatenate vectors. The result may be the only one of them itself."""
    return (parts[0] if len(parts) == 1 else torch.cat([*parts])).to(dtype)
