"""Frozen weights that are stored in fewer bits than the model computes with.

Many CPUs are very slow in 16 bits, and a float32 copy that autograd saves would undo the saving.
Each product therefore converts the matrix in slices, and the backward pass converts it again.
"""

from __future__ import annotations

import copy
import threading
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Protocol, cast

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from coterie.config.installed import require_package
from coterie.llm.training.step_memory import CPU_SLICE_VALUES, GPU_SLICE_VALUES
from coterie.machine.dependencies.hub_kernels import without_hub_kernels

QUANTIZATION_BLOCK = 64  # the number of values that share a float32 scale

_scratch = threading.local()  # reused, because page faults cost more than the conversion


class StoredMatrix(Protocol):
    """A matrix in any compact format.

    It may also offer `rows(numbers)` for lookups, and `multiply(rows_TI)` for products that need no
    gradient. That returns `rows_TI @ matrix.T` in the inputs' type, or None to decline them.
    """

    @property
    def nbytes(self) -> int:
        """The memory that the values take."""

    def to(self, device: torch.device) -> StoredMatrix:
        """Return the same values on a device."""

    def slices(self, dtype: torch.dtype) -> Iterator[Tensor]:
        """Yield consecutive groups of rows, each of which is valid until the next is requested."""


class PlainMatrix:
    """A matrix in a floating-point format."""

    def __init__(self, values: Tensor) -> None:
        self.values = values
        self.nbytes = values.nbytes

    def to(self, device: torch.device) -> PlainMatrix:
        """Return the same values on a device."""
        return PlainMatrix(self.values.to(device))

    def rows(self, numbers: Tensor) -> Tensor:
        """Return the values of the rows with these numbers."""
        return F.embedding(numbers, self.values)

    def slices(self, dtype: torch.dtype) -> Iterator[Tensor]:
        """Yield consecutive groups of rows, each of which is valid until the next is requested."""
        for rows in _split(self.values, self.values.device):
            if rows.dtype == dtype or not rows.is_cpu or rows.numel() > CPU_SLICE_VALUES:
                yield rows.to(dtype)
                continue
            if not hasattr(_scratch, "buffer"):
                with torch.inference_mode(False):
                    _scratch.buffer = torch.empty(CPU_SLICE_VALUES, dtype=torch.float32)
            yield _scratch.buffer.view(dtype)[: rows.numel()].view_as(rows).copy_(rows)


class BitsAndBytesMatrix:
    """A matrix in the 8-bit format of bitsandbytes, or in its NF4 format."""

    @without_hub_kernels()
    def __init__(self, values: Tensor, bits: int, device: torch.device) -> None:
        require_package("bitsandbytes", f"storing weights in {bits} bits")
        from bitsandbytes import functional

        if bits == 8:
            quantize = functional.quantize_blockwise
            options = {}
            self._dequantize = functional.dequantize_blockwise
        else:
            quantize = functional.quantize_4bit
            options = {"quant_type": "nf4"}
            self._dequantize = functional.dequantize_4bit
        self._width = values.shape[1]
        self._slice_length = slice_length(values.shape[1], device)
        # Flat slices keep the blocks aligned, whatever the width of the matrix is.
        self._slices = [
            quantize(rows.to(device).float().flatten(), blocksize=QUANTIZATION_BLOCK, **options)
            for rows in _split(values, device)
        ]
        self.nbytes = sum(codes.nbytes + state.absmax.nbytes for codes, state in self._slices)

    def to(self, device: torch.device) -> BitsAndBytesMatrix:
        """Return the same values on a device."""
        moved = copy.copy(self)
        moved._slices = [(codes.to(device), copy.copy(state)) for codes, state in self._slices]
        for _, state in moved._slices:
            state.to(device)
        return moved

    def nf4_parts(self) -> list[tuple[Tensor, Tensor]]:
        """Return the codes and scales of groups of rows, if each row has whole blocks of NF4."""
        if self._width % QUANTIZATION_BLOCK or self._slices[0][1].quant_type != "nf4":
            return []
        return [(codes.view(-1, self._width // 2), state.absmax) for codes, state in self._slices]

    def rows(self, numbers: Tensor) -> Tensor:
        """Return the values of the rows with these numbers in float32."""
        values = numbers.new_empty((len(numbers), self._width), dtype=torch.float32)
        slice_numbers = numbers // self._slice_length
        for index in set(slice_numbers.tolist()):
            is_inside = slice_numbers == index
            whole = self._dequantize(*self._slices[index]).reshape(-1, self._width)
            values[is_inside] = whole[numbers[is_inside] % self._slice_length]
        return values

    def slices(self, dtype: torch.dtype) -> Iterator[Tensor]:
        """Yield consecutive groups of rows."""
        for codes, state in self._slices:
            expanding = copy.copy(state)
            expanding.dtype = dtype if dtype.itemsize == 2 else torch.float32
            yield self._dequantize(codes, expanding).reshape(-1, self._width).to(dtype)


class Transposed:
    """The transpose of a stored matrix."""

    def __init__(self, original: StoredMatrix) -> None:
        self.original = original
        self.nbytes = original.nbytes

    def to(self, device: torch.device) -> Transposed:
        """Return the same values on a device."""
        return Transposed(self.original.to(device))

    def slices(self, dtype: torch.dtype) -> Iterator[Tensor]:
        """Yield all rows at once. Products read the original in slices instead."""
        yield torch.cat([rows.clone() for rows in self.original.slices(dtype)]).T


class FrozenWeight(nn.Parameter):
    """A compactly stored matrix, or a stack of them, that acts as a read-only parameter.

    Matrix products, embedding lookups and the selection of an expert read the stored values
    directly. Any other operation receives a converted copy, so the model's code needs no change.
    """

    matrices: Sequence[StoredMatrix]
    update: tuple[Tensor, Tensor] | None  # the factors of a low-rank term that is added

    @property
    def stored_bytes(self) -> int:
        """The memory that the values take."""
        return sum(matrix.nbytes for matrix in self.matrices)

    def slices(self) -> Iterator[Tensor]:
        """Yield consecutive groups of rows, each of which is valid until the next is requested."""
        for matrix in self.matrices:
            yield from matrix.slices(self.dtype)

    def dense(self) -> Tensor:
        """Return the values as an ordinary tensor."""
        values = torch.empty(self.shape, dtype=self.dtype, device=self.device)
        remaining = values.flatten(end_dim=-2)
        for rows in self.slices():
            remaining[: len(rows)] = rows
            remaining = remaining[len(rows) :]
        return values if self.update is None else values + self.update[0] @ self.update[1]

    def __deepcopy__(self, memo: Any) -> FrozenWeight:
        return self

    @classmethod
    def __torch_function__(
        cls, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        kwargs = kwargs or {}
        name = func.__self__.__name__ if func.__name__ in ("__get__", "__set__") else func.__name__
        is_assignment = (name, func.__name__) == ("data", "__set__")
        if is_assignment and isinstance(weight := args[0], FrozenWeight):
            # `Module.to` assigns converted weights, and PEFT assigns merged ones.
            new: Any = kept_exactly(args[1])
            weight.matrices = new.matrices
            weight.update = new.update
            args = (weight, new)
        if name in _METADATA or (is_assignment and isinstance(args[0], FrozenWeight)):
            return super().__torch_function__(func, types, args, kwargs)  # type: ignore[no-untyped-call]
        if name in _CONVERSIONS and (result := _converted(func, args, kwargs)) is not None:
            return result
        if name in _DIRECT and (result := _DIRECT[name](*args, **kwargs)) is not None:
            return result
        is_in_place = name.endswith("_") and not name.endswith("__")
        is_change = is_in_place or func.__name__ in ("__set__", "__setitem__")
        if is_change and isinstance(args[0], FrozenWeight):
            raise RuntimeError(f"A frozen weight cannot be changed by `{name}`. Use 32 bits.")
        return func(*_dense(args), **{key: _dense(value) for key, value in kwargs.items()})


def freeze(values: Tensor, bits: int, dtype: torch.dtype, device: torch.device) -> nn.Parameter:
    """Return a frozen parameter that is stored in at most `bits`, and computes in `dtype`.

    A weight that was read from a quantized checkpoint keeps its format, whatever `bits` is.

    >>> weight = freeze(torch.eye(2), 16, torch.float32, torch.device("cpu"))
    >>> weight.stored_bytes, F.linear(torch.tensor([1.0, 2.0]), weight)
    (8, tensor([1., 2.]))
    """
    like = torch.empty(0, dtype=dtype, device=device)
    if isinstance(values, FrozenWeight):
        return frozen_weight([each.to(device) for each in values.matrices], values.shape, like)
    is_exact = bits >= 8 * dtype.itemsize
    is_stack = values.ndim == 3 and values.shape[1] > 1  # excludes depthwise convolutions
    if not is_stack and (is_exact or values.ndim != 2):
        return nn.Parameter(values.to(device, dtype), requires_grad=False)
    stored_dtype = dtype if is_exact else values.dtype if values.itemsize == 2 else torch.bfloat16
    matrices: list[StoredMatrix] = [
        BitsAndBytesMatrix(each, bits, device)
        if bits < 16
        else PlainMatrix(each.to(device, stored_dtype))
        for each in (values if is_stack else [values])
    ]
    return frozen_weight(matrices, values.shape, like)


def rounded(values: Tensor, bits: int) -> Tensor:
    """Return the float32 values that a weight has after it was frozen in `bits`."""
    weight = freeze(values, bits, torch.float32, values.device)
    return weight.dense() if isinstance(weight, FrozenWeight) else weight.data


def kept_exactly(values: Tensor) -> Tensor:
    """Return a matrix, or a stack of them, as a weight that `freeze` does not round."""
    if isinstance(values, FrozenWeight) or values.ndim not in (2, 3):
        return values
    matrices = [PlainMatrix(each) for each in values.detach().reshape(-1, *values.shape[-2:])]
    return frozen_weight(matrices, values.shape, values)


def frozen_weight(
    matrices: Sequence[StoredMatrix],
    shape: Sequence[int],
    like: Tensor,
    update: Any = None,
    kind: type[FrozenWeight] = FrozenWeight,
) -> FrozenWeight:
    """Return a weight with the type and the device of `like`."""
    # Code that bypasses the stored values gets NaN, and so cannot go unnoticed.
    nan = torch.full((), torch.nan, dtype=like.dtype, device=like.device)
    weight = kind(nan.expand(shape), requires_grad=False)
    weight.matrices = matrices
    weight.update = update
    return weight


def slice_length(width: int, device: torch.device) -> int:
    """Return the number of a matrix's rows that are converted at once."""
    return max(1, (CPU_SLICE_VALUES if device.type == "cpu" else GPU_SLICE_VALUES) // width)


def _split(values: Tensor, device: torch.device) -> Sequence[Tensor]:
    return torch.split(values, slice_length(values.shape[1], device))


def _converted(func: Any, args: Sequence[Any], kwargs: Any) -> Tensor | None:
    """Give a weight another device or floating-point type, and keep it compact."""
    weight = args[0]
    stand_ins = [
        torch.empty(0, dtype=each.dtype, device=each.device)
        if isinstance(each, FrozenWeight)
        else each
        for each in args
    ]
    like: Tensor = func(*stand_ins, **kwargs)
    if not isinstance(weight, FrozenWeight):
        return like
    if like is stand_ins[0]:
        return weight
    if not like.is_floating_point() or weight.update is not None:
        return None
    return frozen_weight([each.to(like.device) for each in weight.matrices], weight.shape, like)


def _dense(value: Any) -> Any:
    if type(value) in (list, tuple):
        return type(value)(map(_dense, value))
    return value.dense() if isinstance(value, FrozenWeight) else value


class _Product(torch.autograd.Function):
    """Multiplies by a stored matrix or its transpose, and saves no tensor for the backward pass."""

    @staticmethod
    def forward(
        ctx: Any, inputs: Tensor, matrix: StoredMatrix, shape: Any, transposes: bool
    ) -> Tensor:
        ctx.arguments = (matrix, shape, not transposes)
        width = shape[0 if transposes else 1]
        outputs = inputs.new_empty(*inputs.shape[:-1], width)
        flat_in = inputs.reshape(-1, inputs.shape[-1])
        flat_out = outputs.view(-1, width)
        start = 0
        for rows in matrix.slices(inputs.dtype) if len(flat_in) else ():
            own = slice(start, start + len(rows))
            if transposes and (inputs.is_cpu or len(rows) == width):
                torch.mm(flat_in, rows.T, out=flat_out[:, own])
            elif transposes:  # On macOS 14, a product is not written if `out` is a slice.
                flat_out[:, own] = flat_in @ rows.T
            else:
                flat_out.addmm_(flat_in[:, own], rows, beta=1 if start else 0)
            start = own.stop
        return outputs

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> Any:
        return _Product.apply(gradient, *ctx.arguments), None, None, None  # type: ignore[no-untyped-call]


def _product(inputs: Tensor, weight: Tensor, bias: Any, transposes: bool) -> Tensor | None:
    if not isinstance(weight, FrozenWeight) or weight.ndim != 2:
        return None
    inputs = inputs.to(weight.dtype)
    matrix = weight.matrices[0]
    shape = weight.shape
    flips = transposes
    if isinstance(matrix, Transposed):
        matrix = matrix.original
        shape = shape[::-1]
        flips = not transposes
    outputs = _own_product(inputs, matrix) if flips else None
    if outputs is None:
        outputs = cast(Tensor, _Product.apply(inputs, matrix, shape, flips))  # type: ignore[no-untyped-call]
    if weight.update is not None:
        left, right = weight.update
        outputs = outputs + (inputs @ right.T @ left.T if transposes else inputs @ left @ right)
    return outputs if bias is None else outputs + bias


def _own_product(inputs: Tensor, matrix: StoredMatrix) -> Tensor | None:
    multiply = getattr(matrix, "multiply", None)
    if multiply is None or not inputs.numel() or (inputs.requires_grad and torch.is_grad_enabled()):
        return None
    rows_TO: Tensor | None = multiply(inputs.detach().reshape(-1, inputs.shape[-1]))
    return None if rows_TO is None else rows_TO.reshape(*inputs.shape[:-1], -1)


def _embedding(tokens: Tensor, weight: FrozenWeight, **options: Any) -> Tensor | None:
    rows = getattr(weight.matrices[0], "rows", None)
    if rows is None or weight.update is not None or options.get("max_norm") is not None:
        return None
    values: Tensor = rows(tokens.flatten()).view(*tokens.shape, weight.shape[1])
    return values.to(weight.dtype)


def _row(weight: FrozenWeight, index: Any) -> Tensor | None:
    """Read only one row of a matrix, such as the embedding of the padding token."""
    number, *columns = index if type(index) is tuple and index else (index,)
    if type(number) is not int or not all(type(each) is slice for each in columns):
        return None
    row = _embedding(torch.tensor(range(len(weight))[number], device=weight.device), weight)
    return None if row is None else row[tuple(columns)]


def _expert(stack: FrozenWeight, index: Any) -> Tensor | None:
    if isinstance(index, Tensor) and index.ndim == 0:
        index = index.item()
    if stack.ndim != 3 or type(index) is not int:
        return None
    update = stack.update and tuple(factor[index] for factor in stack.update)
    return frozen_weight([stack.matrices[index]], stack.shape[1:], stack, update)


def _adapted(stack: Tensor, left: Tensor, right: Tensor, alpha: float = 1, **other: Any) -> Any:
    """Defer the sum by which PEFT adapts experts, which would copy all of them in each pass."""
    if other or not isinstance(stack, FrozenWeight) or stack.ndim != 3 or stack.update:
        return None
    return frozen_weight(stack.matrices, stack.shape, stack, (left * alpha, right))


# Each function returns None for arguments that it does not handle.
_DIRECT: dict[str, Callable[..., Tensor | None]] = {
    "linear": lambda input, weight, bias=None: _product(input, weight, bias, True),
    "matmul": lambda a, b, **other: None if other else _product(a, b, None, False),
    "addmm": lambda bias, a, b, **other: None if other else _product(a, b, bias, False),
    "embedding": _embedding,
    "__getitem__": lambda weight, index: (_row if weight.ndim == 2 else _expert)(weight, index),
    "baddbmm": _adapted,
    "set_": lambda weight, source: weight if source is weight else None,  # by parametrizations
}
_CONVERSIONS = frozenset({"to", "cpu", "cuda", "float", "bfloat16", "half", "detach"})
_METADATA = frozenset({
    "__hash__", "__len__", "device", "dim", "dtype", "element_size", "grad", "grad_fn",
    "is_complex", "is_cpu", "is_cuda", "is_floating_point", "is_leaf", "is_meta", "layout", "ndim",
    "numel", "requires_grad", "requires_grad_", "shape", "size", "untyped_storage",
    "is_mps", "is_xpu", "is_contiguous", "_has_compatible_shallow_copy_type",
})  # fmt: skip
