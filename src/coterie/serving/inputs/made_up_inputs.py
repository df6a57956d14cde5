"""Generates synthetic inputs for a module, to find out what it returns and to check its exports."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from coterie.data.samples.arrays import OutputKind, TensorSpec
from coterie.errors import JobError, quoted
from coterie.machine.dependencies.torch_modules import device_of
from coterie.runs.signature import InputTensor, Signature
from coterie.serving.inputs.preprocessing import arrange_inputs
from coterie.serving.models.huggingface import MASK, SEGMENTS, TOKENS
from coterie.serving.models.torch_model import (
    PLAIN_DTYPES,
    as_plain_tensor,
    call_module,
    name_outputs,
    output_kinds,
)
from coterie.tasks.datasets.data_signature import DATATYPES

BATCH = ("", 0)
TRACED_BATCH = 3
BATCH_SIZES = (1, 2, 5, 16)
# A trace specialises sizes of 1, also those after a stride or a pooling, so large sizes come first.
TRACED_SIZES = (67, 37, 224, 64, 32, 13, 11, 8, 299, 4)
CHECKED_SIZES = (1, 2, 7, 8, 20, 32, 33, 64, 129, 224, 300, 512, 1025)
MAX_SIZE = 4097  # per axis, because attention takes quadratic time
MAX_VALUES = 1 << 20  # per sample
MAX_BATCHED_SIZE = 128  # Samples with a longer axis are checked alone, which is faster.

Axis = tuple[str, int]  # the name of an input, and a dimension of its batch
Sizes = Mapping[Axis, int]
TRIED_SIZES = (8, 11, 32, 64, 224, 299)  # for dynamic dimensions
DTYPES = {name: dtype for dtype, name in DATATYPES.items() if dtype != torch.bfloat16}

Named = Mapping[str, Tensor]


@dataclass(frozen=True)
class Case:
    """Inputs that a model accepts, and its outputs for them."""

    sizes: Sizes
    inputs: Mapping[str, Tensor]
    outputs: Sequence[Tensor]

    def describe(self) -> str:
        """Describe the input shapes for a message."""
        return ", ".join(f"{name} {list(each.shape)}" for name, each in self.inputs.items())


def axis_of(name: str, dimension: int) -> Axis:
    """Return the axis of an input's dimension. The outputs of a tokenizer share their axes."""
    if dimension == 0:
        return BATCH
    for companion in (MASK, SEGMENTS, "position_ids"):
        name = name.replace(companion, TOKENS)
    return name, dimension


def open_axes(signature: Signature) -> list[Axis]:
    """Return the dynamic axes other than the batch."""
    found = (
        axis_of(each.name, dimension)
        for each in signature.inputs
        for dimension, size in enumerate(each.shape, 1)
        if size == -1
    )
    return [*dict.fromkeys(found)]


@dataclass(frozen=True)
class Cases:
    """Generates test cases for a module that takes a signature's inputs in order."""

    module: Callable[..., Any]
    signature: Signature
    num_ids: int  # Integers are drawn below this. With 0, all are 1.

    @classmethod
    def find(cls, module: nn.Module, signature: Signature) -> tuple[Cases, Case]:
        """Find the widest range of integers that the module accepts, and a case to trace."""
        tables = {part.num_embeddings for part in module.modules() if type(part) is nn.Embedding}
        axes = open_axes(signature)
        failures = []
        candidates = [
            {BATCH: TRACED_BATCH, **dict.fromkeys(axes, size)}
            for size in (TRACED_SIZES if axes else TRACED_SIZES[:1])
        ]
        candidates.sort(key=lambda sizes: max(_num_values(signature, sizes), MAX_VALUES))
        for num_ids in sorted({*tables, 2, 0}, reverse=True):
            cases = cls(module, signature, num_ids)
            for sizes in candidates:
                try:
                    return cases, cases.make(sizes)
                except Exception as error:  # The user's module may raise anything.
                    failures.append(error)
        raise JobError(
            f"The model fails on synthetic inputs, so an export cannot be checked: "
            f"{quoted(failures[0]):.300}. Give the shape of one input, as --use shape=[3,32,32]."
        ) from failures[0]

    def make(self, sizes: Sizes) -> Case:
        """Run the module on inputs of these sizes. The module's exceptions propagate."""
        generator = torch.Generator().manual_seed(sum(sizes.values()))
        inputs = {
            each.name: self._values(each, _shape(each, sizes), generator)
            for each in self.signature.inputs
        }
        with torch.no_grad():  # The module gets copies, because it may change its inputs.
            outputs = self.module(*(each.clone() for each in inputs.values()))
        return Case(sizes, inputs, [outputs] if isinstance(outputs, Tensor) else list(outputs))

    def accepted(self, all_sizes: Iterable[Sizes]) -> Iterator[Case]:
        """Yield a case for each set of sizes that the module accepts."""
        for sizes in all_sizes:
            # An index that is out of range for one table may have been missed in the traced case.
            for cases in (self, replace(self, num_ids=min(self.num_ids, 2))):
                try:
                    case = cases.make(sizes)
                except IndexError:
                    continue
                except Exception:  # The user's module may raise anything.
                    break
                yield case
                break

    def _values(self, spec: InputTensor, shape: list[int], generator: torch.Generator) -> Tensor:
        dtype = DTYPES[spec.datatype]
        if spec.name.endswith((MASK, SEGMENTS)) and len(shape) == 2:
            # The first row is full, and each further row is shorter.
            lengths = (shape[1] / torch.arange(1, shape[0] + 1)).ceil().unsqueeze(1)
            positions = torch.arange(shape[1])
            is_mask = spec.name.endswith(MASK)
            has_pairs = self.num_ids > 0
            found = positions < lengths if is_mask else (2 * positions >= lengths) & has_pairs
            return found.to(dtype)
        if dtype.is_floating_point:
            return torch.randn(shape, generator=generator).to(dtype)
        if not self.num_ids:
            return torch.ones(shape, dtype=dtype)
        limit = 2 if dtype == torch.bool else min(self.num_ids, torch.iinfo(dtype).max)
        limit = 256 if dtype == torch.uint8 else limit
        return torch.randint(limit, shape, generator=generator).to(dtype)


def sizes_to_check(
    signature: Signature, traced: Sizes, edges: Mapping[Axis, Sequence[int]]
) -> list[Sizes]:
    """Return sizes that vary all axes together, each axis alone, and all axes but one.

    `edges` are further sizes of an axis, at which the trace may stop being valid.
    """
    axes = open_axes(signature)
    groups = [axes, *([axis] for axis in axes), *([a for a in axes if a != b] for b in axes)]
    found = [{**traced, BATCH: size} for size in (*BATCH_SIZES, *edges.get(BATCH, ()))]
    for group in filter(None, groups):
        for size in sorted({*CHECKED_SIZES, *(n for axis in group for n in edges.get(axis, ()))}):
            if size > 1 or group == axes:  # Otherwise broadcasting hides that two axes are one.
                num_samples = 2 if size <= MAX_BATCHED_SIZE else 1
                found.append({**traced, BATCH: num_samples, **dict.fromkeys(group, size)})
    max_values = max(MAX_VALUES, 4 * _num_values(signature, traced))
    unique = {
        tuple(sizes.values()): sizes
        for sizes in found
        if max(sizes.values()) <= MAX_SIZE
        and _num_values(signature, sizes) * max(1, sizes[BATCH] // max(BATCH_SIZES)) <= max_values
    }
    return [*unique.values()]


def _num_values(signature: Signature, sizes: Sizes) -> int:
    """Count the values in one sample."""
    return sum(math.prod(_shape(each, sizes)[1:]) for each in signature.inputs)


def _shape(spec: InputTensor, sizes: Sizes) -> list[int]:
    dimensions = enumerate((-1, *spec.shape))
    return [sizes[axis_of(spec.name, n)] if size == -1 else size for n, size in dimensions]


class _Call(NamedTuple):
    inputs: Named
    outputs: Named
    kinds: Mapping[str, OutputKind]


def find_outputs(module: nn.Module, signature: Signature) -> tuple[TensorSpec, ...]:
    """Describe a module's outputs, or raise `JobError` if it rejects its signature's inputs.

    >>> one = InputTensor(name="input", datatype="FP32", shape=(-1, 2))
    >>> find_outputs(nn.Linear(2, 3), Signature(inputs=(one,)))[0].shape
    (-1, -1, 3)
    """
    calls = [*_successful_calls(module, signature, 2)]
    try:
        larger = next(_successful_calls(module, signature, 3)).outputs
    except JobError:
        larger = {}
    if larger and larger.keys() != calls[0].outputs.keys():  # a list with an entry for each sample
        calls = [*_successful_calls(module, signature, 1)]
        larger = {}
    outputs = [call.outputs for call in calls]
    specs = (_describe_output(name, outputs, larger.get(name)) for name in outputs[0])
    return tuple(replace(spec, kind=calls[0].kinds[spec.name]) for spec in specs)


def make_up_inputs(module: nn.Module, signature: Signature, num_samples: int) -> Named:
    """Return CPU inputs that the module accepts, or raise `JobError` if none are found."""
    return next(_successful_calls(module, signature, num_samples)).inputs


def accepts_made_up_inputs(module: nn.Module, signature: Signature) -> bool:
    """Check whether a module computes on inputs of a signature's shapes and types."""
    try:
        make_up_inputs(module, signature, 2)
    except JobError:
        return False
    return True


def _successful_calls(module: nn.Module, signature: Signature, num_samples: int) -> Iterator[_Call]:
    """Yield up to two successful calls, with different sizes of the dynamic dimensions."""
    has_any_size = any(-1 in each.shape for each in signature.inputs)
    failure: Exception | None = None
    num_found = 0
    for size in TRIED_SIZES if has_any_size else TRIED_SIZES[:1]:
        inputs = {each.name: _make_up(each, num_samples, size) for each in signature.inputs}
        try:
            with torch.inference_mode():
                returned = call_module(module, arrange_inputs(inputs), device_of(module))
            outputs = name_outputs(returned)
        except Exception as error:  # The user's module may raise anything.
            failure = failure or error
            continue
        yield _Call(inputs, outputs, output_kinds(returned))
        num_found += 1
        if num_found == 2:
            return
    if failure is not None and not num_found:
        raise JobError(
            f"The model fails on {_describe(signature)} ({quoted(failure):.300}). Give the shape "
            "of one input, as --use shape=[3,32,32]."
        ) from failure


def _make_up(wanted: InputTensor, num_samples: int, size: int) -> Tensor:
    shape = num_samples, *(size if n == -1 else n for n in wanted.shape)
    dtype = DTYPES[wanted.datatype]
    if dtype.is_floating_point:
        generator = torch.Generator().manual_seed(num_samples)
        return torch.randn(shape, generator=generator).to(dtype)
    return torch.ones(shape, dtype=dtype)  # 1 is a valid token and an unmasked position.


def _describe_output(name: str, calls: Sequence[Named], larger: Tensor | None) -> TensorSpec:
    """Describe an output. Its batch axis is the first that grows with the batch size."""
    found = [as_plain_tensor(call[name]) for call in calls if name in call]
    grown = () if larger is None else as_plain_tensor(larger).shape
    shapes = [each.shape for each in found] + [grown] * (larger is not None)
    sizes = [*zip(*shapes, strict=False)]
    expected = (2,) * len(found) + (3,)
    batch_axis = sizes.index(expected) if expected in sizes else None
    shape = tuple(size[0] if len(set(size)) == 1 else -1 for size in sizes)
    return TensorSpec(name, PLAIN_DTYPES[found[0].dtype], shape, batch_axis=batch_axis)


def _describe(signature: Signature) -> str:
    shapes = [f"{i.name} {i.datatype} {list(i.shape)}" for i in signature.inputs]
    return ", ".join(shapes) or "an input"
