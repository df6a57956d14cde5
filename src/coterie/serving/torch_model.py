"""A torch module as a served model: arrays in, arrays out.

Legend of shape suffixes: B samples of a batch.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from coterie.errors import JobError
from coterie.runs.signature import Signature
from coterie.serving.model import Arrays, TensorSpec
from coterie.serving.preprocessing import Preprocessing
from coterie.tasks.outputs import extract_predictions
from coterie.tasks.samples import device_of, to_device

OUTPUT = "output"


@dataclass(frozen=True)
class TorchModel:
    """A trained module with all that turns raw inputs into answers.

    >>> from coterie.runs.signature import InputTensor
    >>> from coterie.serving.preprocessing import read_tensors
    >>> signature = Signature(inputs=[InputTensor(name="input", datatype="FP32", shape=(2,))])
    >>> module, outputs = nn.Linear(2, 3).eval(), (TensorSpec("output", "FP32", (-1, 3)),)
    >>> model = TorchModel("tiny", "7", module, signature, read_tensors(signature), outputs)
    >>> model.predict({"input": torch.ones(4, 2).numpy()})["output"].shape
    (4, 3)
    """

    name: str
    version: str
    module: nn.Module
    signature: Signature  # of the module itself
    preprocessing: Preprocessing
    outputs: tuple[TensorSpec, ...]
    class_names: tuple[str, ...] = ()
    columns: tuple[str, ...] = ()
    logits: frozenset[str] = frozenset()  # outputs whose softmax is the probabilities of classes
    metrics: Mapping[str, float] = field(default_factory=dict)  # of its scores, where known
    _device: torch.device = field(init=False, repr=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "_device", device_of(self.module))

    @property
    def inputs(self) -> tuple[TensorSpec, ...]:
        """What people send."""
        return self.preprocessing.inputs

    @property
    def has_steady_cost(self) -> bool:
        """Whether the shape of its inputs says how much work they are, unlike a text or a file."""
        return all(spec.datatype != "BYTES" for spec in self.inputs)

    def predict(self, inputs: Arrays) -> dict[str, NDArray[Any]]:
        """The outputs for a batch of raw inputs."""
        with torch.inference_mode():
            found = name_outputs(
                call_module(self.module, self.preprocessing.prepare(inputs), self._device)
            )
            return {name: as_array(output) for name, output in found.items()}


def call_module(module: nn.Module, data: Any, device: torch.device) -> Any:
    """What a module returns for prepared data; a mapping is passed by name."""
    if device.type != "cpu":
        data = to_device(data, device)
    return module(**data) if isinstance(data, Mapping) else module(data)


def name_outputs(returned: Any) -> dict[str, Tensor]:
    """The tensors that a module returned, by name.

    >>> list(name_outputs({"digit": torch.ones(1), "odd": torch.ones(1)}))
    ['digit', 'odd']
    >>> list(name_outputs((torch.ones(1), torch.ones(1))))
    ['output_0', 'output_1']
    """
    returned = extract_predictions(returned)
    if isinstance(returned, Tensor):
        return {OUTPUT: returned}
    if isinstance(returned, Mapping):
        return {name: part for name, part in returned.items() if isinstance(part, Tensor)}
    if isinstance(returned, Sequence):
        tensors = [part for part in returned if isinstance(part, Tensor)]
        return {f"{OUTPUT}_{number}": part for number, part in enumerate(tensors)}
    raise JobError(
        f"expected a model that returns tensors, found {type(returned).__name__}; wrap it in a "
        "module that does, and name that as the model"
    )


def as_array(output: Tensor) -> NDArray[Any]:
    """An output as numpy has it, which knows no bfloat16."""
    output = output.float() if output.dtype == torch.bfloat16 else output
    array: NDArray[Any] = output.cpu().numpy()
    return array
