"""Computes some of a model's layers for a server, and receives only the weights of those layers."""

from __future__ import annotations

import asyncio
import gc
import json
import tempfile
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import safetensors.torch
import torch
from torch import Tensor, fx, nn

from coterie.errors import quoted
from coterie.machine.resources import MEMORY_FRACTION
from coterie.machine.torch_device import best_device, device_id, device_time_s, free_bytes
from coterie.runs.signature import Signature
from coterie.serving.replicas.wire import Frames
from coterie.serving.stages.outline import (
    IN_MEMORY,
    NO_MEMORY,
    cut_model,
    held_bytes,
    named_tensors,
    pass_sample,
)
from coterie.serving.torch_model import name_outputs

PING, MEASURE, CLEAR, STORE, LOAD, RUN = b"PING", b"MEASURE", b"CLEAR", b"STORE", b"LOAD", b"RUN"
MEASURE_S = 0.5  # for all layers together, which spans several periods of a CPU quota


class StageWorker:
    """Runs a server's commands one at a time. `build` creates the model on a given device.

    New weights wait on disk while the old ones are in use, so the device never holds both.
    """

    def __init__(self, build: Callable[[str], nn.Module], device: str = "") -> None:
        self.module: nn.Module = nn.Identity()
        self._build, self._device = build, device or best_device()
        self._file = tempfile.TemporaryFile()  # noqa: SIM115, it lasts as long as the process
        self._stored_bytes: list[int] = []  # the size of each part in the file
        self._thread = ThreadPoolExecutor(1)
        self._commands: dict[bytes, Callable[..., Frames | None]] = {
            PING: lambda _: None,
            MEASURE: self._measure,
            CLEAR: self._clear,
            STORE: self._store,
            LOAD: self._load,
            RUN: self._run,
        }

    async def respond(self, frames: Frames) -> Frames:
        """Run a command. The first frame of the reply is its error, or empty on success."""
        command, loop = self._commands[bytes(frames[0])], asyncio.get_running_loop()
        try:
            return [b"", *(await loop.run_in_executor(self._thread, command, *frames[1:]) or ())]
        except Exception as error:  # The user's model may fail, or the disk or device may be full.
            return [quoted(error).encode()]

    def _measure(self, order: Any) -> Frames:
        self._unload()
        signature, cuts, _ = _read_order(order)
        passes = list(pass_sample(self._build(NO_MEMORY), signature, cuts))
        device = torch.device(self._device)
        if device.type == "cuda" and device.index is not None:
            torch.cuda.set_device(device)
        free = free_bytes(device.type)
        layers_s = [
            _time_layer(layer, inputs, self._device, MEASURE_S / len(passes))
            if held_bytes(layer) <= MEMORY_FRACTION * free
            else 0.0
            for layer, inputs, _ in passes
        ]
        return [json.dumps([device_id(self._device), free, layers_s]).encode()]

    def _clear(self) -> None:
        self._file.seek(0)
        self._file.truncate()
        self._stored_bytes.clear()

    def _store(self, part: Any) -> None:
        self._stored_bytes.append(self._file.write(part))

    def _load(self, order: Any) -> None:
        """Load this stage's weights.

        The model is built on the meta device, so other stages take no memory. It is built in memory
        only if this stage has tensors that are not among the stored weights.
        """
        self._unload()
        signature, cuts, index = _read_order(order)
        for place in (NO_MEMORY, IN_MEMORY):
            module = cut_model(self._build(place), signature, cuts)[index]
            self._file.seek(0)
            for num_bytes in self._stored_bytes:
                weights = safetensors.torch.load(self._file.read(num_bytes))
                module.load_state_dict(weights, strict=False, assign=True)
            if not any(tensor.is_meta for tensor in named_tensors(module).values()):
                break
        self.module = module.eval().to(self._device)
        self._clear()

    def _unload(self) -> None:
        was_traced, self.module = isinstance(self.module, fx.GraphModule), nn.Identity()
        if was_traced:  # A traced module has reference cycles.
            gc.collect()

    def _run(self, *frames: Any) -> Frames:
        inputs = [tensor.to(self._device) for tensor in unpack_tensors(frames).values()]
        with torch.inference_mode():
            return pack_tensors(name_outputs(self.module(*inputs)))


def write_order(signature: Signature, cuts: Sequence[str], index: int = 0) -> bytes:
    """Serialise the model's signature, its cut points, and the index of the stage to load."""
    return json.dumps([signature.model_dump(mode="json"), list(cuts), index]).encode()


def _read_order(order: Any) -> tuple[Signature, list[str], int]:
    signature, cuts, index = json.loads(bytes(order))
    return Signature.model_validate(signature), cuts, index


def _time_layer(layer: nn.Module, inputs: Sequence[Tensor], device: str, seconds: float) -> float:
    """Measure the mean time of a meta-device layer, with synthetic weights and inputs."""

    def make_up(like: Tensor) -> Tensor:
        return torch.full_like(like, 0.01 if like.is_floating_point() else 0, device=device)

    weights = {name: make_up(each) for name, each in named_tensors(layer).items()}
    given, num = tuple(map(make_up, inputs)), 0
    with torch.inference_mode():
        torch.func.functional_call(layer, weights, given)
        start_s = device_time_s()
        while not num or device_time_s() < start_s + seconds:
            torch.func.functional_call(layer, weights, given)
            num += 1
    return (device_time_s() - start_s) / num


def pack_tensors(tensors: Mapping[str, Tensor]) -> Sequence[Any]:
    """Serialise named tensors as frames.

    >>> frames = pack_tensors({"x": torch.tensor([[1.5]], dtype=torch.bfloat16)})
    >>> unpack_tensors(frames)
    {'x': tensor([[1.5000]], dtype=torch.bfloat16)}
    """
    kept = {name: each.detach().cpu().contiguous() for name, each in tensors.items()}
    head = [
        [name, str(each.dtype).removeprefix("torch."), list(each.shape)]
        for name, each in kept.items()
    ]
    data = [each.reshape(-1).view(torch.uint8).numpy() for each in kept.values()]
    return json.dumps(head).encode(), *data


def unpack_tensors(frames: Sequence[Any]) -> dict[str, Tensor]:
    """Restore named tensors from received frames."""
    tensors = {}
    for (name, dtype, shape), data in zip(json.loads(bytes(frames[0])), frames[1:], strict=True):
        raw = torch.frombuffer(bytearray(data), dtype=torch.uint8) if len(data) else torch.empty(0)
        tensors[name] = raw.view(getattr(torch, dtype)).reshape(shape)
    return tensors
