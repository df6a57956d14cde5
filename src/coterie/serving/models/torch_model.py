"""Wraps a torch module as a served model that takes and returns NumPy arrays."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, fields, is_dataclass
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from coterie.data.samples.arrays import DATATYPES, OutputKind, TensorSpec
from coterie.errors import JobError
from coterie.machine.compute.device_failure import checking_ids
from coterie.machine.dependencies.torch_modules import device_of
from coterie.runs.signature import Signature
from coterie.serving.inputs.preprocessing import Preprocessing
from coterie.serving.models.model import Arrays, Batching
from coterie.serving.rows import fit_outputs
from coterie.tasks.datasets.samples import to_device
from coterie.tasks.host_inputs import takes_host_inputs
from coterie.tasks.outputs import extract_predictions

OUTPUT = "output"
PLAIN_DTYPES = {
    getattr(torch, dtype.name): name for name, dtype in DATATYPES.items() if name != "BYTES"
}


@dataclass(frozen=True)
class TorchModel:
    """A trained module together with its preprocessing and the description of its outputs.

    >>> from coterie.runs.signature import InputTensor
    >>> from coterie.serving.inputs.preprocessing import read_tensors
    >>> signature = Signature(inputs=[InputTensor(name="input", datatype="FP32", shape=(2,))])
    >>> module, outputs = nn.Linear(2, 3).eval(), (TensorSpec("output", "FP32", (-1, 3)),)
    >>> model = TorchModel("tiny", "7", module, signature, read_tensors(signature), outputs)
    >>> model.predict({"input": torch.ones(4, 2).numpy()})["output"].shape
    (4, 3)
    """

    name: str
    version: str
    module: nn.Module
    signature: Signature  # the module's own inputs, after preprocessing
    preprocessing: Preprocessing
    outputs: tuple[TensorSpec, ...]
    class_names: tuple[str, ...] = ()
    columns: tuple[str, ...] = ()
    logits: frozenset[str] = frozenset()  # the outputs that are class logits
    metrics: Mapping[str, float] = field(default_factory=dict)  # evaluation metrics, if known
    batching: Batching = field(default_factory=Batching)
    # The same model with only its sentence embedding, for which requests can share a batch.
    pooled: TorchModel | None = None
    hub_task: Any = None  # a `HubTask`, which `with_results` applies
    purpose_warning: str = ""  # An agent passes it on to the command that the user watches.
    _device: torch.device = field(init=False, repr=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "_device", device_of(self.module))

    @property
    def inputs(self) -> tuple[TensorSpec, ...]:
        return self.preprocessing.inputs

    @property
    def has_steady_cost(self) -> bool:
        """Whether the input shapes determine the work, unlike for texts or files."""
        return all(spec.datatype != "BYTES" for spec in self.inputs)

    def predict(self, inputs: Arrays) -> dict[str, NDArray[Any]]:
        with torch.inference_mode():
            prepare_on = self.preprocessing.prepare_on
            data = (
                prepare_on(inputs, self._device)
                if prepare_on
                else self.preprocessing.prepare(inputs)
            )
            found = name_outputs(call_module(self.module, data, self._device))
            outputs = {name: as_array(output) for name, output in found.items()}
        return fit_outputs(outputs, self.outputs, len(next(iter(inputs.values()))))


def call_module(module: nn.Module, data: Any, device: torch.device) -> Any:
    """Call a module on its device. A mapping is passed as keyword arguments."""
    if device.type == "cpu":
        return _call(module, data)
    with checking_ids(module, device):
        return _call(module, data if takes_host_inputs(module) else to_device(data, device))


def _call(module: nn.Module, data: Any) -> Any:
    return module(**data) if isinstance(data, Mapping) else module(data)


def name_outputs(returned: Any, only_tensors: bool = False) -> dict[str, Tensor]:
    """Name the tensors that a module returned. A nested tensor is named by its path.

    Python numbers and arrays are converted to tensors, or omitted with `only_tensors`.

    >>> one = torch.ones(1)
    >>> list(name_outputs({"digit": one, "extra": {"odd": one}}))
    ['digit', 'extra_odd']
    >>> list(name_outputs((one, (one, one))))
    ['output_0', 'output_1_0', 'output_1_1']
    """
    returned = extract_predictions(returned)
    if isinstance(returned, Tensor):
        return {OUTPUT: returned}
    has_names = isinstance(returned, Mapping) or is_dataclass(returned)
    named: dict[str, Tensor] = {}
    for path, tensor in _find_tensors(returned, only_tensors):
        name = "_".join(path if has_names else (OUTPUT, *path))
        if name in named:
            raise JobError(f"Two outputs of the model are both called {name!r}. Rename one.")
        named[name] = tensor
    if not named:
        raise JobError(
            f"The model returns {type(returned).__name__} instead of tensors. Wrap it in a module "
            "that returns tensors, and name that module as the model."
        )
    return named


def output_kinds(returned: Any) -> dict[str, OutputKind]:
    """Classify each output of `name_outputs` as a tensor, a nested tensor or a number.

    >>> one = torch.ones(1)
    >>> output_kinds((one, [one], 0.5))
    {'output_0': 'tensor', 'output_1_0': 'nested', 'output_2': 'number'}
    """
    found = _find_tensors(extract_predictions(returned), only_tensors=True)
    tensors = {id(t) for _, t in found}
    num_top_level = sum(len(path) <= 1 for path, _ in found)
    return {
        name: "tensor" if place < num_top_level else "nested" if id(output) in tensors else "number"
        for place, (name, output) in enumerate(name_outputs(returned).items())
    }


def _find_tensors(value: Any, only_tensors: bool = False) -> list[tuple[tuple[str, ...], Tensor]]:
    """Return the tensors, arrays and numbers in a nested value, each with its path."""
    if isinstance(value, Tensor):
        return [((), value)]
    if not only_tensors and isinstance(value, bool | int | float | np.ndarray | np.generic):
        array = np.array(value)
        return [((), torch.from_numpy(array))] if array.dtype.kind in "biufc" else []
    if is_dataclass(value) and not isinstance(value, Mapping):
        value = {each.name: getattr(value, each.name) for each in fields(value)}
    if isinstance(value, Mapping):
        parts = [*value.items()]
    elif isinstance(value, Sequence) and not isinstance(value, str | bytes):
        parts = [*enumerate(value)]
    else:
        return []
    # Plain tensors come first, so that nested parts do not shift their names and positions.
    parts.sort(key=lambda part: not isinstance(part[1], Tensor))
    found = [
        (key, tensors) for key, part in parts if (tensors := _find_tensors(part, only_tensors))
    ]
    return [
        ((str(key if isinstance(value, Mapping) else number), *path), tensor)
        for number, (key, tensors) in enumerate(found)
        for path, tensor in tensors
    ]


def as_array(output: Tensor) -> NDArray[Any]:
    """Convert an output to an array that the protocols support. Complex numbers become pairs."""
    if output.dtype in PLAIN_DTYPES:
        try:
            return output.cpu().numpy()
        except TypeError, RuntimeError:  # such as for a sparse tensor
            return as_plain_tensor(output).numpy(force=True)
    return as_plain_tensor(output).numpy(force=True)


def as_plain_tensor(output: Tensor) -> Tensor:
    """Convert a tensor to a dense one with a dtype that NumPy and the protocols support."""
    if output.layout != torch.strided:
        output = output.to_dense()
    if output.is_quantized:
        output = output.dequantize()
    if output.is_complex():
        output = torch.view_as_real(output.resolve_conj())
    return output if output.dtype in PLAIN_DTYPES else output.float()
