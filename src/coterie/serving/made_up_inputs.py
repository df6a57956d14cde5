"""Generates synthetic inputs for a module, to find out what it returns."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

import torch
from torch import Tensor, nn

from coterie.data.arrays import OutputKind, TensorSpec
from coterie.errors import JobError, quoted
from coterie.runs.signature import InputTensor, Signature
from coterie.serving.preprocessing import arrange_inputs
from coterie.serving.torch_model import (
    PLAIN_DTYPES,
    as_plain_tensor,
    call_module,
    name_outputs,
    output_kinds,
)
from coterie.tasks.data_signature import DATATYPES
from coterie.tasks.samples import device_of

TRIED_SIZES = (8, 11, 32, 64, 224, 299)  # for dynamic dimensions
DTYPES = {name: dtype for dtype, name in DATATYPES.items() if dtype != torch.bfloat16}

Named = Mapping[str, Tensor]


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
        calls, larger = [*_successful_calls(module, signature, 1)], {}
    outputs = [call.outputs for call in calls]
    specs = (_describe_output(name, outputs, larger.get(name)) for name in outputs[0])
    return tuple(replace(spec, kind=calls[0].kinds[spec.name]) for spec in specs)


def make_up_inputs(module: nn.Module, signature: Signature, num_samples: int) -> Named:
    """Return CPU inputs that the module accepts, or raise `JobError` if none are found."""
    return next(_successful_calls(module, signature, num_samples)).inputs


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
