"""Computes some of a model's layers for a server, and receives only the weights of those layers."""

from __future__ import annotations

import gc
import tempfile
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

import torch
from torch import Tensor, fx, nn

from coterie.cluster.workers.transfer import receive_temporarily
from coterie.cluster.workers.wire import Message
from coterie.cluster.workers.worker import StageContext, command
from coterie.config.job import parse_job
from coterie.machine.compute.device_failure import checking_ids
from coterie.machine.compute.torch_device import device_id, device_time_s, free_bytes
from coterie.machine.limits.resources import MEMORY_FRACTION
from coterie.runs.signature import Signature
from coterie.serving.inputs.float_inputs import convert_rejected_floats
from coterie.serving.loading.load import check_unstored_weights, read_weights
from coterie.serving.loading.source import Source
from coterie.serving.models.torch_model import name_outputs
from coterie.serving.stages.outline import (
    IN_MEMORY,
    NO_MEMORY,
    build_untrained,
    cut_model,
    held_bytes,
    named_tensors,
    pass_sample,
)

MEASURE_S = 0.5  # for all layers together, which spans several periods of a CPU quota


class PredictionStage:
    """Runs one stage on an agent. `build` replaces the job's model, and takes a device.

    New weights wait on disk while the old ones are in use, so the device never holds both.
    """

    def __init__(
        self, context: StageContext, build: Callable[[str], nn.Module] | None = None
    ) -> None:
        self.module: nn.Module = nn.Identity()
        self._build = build or partial(_build_offered, context)
        self._device = context.device
        self._context = context
        self._received: tempfile.TemporaryDirectory[str] | None = None

    @command
    def measure(self, order: Message) -> Message:
        """Report the device, its free memory, and the time of each layer that fits."""
        self._unload()
        signature, cuts, _ = _read_order(order)
        passes = list(pass_sample(self._build(NO_MEMORY), signature, cuts))
        free = free_bytes(torch.device(self._device).type)
        layers_s = [
            _time_layer(layer, inputs, self._device, MEASURE_S / len(passes))
            if held_bytes(layer) <= MEMORY_FRACTION * free
            else 0.0
            for layer, inputs, _ in passes
        ]
        return Message(
            {"device": device_id(self._device), "free_bytes": free, "layers_s": layers_s}
        )

    @command
    async def fetch(self, request: Message) -> None:
        """Fetch the weights for the next `load`."""
        if self._received is not None:
            self._received.cleanup()
        self._received = await receive_temporarily(self._context, request)

    @command
    def load(self, order: Message) -> None:
        """Load this stage's weights.

        The model is built on the meta device, so other stages take no memory. It is built in memory
        only if this stage has tensors that are not among the stored weights.
        """
        self._unload()
        signature, cuts, index = _read_order(order)
        assert self._received is not None
        with self._received as folder:
            for place in (NO_MEMORY, IN_MEMORY):
                module = self._build(place)
                check_unstored_weights(module, signature)
                module = cut_model(module, signature, cuts)[index]
                module.load_state_dict(_copy_weights(folder, module), strict=False, assign=True)
                if not any(tensor.is_meta for tensor in named_tensors(module).values()):
                    break
        self.module = module.eval().to(self._device)
        if index == 0:  # The server may apply a transform.
            convert_rejected_floats(self.module, signature, has_transform=True)

    def _unload(self) -> None:
        was_traced = isinstance(self.module, fx.GraphModule)
        self.module = nn.Identity()
        if was_traced:  # A traced module has reference cycles.
            gc.collect()

    @command
    def run(self, request: Message) -> Message:
        """Compute this stage's layers."""
        inputs = [tensor.to(self._device) for tensor in request.tensors.values()]
        with torch.inference_mode(), checking_ids(self.module, torch.device(self._device)):
            return Message(tensors=dict(name_outputs(self.module(*inputs))))


def _copy_weights(folder: str, module: nn.Module) -> dict[str, Tensor]:
    """Read weights in the module's precision. Copies do not keep their files mapped."""
    own = module.state_dict()
    return {
        name: weight.to(own[name].dtype, copy=True)
        for path in Path(folder).glob("*.safetensors")
        for name, weight in read_weights(path).items()
        if name in own
    }


def _build_offered(context: StageContext, device: str) -> nn.Module:
    offer = context.offer
    job = parse_job({**offer["run"], "root": str(context.root)})
    source = Source(context.root / "job.yaml", offer["model"], job, task=offer["task"])
    return build_untrained(source, "", device)


def write_order(signature: Signature, cuts: Sequence[str], index: int = 0) -> Message:
    """Describe the model's signature, its cut points, and the index of the stage to load."""
    return Message({"signature": signature.model_dump(mode="json"), "cuts": cuts, "index": index})


def _read_order(order: Message) -> tuple[Signature, list[str], int]:
    values = order.values
    return Signature.model_validate(values["signature"]), values["cuts"], values["index"]


def _time_layer(layer: nn.Module, inputs: Sequence[Tensor], device: str, seconds: float) -> float:
    """Measure the mean time of a meta-device layer, with synthetic weights and inputs."""

    def make_up(like: Tensor) -> Tensor:
        return torch.full_like(like, 0.01 if like.is_floating_point() else 0, device=device)

    weights = {name: make_up(each) for name, each in named_tensors(layer).items()}
    given = tuple(map(make_up, inputs))
    num = 0
    with torch.inference_mode():
        torch.func.functional_call(layer, weights, given)
        start_s = device_time_s()
        while not num or device_time_s() < start_s + seconds:
            torch.func.functional_call(layer, weights, given)
            num += 1
    return (device_time_s() - start_s) / num
