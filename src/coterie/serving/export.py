"""Writes trained models as files that open without Coterie, and checks what they answer.

Beside the file stands a JSON file that says what the model reads and returns.
"""

from __future__ import annotations

import copy
import json
import logging
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file, save
from torch import Tensor, nn
from torch.export import Dim, ExportedProgram

from coterie.config.installed import require_package
from coterie.errors import JobError, quoted
from coterie.runs.signature import Signature
from coterie.serving.answers import writing
from coterie.serving.made_up_inputs import make_up_inputs
from coterie.serving.open import OpenedModel
from coterie.serving.preprocessing import arrange_inputs
from coterie.serving.torch_model import TorchModel, call_module, name_outputs
from coterie.tasks.samples import device_of

SUFFIXES = {"safetensors": ".safetensors", "torch-export": ".pt2", "onnx": ".onnx"}
BATCH_SIZES = (3, 1, 5)  # the first one is traced
TOLERANCE = 1e-4  # of float32, whose sums other kernels add in another order

Answer = Callable[[Mapping[str, Tensor]], Sequence[Tensor]]


@dataclass(frozen=True)
class Exported:
    """The files that were written, and how far their answers were from the model's."""

    path: Path
    description: Path
    largest_difference: float


def export_model(model: OpenedModel, kind: str, path: Path) -> Exported:
    """Write a model as `kind`; JobError if it cannot be, or if the file answers otherwise.

    An export that fails leaves earlier files as they were.
    """
    if not isinstance(model, TorchModel):
        raise JobError(
            "expected a model that returns tensors, found a language model; use its folder, which "
            "transformers opens"
        )
    partial, description = path.with_name(f".{path.name}.partial"), path.with_suffix(".json")
    text = json.dumps(describe_model(model, kind, path.name), indent=2, ensure_ascii=False)
    module = _NamedModule(_on_cpu(model.module), model.signature).eval()
    with writing(path):
        path.parent.mkdir(parents=True, exist_ok=True)
        try:
            answer = _WRITERS[kind](module, model, partial)
            difference = _compare(module, answer, model.signature)
            partial.replace(path)
        finally:
            partial.unlink(missing_ok=True)
        description.write_text(f"{text}\n", encoding="utf-8")
    return Exported(path, description, difference)


def describe_model(model: TorchModel, kind: str, file: str) -> dict[str, Any]:
    """What the JSON file says of a model."""
    inputs = [
        {"name": each.name, "datatype": each.datatype, "shape": [-1, *each.shape]}
        for each in model.signature.inputs
    ]
    outputs = [
        {"name": each.name, "datatype": each.datatype, "shape": list(each.shape)}
        for each in model.outputs
    ]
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
    }


def _on_cpu(module: nn.Module) -> nn.Module:
    """The module itself, or its copy if it is on another device: files should open anywhere."""
    return module if device_of(module).type == "cpu" else copy.deepcopy(module).cpu()


class _NamedModule(nn.Module):
    """A module that takes its inputs in order, and returns a tensor or several."""

    def __init__(self, module: nn.Module, signature: Signature) -> None:
        super().__init__()
        self.module, self.signature = module, signature

    def forward(self, *tensors: Tensor) -> Any:
        """The output, or the outputs in order."""
        names = [each.name for each in self.signature.inputs]
        data = arrange_inputs(dict(zip(names, tensors, strict=True)))
        found = [*name_outputs(call_module(self.module, data, torch.device("cpu"))).values()]
        return found[0] if len(found) == 1 else tuple(found)


def _write_weights(module: _NamedModule, model: TorchModel, path: Path) -> Answer:
    state = module.module.state_dict()  # layers may share weights: each name gets its own
    path.write_bytes(save({name: value.contiguous().clone() for name, value in state.items()}))
    saved = load_file(path)

    def answer(inputs: Mapping[str, Tensor]) -> Sequence[Tensor]:
        names = {f"module.{name}": value for name, value in saved.items()}
        return _as_list(
            torch.func.functional_call(module, names, tuple(inputs.values()), tie_weights=False)
        )

    return answer


def _write_program(module: _NamedModule, model: TorchModel, path: Path) -> Answer:
    with path.open("wb") as file:
        torch.export.save(_trace(module, model), file)
    with path.open("rb") as file:
        program = torch.export.load(file).module()
    return lambda inputs: _as_list(program(*inputs.values()))


def _write_onnx(module: _NamedModule, model: TorchModel, path: Path) -> Answer:
    for package in ("onnxscript", "onnxruntime"):
        require_package(package, "--to onnx")
    import onnxruntime

    names = [each.name for each in model.signature.inputs]
    program = _trace(module, model)
    with _quiet("torch.onnx"):
        converted = torch.onnx.export(
            program,
            input_names=names,
            output_names=[each.name for each in model.outputs],
            dynamo=True,
            verbose=False,
        )
    assert converted is not None
    converted.save(str(path), external_data=False)
    session = onnxruntime.InferenceSession(str(path), providers=["CPUExecutionProvider"])
    used = {each.name for each in session.get_inputs()}

    def answer(inputs: Mapping[str, Tensor]) -> Sequence[Tensor]:
        arrays = {name: tensor.numpy() for name, tensor in inputs.items() if name in used}
        return [torch.from_numpy(output) for output in session.run(None, arrays)]

    return answer


_WRITERS: dict[str, Callable[[_NamedModule, TorchModel, Path], Answer]] = {
    "safetensors": _write_weights,
    "torch-export": _write_program,
    "onnx": _write_onnx,
}


def _trace(module: _NamedModule, model: TorchModel) -> ExportedProgram:
    """The module as a graph, for batches of any size."""
    example = make_up_inputs(module.module, model.signature, BATCH_SIZES[0])
    shapes = tuple(
        {0: Dim.DYNAMIC, **{n: Dim.AUTO for n, size in enumerate(each.shape, 1) if size == -1}}
        for each in model.signature.inputs
    )
    try:
        with _quiet("torch.export"):
            return torch.export.export(module, tuple(example.values()), dynamic_shapes=(shapes,))
    except Exception as error:
        raise JobError(
            f"expected a model that torch.export can trace for batches of any size, found "
            f"{quoted(error):.300}; export its weights with --to safetensors"
        ) from error


@contextmanager
def _quiet(logger_name: str) -> Iterator[None]:
    """Without torch's notes on its own parts."""
    logger = logging.getLogger(logger_name)
    level = logger.level
    logger.setLevel(logging.ERROR)
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            yield
    finally:
        logger.setLevel(level)


def _compare(module: _NamedModule, answer: Answer, signature: Signature) -> float:
    """The largest difference between both answers; JobError if it is more than rounding."""
    largest = 0.0
    for num_samples in BATCH_SIZES:
        inputs = make_up_inputs(module.module, signature, num_samples)
        with torch.inference_mode():
            expected, found = _as_list(module(*inputs.values())), answer(inputs)
        for one, other in zip(expected, found, strict=True):
            scale = max(1.0, float(one.abs().max())) if one.numel() else 1.0
            difference = float((one.double() - other.double()).abs().max()) / scale
            if not difference <= TOLERANCE:
                raise JobError(
                    f"expected the export to answer as the model does, found a difference of "
                    f"{difference:.3g}; export it in another format"
                )
            largest = max(largest, difference)
    return largest


def _as_list(outputs: Any) -> list[Tensor]:
    return [outputs] if isinstance(outputs, Tensor) else list(outputs)
