"""Frozen weights that are stored in fewer bits than the model computes with.

Many CPUs are very slow in 16 bits, and a float32 copy that autograd saves would undo the saving.
Each product therefore converts the matrix in slices, and the backward pass converts it again.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from coterie.config.installed import require_package

CPU_SLICE_VALUES, GPU_SLICE_VALUES = 1 << 20, 1 << 24
QUANTIZATION_BLOCK = 64  # the number of values that share a float32 scale

_scratch = threading.local()  # reused, because page faults cost more than the conversion


class _Matrix:
    """A matrix in a floating-point format."""

    def __init__(self, values: Tensor) -> None:
        self.values, self.nbytes = values, values.nbytes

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


class _QuantizedMatrix:
    """A matrix in the 8-bit format of bitsandbytes, or in its NF4 format."""

    def __init__(self, values: Tensor, bits: int, device: torch.device) -> None:
        require_package("bitsandbytes", f"storing weights in {bits} bits")
        from bitsandbytes import functional

        if bits == 8:
            quantize, options = functional.quantize_blockwise, {}
            self._dequantize = functional.dequantize_blockwise
        else:
            quantize, options = functional.quantize_4bit, {"quant_type": "nf4"}
            self._dequantize = functional.dequantize_4bit
        self._width = values.shape[1]
        # Flat slices keep the blocks aligned, whatever the width of the matrix is.
        self._slices = [
            quantize(rows.to(device).float().flatten(), blocksize=QUANTIZATION_BLOCK, **options)
            for rows in _split(values, device)
        ]
        self.nbytes = sum(codes.nbytes + state.absmax.nbytes for codes, state in self._slices)

    def slices(self, dtype: torch.dtype) -> Iterator[Tensor]:
        """Yield consecutive groups of rows."""
        for codes, state in self._slices:
            yield self._dequantize(codes, state).reshape(-1, self._width).to(dtype)


_Stored = _Matrix | _QuantizedMatrix


class FrozenWeight(nn.Parameter):
    """A compactly stored matrix, or a stack of them, that acts as a read-only parameter.

    Matrix products, embedding lookups and the selection of an expert read the stored values
    directly. Any other operation receives a converted copy, so the model's code needs no change.
    """

    matrices: Sequence[_Stored]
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
        if name in _METADATA:
            return super().__torch_function__(func, types, args, kwargs)  # type: ignore[no-untyped-call]
        if name in _DIRECT and (result := _DIRECT[name](*args, **kwargs)) is not None:
            return result
        is_in_place = name.endswith("_") and not name.endswith("__")
        if (is_in_place or func.__name__ in ("__set__", "__setitem__")) and type(args[0]) is cls:
            raise RuntimeError(f"A frozen weight cannot be changed by `{name}`. Use 32 bits.")
        return func(*_dense(args), **{key: _dense(value) for key, value in kwargs.items()})


def freeze(values: Tensor, bits: int, dtype: torch.dtype, device: torch.device) -> nn.Parameter:
    """Return a frozen parameter that is stored in at most `bits`, and computes in `dtype`.

    >>> weight = freeze(torch.eye(2), 16, torch.float32, torch.device("cpu"))
    >>> weight.stored_bytes, F.linear(torch.tensor([1.0, 2.0]), weight)
    (8, tensor([1., 2.]))
    """
    is_exact = bits >= 8 * dtype.itemsize
    is_stack = values.ndim == 3 and values.shape[1] > 1  # excludes depthwise convolutions
    if not is_stack and (is_exact or values.ndim != 2):
        return nn.Parameter(values.to(device, dtype), requires_grad=False)
    stored_dtype = dtype if is_exact else values.dtype if values.itemsize == 2 else torch.bfloat16
    matrices = [
        _QuantizedMatrix(each, bits, device)
        if bits < 16
        else _Matrix(each.to(device, stored_dtype))
        for each in (values if is_stack else [values])
    ]
    return _wrap(matrices, values.shape, torch.empty(0, dtype=dtype, device=device), None)


def rounded(values: Tensor, bits: int) -> Tensor:
    """Return the float32 values that a weight has after it was frozen in `bits`."""
    weight = freeze(values, bits, torch.float32, values.device)
    return weight.dense() if isinstance(weight, FrozenWeight) else weight.data


def _wrap(matrices: Sequence[_Stored], shape: Any, like: Tensor, update: Any) -> FrozenWeight:
    # Code that bypasses the stored values gets NaN, and so cannot go unnoticed.
    nan = torch.full((), torch.nan, dtype=like.dtype, device=like.device)
    weight = FrozenWeight(nan.expand(shape), requires_grad=False)
    weight.matrices, weight.update = matrices, update
    return weight


def _split(values: Tensor, device: torch.device) -> Sequence[Tensor]:
    num_values = CPU_SLICE_VALUES if device.type == "cpu" else GPU_SLICE_VALUES
    return torch.split(values, max(1, num_values // values.shape[1]))


def _dense(value: Any) -> Any:
    if type(value) in (list, tuple):
        return type(value)(map(_dense, value))
    return value.dense() if isinstance(value, FrozenWeight) else value


class _Product(torch.autograd.Function):
    """Multiplies by a stored matrix or its transpose, and saves no tensor for the backward pass."""

    @staticmethod
    def forward(ctx: Any, inputs: Tensor, matrix: _Stored, shape: Any, transposes: bool) -> Tensor:
        ctx.arguments = (matrix, shape, not transposes)
        width = shape[0 if transposes else 1]
        outputs = inputs.new_empty(*inputs.shape[:-1], width)
        flat_in, flat_out = inputs.reshape(-1, inputs.shape[-1]), outputs.view(-1, width)
        start = 0
        for rows in matrix.slices(inputs.dtype):
            own = slice(start, start + len(rows))
            if transposes:
                torch.mm(flat_in, rows.T, out=flat_out[:, own])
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
    outputs: Tensor = _Product.apply(inputs, weight.matrices[0], weight.shape, transposes)  # type: ignore[no-untyped-call]
    if weight.update is not None:
        left, right = weight.update
        outputs = outputs + (inputs @ right.T @ left.T if transposes else inputs @ left @ right)
    return outputs if bias is None else outputs + bias


def _embedding(tokens: Tensor, weight: FrozenWeight, **options: Any) -> Tensor | None:
    matrix = weight.matrices[0]
    if not isinstance(matrix, _Matrix) or options.get("max_norm") is not None:
        return None
    return F.embedding(tokens, matrix.values).to(weight.dtype)


def _expert(stack: FrozenWeight, index: Any) -> Tensor | None:
    if isinstance(index, Tensor) and index.ndim == 0:
        index = index.item()
    if stack.ndim != 3 or type(index) is not int:
        return None
    update = stack.update and tuple(factor[index] for factor in stack.update)
    return _wrap([stack.matrices[index]], stack.shape[1:], stack, update)


def _adapted(stack: Tensor, left: Tensor, right: Tensor, alpha: float = 1, **other: Any) -> Any:
    """Defer the sum by which PEFT adapts experts, which would copy all of them in each pass."""
    if other or not isinstance(stack, FrozenWeight) or stack.ndim != 3 or stack.update:
        return None
    return _wrap(stack.matrices, stack.shape, stack, (left * alpha, right))


# Each function returns None for arguments that it does not handle.
_DIRECT: dict[str, Callable[..., Tensor | None]] = {
    "linear": lambda input, weight, bias=None: _product(input, weight, bias, True),
    "matmul": lambda a, b, **other: None if other else _product(a, b, None, False),
    "addmm": lambda bias, a, b, **other: None if other else _product(a, b, bias, False),
    "embedding": _embedding,
    "__getitem__": _expert,
    "baddbmm": _adapted,
    "set_": lambda weight, source: weight if source is weight else None,  # by parametrizations
}
_METADATA = frozenset({
    "__hash__", "__len__", "device", "dim", "dtype", "element_size", "grad", "grad_fn",
    "is_complex", "is_cpu", "is_cuda", "is_floating_point", "is_leaf", "is_meta", "layout", "ndim",
    "numel", "requires_grad", "requires_grad_", "shape", "size", "untyped_storage",
    "is_mps", "is_xpu",
})  # fmt: skip
