"""Exports trained models to files that open without Coterie, and verifies their outputs.

A JSON file next to the export describes the model's inputs and outputs.
"""

from __future__ import annotations

import copy
import json
import logging
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from itertools import zip_longest
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file, save
from torch import Tensor, nn
from torch.export import Dim, ExportedProgram

from coterie.config.installed import require_package
from coterie.errors import JobError, quoted
from coterie.machine.dependencies.onnx_runtime import import_onnxruntime
from coterie.machine.dependencies.torch_modules import device_of
from coterie.machine.files.atomic_file import atomic_write
from coterie.runs.signature import Signature
from coterie.serving.forecast_model import ForecastModel
from coterie.serving.inputs.made_up_inputs import BATCH, Axis, Case, Cases, axis_of, sizes_to_check
from coterie.serving.inputs.preprocessing import arrange_inputs
from coterie.serving.loading.open import OpenedModel, without_generation
from coterie.serving.models.policy import ACTION, as_traceable, is_sampled
from coterie.serving.models.sentence_embeddings import SentenceEncoder
from coterie.serving.models.torch_model import TorchModel, call_module, name_outputs
from coterie.serving.outputs.text_formats import writing
from coterie.serving.recommender import Recommender
from coterie.tasks.reinforcement.episodes import SAMPLED

SUFFIXES = {"safetensors": ".safetensors", "torch-export": ".pt2", "onnx": ".onnx"}

TOLERANCE = 1e-4  # Other kernels add float32 values in a different order.
UNBOUNDED = 1 << 30  # A trace that ends above this size has only met the range of an integer.
FIXED_SHAPE = (
    "Export it for one size by giving the shape of one input, as --use shape=[3,32,32], or export "
    "its weights with --to safetensors."
)

Predict = Callable[[Mapping[str, Tensor]], Sequence[Tensor]]


@dataclass(frozen=True)
class Exported:
    """The exported files, and the largest difference between their outputs and the model's."""

    path: Path
    description: Path
    largest_difference: float
    notes: tuple[str, ...] = ()  # on the sizes of inputs, and on omitted outputs


def export_model(model: OpenedModel, kind: str, path: Path) -> Exported:
    """Export a model in the format `kind`, and check the result against the model.

    A failed export leaves existing files unchanged.

    Raises:
        JobError: If the model cannot be exported, or the export gives different outputs.
    """
    if isinstance(model, Recommender):
        raise JobError("An export predicts ratings, not top items. Remove `recommend` from --use.")
    model = model.network if isinstance(model, ForecastModel) else without_generation(model)
    if not isinstance(model, TorchModel):
        raise JobError(
            "A model that generates text cannot be exported in this format. Use a folder that "
            "transformers can open, which --to huggingface writes for a run."
        )
    description = path.with_suffix(".json")
    if path == description:
        raise JobError(f"{path} is needed for the description. End --out in {SUFFIXES[kind]}.")
    model = model if kind == "safetensors" else as_traceable(model)
    # A trace would drop a Python number, or freeze it at the value of the traced input.
    tensors = tuple(spec for spec in model.outputs if spec.kind != "number")
    omitted = [spec.name for spec in model.outputs if tensors and spec not in tensors]
    model = replace(model, outputs=tensors or model.outputs)
    module = _NamedModule(_on_cpu(model.module), model.signature, bool(tensors)).eval()
    with writing(path):
        path.parent.mkdir(parents=True, exist_ok=True)
        with atomic_write(path) as partial:
            checked = _write_and_check(module, model, kind, partial)
        described = describe_model(model, kind, path.name)
        notes = () if kind == "safetensors" else _add_sizes(described, checked)
        if omitted and kind != "safetensors":
            notes += (f"It omits the outputs that are not tensors: {', '.join(omitted)}.",)
        if model.preprocessing.encoding:  # Raw numbers can have the same shape as their codes.
            notes += ("It reads encoded rows, which coterie.preprocess(RUN, FILE) returns.",)
        if is_sampled(model.module):
            notes += ("It samples its actions, as it did when it was evaluated.",)
        text = json.dumps(described, indent=2, ensure_ascii=False)
        description.write_text(f"{text}\n", encoding="utf-8")
    return Exported(path, description, checked.largest_difference, notes)


def _write_and_check(module: _NamedModule, model: TorchModel, kind: str, path: Path) -> Checked:
    cases, traced = Cases.find(module, model.signature)
    is_random = [is_sampled(model.module) and o.name.startswith(ACTION) for o in model.outputs]
    if kind == "safetensors":  # Weights do not depend on the size of an input.
        return check_export(_write_weights(module, path), traced, (), is_random)
    program = _trace(module, traced)
    sizes = sizes_to_check(model.signature, traced.sizes, trace_edges(program, model.signature))
    predict = _write_onnx(program, model, path) if kind == "onnx" else _write_program(program, path)
    return check_export(predict, traced, cases.accepted(sizes), is_random)


def _add_sizes(described: dict[str, Any], checked: Checked) -> tuple[str, ...]:
    """Add the checked range of each dimension to the description, and return notes."""
    described["checked_sizes"] = {}
    for each in described["inputs"]:
        sizes = [
            checked.sizes[axis_of(each["name"], dimension)] if size == -1 else [size]
            for dimension, size in enumerate(each["shape"])
        ]
        each["shape"][1:] = [found[0] if len(found) == 1 else -1 for found in sizes[1:]]
        described["checked_sizes"][each["name"]] = [[found[0], found[-1]] for found in sizes]
    if not checked.too_small:
        return ()
    return (f"Unlike the model, it refuses small inputs such as {checked.too_small[-1]}.",)


def describe_model(model: TorchModel, kind: str, file: str) -> dict[str, Any]:
    """Return the contents of the JSON file that accompanies an export."""
    inputs = [
        {"name": each.name, "datatype": each.datatype, "shape": [-1, *each.shape]}
        for each in model.signature.inputs
    ]
    outputs = [
        {"name": each.name, "datatype": each.datatype, "shape": list(each.shape)}
        for each in model.outputs
    ]
    encoding = [column.model_dump(exclude_defaults=True) for column in model.preprocessing.encoding]
    return {
        "name": model.name,
        "version": model.version,
        "file": file,
        "format": kind,
        "inputs": inputs,
        "outputs": outputs,
        "classes": list(model.class_names),
        "columns": list(model.columns),
        "logits": sorted(model.logits),
        "metrics": dict(model.metrics),
        **({"encoding": encoding} if encoding else {}),
    }


def _on_cpu(module: nn.Module) -> nn.Module:
    """Return the module on the CPU, copying it if needed, so that the export opens anywhere."""
    return module if device_of(module).type == "cpu" else copy.deepcopy(module).cpu()


class _NamedModule(nn.Module):
    """A wrapper that takes positional inputs, and returns a tensor or a tuple of tensors."""

    def __init__(self, module: nn.Module, signature: Signature, only_tensors: bool) -> None:
        super().__init__()
        self.module = module
        self.signature = signature
        self.only_tensors = only_tensors

    def forward(self, *tensors: Tensor) -> Any:
        names = [each.name for each in self.signature.inputs]
        data = arrange_inputs(dict(zip(names, tensors, strict=True)))
        returned = call_module(self.module, data, torch.device("cpu"))
        found = [*name_outputs(returned, self.only_tensors).values()]
        return found[0] if len(found) == 1 else tuple(found)


def _write_weights(module: _NamedModule, path: Path) -> Predict:
    state = module.state_dict()  # Tied weights are stored under each of their names.
    # A sentence-transformers model keeps the names that the weights have in its folder.
    inner = "transformer." if isinstance(module.module, SentenceEncoder) else ""
    names = {name: name.removeprefix("module.").removeprefix(inner) for name in state}
    tensors = {names[name]: each.contiguous().clone() for name, each in state.items()}
    path.write_bytes(save(tensors, {SAMPLED: "true"} if is_sampled(module.module) else None))
    saved = load_file(path)
    weights = {name: saved[stored] for name, stored in names.items()}
    return lambda inputs: _as_list(
        torch.func.functional_call(module, weights, tuple(inputs.values()), tie_weights=False)
    )


def _write_program(program: ExportedProgram, path: Path) -> Predict:
    with path.open("wb") as file:
        torch.export.save(program, file)
    with path.open("rb") as file:
        loaded = torch.export.load(file).module()
    return lambda inputs: _as_list(loaded(*inputs.values()))


def _write_onnx(program: ExportedProgram, model: TorchModel, path: Path) -> Predict:
    for package in ("onnxruntime", "onnxscript"):
        require_package(package, "--to onnx")
    onnxruntime = import_onnxruntime()
    names = [each.name for each in model.signature.inputs]
    try:
        with _quiet("torch.onnx"):
            converted = torch.onnx.export(
                program,
                input_names=names,
                output_names=[each.name for each in model.outputs],
                dynamo=True,
                verbose=False,
            )
    except torch.onnx.OnnxExporterError as error:
        raise JobError(
            f"The model cannot be converted to ONNX: {quoted(error.__cause__ or error):.300}. "
            "Export it with --to torch-export."
        ) from error
    assert converted is not None
    converted.save(str(path), external_data=False)
    options = onnxruntime.SessionOptions()
    options.log_severity_level = 4  # Its errors are raised as well, and reported by the check.
    session = onnxruntime.InferenceSession(str(path), options, providers=["CPUExecutionProvider"])
    used = {each.name for each in session.get_inputs()}

    def predict(inputs: Mapping[str, Tensor]) -> Sequence[Tensor]:
        arrays = {name: tensor.numpy() for name, tensor in inputs.items() if name in used}
        return [torch.from_numpy(output) for output in session.run(None, arrays)]

    return predict


def _trace(module: _NamedModule, case: Case) -> ExportedProgram:
    """Trace the module with a dynamic batch size."""
    example = tuple(each.clone() for each in case.inputs.values())
    shapes = tuple(
        {0: Dim.DYNAMIC, **{n: Dim.AUTO for n, size in enumerate(each.shape, 1) if size == -1}}
        for each in module.signature.inputs
    )
    try:
        with _quiet("torch.export"):
            return torch.export.export(module, example, dynamic_shapes=(shapes,))
    except Exception as error:
        raise JobError(
            "torch.export cannot trace the model with a dynamic batch size "
            f"({quoted(error):.300}). Export its weights with --to safetensors."
        ) from error


@contextmanager
def _quiet(logger_name: str) -> Iterator[None]:
    """Silence torch's warnings about its own internals."""
    logger = logging.getLogger(logger_name)
    level = logger.level
    logger.setLevel(logging.ERROR)
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            yield
    finally:
        logger.setLevel(level)


def _as_list(outputs: Any) -> list[Tensor]:
    return [outputs] if isinstance(outputs, Tensor) else list(outputs)


@dataclass(frozen=True)
class Checked:
    """The result of comparing an export with its model."""

    largest_difference: float
    sizes: Mapping[Axis, Sequence[int]]  # the sizes at which the export matches the model
    too_small: Sequence[str]  # inputs that the model accepts and the export refuses


def trace_edges(program: ExportedProgram, signature: Signature) -> dict[Axis, list[int]]:
    """Return for each axis the sizes on both sides of the trace's limits.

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


def check_export(
    predict: Predict, traced: Case, others: Iterable[Case], is_random: Sequence[bool] = ()
) -> Checked:
    """Compare an export with the model's outputs. Raises JobError if they differ.

    An export may refuse inputs that are smaller than the traced one, if it accepts larger ones.
    """
    largest = 0.0
    agreed = []
    refused = []
    for case in (traced, *others):
        try:
            with torch.inference_mode():
                found = predict({name: each.clone() for name, each in case.inputs.items()})
        except Exception as error:  # The runtime that opens the file may raise anything.
            if not any(n < traced.sizes[axis] for axis, n in case.sizes.items() if axis != BATCH):
                raise _fails(case, error) from error
            refused.append((case, error))
            continue
        differences = zip_longest(map(_difference, case.outputs, found), is_random, fillvalue=0.0)
        difference = max((each for each, is_skipped in differences if not is_skipped), default=0.0)
        if len(found) != len(case.outputs) or not difference <= TOLERANCE:
            raise JobError(
                f"The export differs from the model by {difference:.3g} for {case.describe()}. "
                + ("Export it in another format." if case is traced else FIXED_SHAPE)
            )
        largest = max(largest, difference)
        agreed.append(case)
    if not any(each.isfinite().any() for case in agreed for each in case.outputs):
        raise JobError(
            "The model returns no finite value for synthetic inputs, so the export cannot be "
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
    """Return the largest difference, relative to the largest finite value if that exceeds 1.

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
