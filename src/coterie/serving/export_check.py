"""Compares an export with its model, and finds the sizes for which it can be trusted."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torch.export import ExportedProgram

from coterie.errors import JobError, quoted
from coterie.runs.signature import Signature
from coterie.serving.export_inputs import BATCH, Axis, Case, axis_of

TOLERANCE = 1e-4  # of float32, whose sums other kernels add in another order
UNBOUNDED = 1 << 30  # A trace that ends above this size has only met the range of an integer.
FIXED_SHAPE = (
    "Export it for one size by giving the shape of one input, as --use shape=[3,32,32], or export "
    "its weights with --to safetensors."
)

Predict = Callable[[Mapping[str, Tensor]], Sequence[Tensor]]


@dataclass(frozen=True)
class Checked:
    """The result of comparing an export with its model."""

    largest_difference: float
    sizes: Mapping[Axis, Sequence[int]]  # at which both agree
    too_small: Sequence[str]  # inputs that the model accepts and the export refuses


def trace_edges(program: ExportedProgram, signature: Signature) -> dict[Axis, list[int]]:
    """For each axis, the sizes on both sides of the limits within which the trace is valid.

    A branch such as `if length > 32` leaves such a limit, and ONNX does not enforce it.
    """
    values = {node.name: node.meta.get("val") for node in program.graph.nodes}
    ranges = {str(symbol): limits for symbol, limits in program.range_constraints.items()}
    edges: dict[Axis, list[int]] = {}
    for spec, name in zip(signature.inputs, program.graph_signature.user_inputs, strict=True):
        for dimension, size in enumerate(getattr(values.get(str(name)), "shape", ())):
            if (limits := ranges.get(str(size))) is None:
                continue
            found = edges.setdefault(axis_of(spec.name, dimension), [])
            if limits.lower > 2:
                found += [int(limits.lower) - 1, int(limits.lower)]
            if limits.upper < UNBOUNDED:
                found += [int(limits.upper), int(limits.upper) + 1]
    return edges


def check_export(predict: Predict, traced: Case, others: Iterable[Case]) -> Checked:
    """Compare an export with the model's outputs. Raises JobError if they differ.

    An export may refuse inputs that are smaller than the traced one, if it accepts larger ones.
    """
    largest, agreed, refused = 0.0, [], []
    for case in (traced, *others):
        try:
            with torch.inference_mode():
                found = predict({name: each.clone() for name, each in case.inputs.items()})
        except Exception as error:  # of the runtime that opens the file
            if not any(n < traced.sizes[axis] for axis, n in case.sizes.items() if axis != BATCH):
                raise _fails(case, error) from error
            refused.append((case, error))
            continue
        difference = max(map(_difference, case.outputs, found), default=0.0)
        if len(found) != len(case.outputs) or not difference <= TOLERANCE:
            raise JobError(
                f"The export differs from the model by {difference:.3g} for {case.describe()}. "
                + ("Export it in another format." if case is traced else FIXED_SHAPE)
            )
        largest = max(largest, difference)
        agreed.append(case)
    if not any(each.isfinite().any() for case in agreed for each in case.outputs):
        raise JobError(
            "The model returns no finite value for made-up inputs, so the export cannot be "
            "checked. Check that its weights are finite."
        )
    sizes = {axis: sorted({case.sizes[axis] for case in agreed}) for axis in traced.sizes}
    for case, failure in refused:
        small = [axis for axis, n in case.sizes.items() if axis != BATCH and n < sizes[axis][0]]
        if not any(len(sizes[axis]) > 1 for axis in small):
            raise _fails(case, failure) from failure
    return Checked(largest, sizes, [case.describe() for case, _ in refused])


def _fails(case: Case, error: Exception) -> JobError:
    return JobError(
        f"The export fails for {case.describe()}, which the model accepts: {quoted(error):.200}. "
        + FIXED_SHAPE
    )


def _difference(expected: Tensor, found: Any) -> float:
    """The largest difference, relative to the largest finite value if that is above 1.

    >>> _difference(torch.tensor([4.0, -torch.inf]), torch.tensor([5.0, -torch.inf]))
    0.25
    """
    expected, found = expected.squeeze().double(), found.squeeze().double()
    if expected.shape != found.shape:
        return torch.inf
    if not expected.numel():
        return 0.0
    is_same = (expected == found) | (expected.isnan() & found.isnan())
    differences = (expected - found).abs().nan_to_num(torch.inf, torch.inf).masked_fill(is_same, 0)
    return float(differences.max()) / max(1.0, float(expected.nan_to_num(0, 0, 0).abs().max()))
