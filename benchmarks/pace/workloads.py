"""The models, optimizers and datasets that the hosts of every side use.

Shape suffixes: B is the number of samples, C of channels, H and W of pixels, and K of classes.
"""

from __future__ import annotations

import functools
import itertools
import math
import os
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from benchmarks.pace import device
from benchmarks.pace.device import sleep_until, this_cell, this_device
from benchmarks.pace.shapes import CLASSES, SHAPES, TEXT_POSITIONS, num_test

NUM_LAYERS = 4  # Gradients appear in this many parts, so that their exchange can overlap.
_model_numbers = itertools.count()
_encoded = Counter[str]()  # what the encoder has computed since the last pass of its head


@dataclass(slots=True)
class _Emulation:
    """What a real model lacks. Slots keep it out of the digest by which hosts compare models."""

    number: int  # Probes train other models.
    gradients: list[Tensor]
    training_s: float = 0.0


class _Backward:
    """The backward pass of one batch, which the device starts when its first layer is due."""

    def __init__(self, model: _Emulation, work_s: float, samples: int) -> None:
        self.model = model
        self._work_s = work_s
        self._counts = {"model": model.number, "samples": samples}
        self._span_s: tuple[float, float] | None = None

    def await_layer(self, layer: int) -> None:
        if self._span_s is None:
            self._span_s = this_device().enqueue("backward", self._work_s, **self._counts)
            self.model.training_s += self._span_s[1] - self._span_s[0]
        start_s, stop_s = self._span_s
        sleep_until(stop_s - (stop_s - start_s) * layer / NUM_LAYERS)


class _Layer(torch.autograd.Function):
    """Hands out stored gradients when a GPU would have them."""

    @staticmethod
    def forward(ctx: Any, logits_BK: Tensor, backward: _Backward, layer: int, *_: Tensor) -> Tensor:
        ctx.work, ctx.layer = backward, layer
        return logits_BK.clone()

    @staticmethod
    def backward(ctx: Any, gradient_BK: Tensor) -> tuple[Tensor | None, ...]:
        gradients = _part(ctx.work.model.gradients, ctx.layer)
        stored = [each.detach().to(gradient_BK.device) for each in gradients]
        ctx.work.await_layer(ctx.layer)
        return gradient_BK, None, None, *stored


def _part(tensors: Sequence[Tensor], layer: int) -> Sequence[Tensor]:
    return tensors[len(tensors) * layer // NUM_LAYERS : len(tensors) * (layer + 1) // NUM_LAYERS]


class Paced(nn.Module):
    """A model whose passes take as long as those of a GPU. CPU work within a pass is hidden.

    The host waits for each pass, but not for the input's copy or for the optimizer.
    """

    def __init__(self, copies_inputs: bool = True) -> None:
        super().__init__()
        self.shape = SHAPES[this_cell().shape]
        if this_cell().hosts > 1:  # More threads would spin on the cores that all hosts share.
            torch.set_num_threads(1)
        self.copies_inputs = copies_inputs
        sizes = self.shape.tensors[:: this_cell().shrink]
        scale = sum(self.shape.tensors) / this_cell().shrink / max(1, sum(sizes))
        self.weights = nn.ParameterList(2 + torch.rand(math.ceil(scale * size)) for size in sizes)
        gradients = [each.detach() - 2 for each in self.weights]
        self.emulation = _Emulation(os.getpid() * 1000 + next(_model_numbers), gradients)
        self.network = _small_network() if self.shape.is_real else None

    def forward(self, inputs: Tensor) -> Tensor:
        counts = {"model": self.emulation.number, **_encoded}
        size = _encoded["positions"] / TEXT_POSITIONS or len(inputs)
        _encoded.clear()
        step_s = device.step_s(self.shape.step_s, size / self.shape.batch)
        is_training = self.training and torch.is_grad_enabled()
        if self.copies_inputs:
            num_bytes = inputs.nbytes * _pixel_ratio() if inputs.ndim == 4 else inputs.nbytes
            this_device().enqueue("input", num_bytes / device.COPY_BYTES_PER_S)
        kind = "forward" if is_training else "evaluation"
        start_s, stop_s = this_device().enqueue(kind, step_s / 3, **counts)
        logits_BK = self.network(inputs) if self.network else self._fake_logits(inputs, is_training)
        if is_training:
            self.emulation.training_s += stop_s - start_s
            backward = _Backward(self.emulation, 2 * step_s / 3, len(inputs))
            weights = list(self.weights.parameters())
            for layer in range(NUM_LAYERS):
                logits_BK = _Layer.apply(logits_BK, backward, layer, *_part(weights, layer))
        sleep_until(stop_s)
        return logits_BK

    def _fake_logits(self, inputs: Tensor, is_training: bool) -> Tensor:
        logits_BK = torch.zeros(len(inputs), len(CLASSES), device=inputs.device)
        if not is_training:  # The test loss falls with this weight, so best weights are saved.
            logits_BK[:, 0] = self.weights[-1].detach()[0]
            return logits_BK
        first = inputs[(0,) * inputs.ndim]
        self.emulation.gradients[-1][0] = 1 + float(first.detach()) % 0.7  # Batches must differ.
        return logits_BK + 0 * first  # An encoder before this model needs a gradient too.


def _small_network() -> nn.Module:
    return nn.Sequential(
        *(nn.Conv2d(3, 16, 4, stride=4), nn.ReLU()),
        *(nn.Conv2d(16, 32, 2, stride=2), nn.ReLU()),
        *(nn.Flatten(), nn.Linear(32 * 4 * 4, len(CLASSES))),
    )


def _pixel_ratio() -> float:
    """Return how many pixels the device is charged for each pixel of a shrunk image."""
    return (SHAPES[this_cell().shape].side_pixels / this_cell().side_pixels) ** 2


def price_images(pixels_BCHW: Tensor, augments: bool, compute: Callable[[], Tensor]) -> Tensor:
    """Charge the device for copying, normalising and augmenting a batch of bytes."""
    moved_bytes = pixels_BCHW.numel() * (device.NORMALIZE_BYTES + augments * device.AUGMENT_BYTES)
    kernels_s = moved_bytes / device.MEMORY_BYTES_PER_S
    copy_s = pixels_BCHW.nbytes / device.COPY_BYTES_PER_S
    this_device().enqueue("input", _pixel_ratio() * (copy_s + kernels_s))
    if SHAPES[this_cell().shape].is_real:
        return compute()
    return (pixels_BCHW[:, :1, :1, :1] / 255).expand(pixels_BCHW.shape)


def photo_model() -> Paced:
    """Build the model of Coterie's image task."""
    return Paced(copies_inputs=not _replace_finish_images())


@functools.cache
def _replace_finish_images() -> bool:
    """Return False for a release without this function, which does that work on the host."""
    from coterie.tasks import images

    if (finish := getattr(images, "finish_images", None)) is None:
        return False

    def priced(pixels_BCHW: Tensor, spec: Any, maps_B23: Tensor | None = None) -> Tensor:
        compute = functools.partial(finish, pixels_BCHW, spec, maps_B23)
        return price_images(pixels_BCHW, maps_B23 is not None, compute)

    images.finish_images = priced
    return True


def text_head(num_inputs: int = 0, num_outputs: int = 0) -> Paced:
    """Build the network after the encoder, which takes as long as the encoder's positions would."""
    _count_positions()
    return Paced(copies_inputs=False)


@functools.cache
def _count_positions() -> None:
    from transformers import BertModel

    forward = BertModel.forward

    @functools.wraps(forward)
    def counted(self: BertModel, input_ids: Tensor, attention_mask: Tensor, **options: Any) -> Any:
        lengths = attention_mask.sum(1).tolist()
        _encoded.update(positions=input_ids.numel(), tokens=sum(lengths), texts=len(lengths))
        _encoded["longest"] = max(_encoded["longest"], *lengths)
        _encoded["on_gpu"] = int(input_ids.is_cuda)
        return forward(self, input_ids=input_ids, attention_mask=attention_mask, **options)

    BertModel.forward = counted


class SparseAdam(torch.optim.Adam):
    """Has the state and the device time of Adam, but changes only one value in 4,096.

    The gradient selects a random direction. Equal updates would tell `auto` that a larger batch has
    no noise to average out, but hosts that have averaged their gradients must move alike.
    """

    def __init__(self, params: Iterable[Any], lr: float = 1e-4) -> None:
        super().__init__(params, lr)
        self._viewed: Tensor | None = None

    @torch.no_grad()
    def step(self, closure: Callable[[], float] | None = None) -> float | None:
        with torch.enable_grad():
            loss = closure() if closure else None
        params = [each for group in self.param_groups for each in group["params"]]
        last = params[-1]
        if self._viewed is None or self.state[last].get("exp_avg") is not self._viewed:
            self._view_state(params)  # The state is new, or was loaded.
        this_device().enqueue("optimizer", self._work_s)
        gradient = float(last.grad[0])
        generator = torch.Generator().manual_seed(round(1e6 * gradient))
        self._noise.uniform_(-0.5, 0.5, generator=generator)
        self._directions[-1 - len(self.state[last])][0] = 1.0  # The test loss falls with it.
        length = self.param_groups[0]["lr"] * gradient
        torch._foreach_sub_(self._views, self._directions, alpha=length)
        return loss

    def _view_state(self, params: Sequence[Tensor]) -> None:
        self._views = []
        for each in params:
            if not (state := self.state[each]):
                state.update(exp_avg=each + 1, exp_avg_sq=each + 2, step=torch.zeros(()))
            self._views += [values.detach().view(-1)[::4096] for values in (each, *state.values())]
        self._noise = torch.empty(sum(map(len, self._views)))
        self._directions = self._noise.split([len(view) for view in self._views])
        self._viewed = self.state[params[-1]]["exp_avg"]
        moved_bytes = (
            device.OPTIMIZER_BYTES * this_cell().shrink * sum(each.numel() for each in params)
        )
        self._work_s = moved_bytes / device.MEMORY_BYTES_PER_S


def optimizer(params: Iterable[Any]) -> torch.optim.Optimizer:
    if SHAPES[this_cell().shape].is_real:
        return torch.optim.Adam(params, lr=2e-3)
    return SparseAdam(params)


class _Pixels:
    """Distinct decoded images, which are windows on one buffer and cost nothing to read."""

    def __init__(self, num: int, random: torch.Generator) -> None:
        self._num = num
        self._shape = 3, this_cell().side_pixels, this_cell().side_pixels
        self._size = math.prod(self._shape)
        self._bytes = torch.randint(256, (num + self._size,), generator=random, dtype=torch.uint8)

    def __len__(self) -> int:
        return self._num

    def __getitem__(self, index: int) -> tuple[Tensor, int]:
        return self._bytes[index : index + self._size].view(self._shape), index % len(CLASSES)


def dataset(part: str) -> Any:
    """Return the `train` or `test` samples of a shape that reads no files."""
    Path("data").stat()  # Hosts without this folder lack the data.
    cell = this_cell()
    num = cell.num_train if part == "train" else num_test(cell.num_train)
    random = torch.Generator().manual_seed(num)
    labels = torch.arange(num) % len(CLASSES)
    if SHAPES[cell.shape].data == "pixels":
        return _Pixels(num, random)
    if SHAPES[cell.shape].data == "tokens":
        return TensorDataset(torch.randint(32_000, (num, 160), generator=random), labels)
    return TensorDataset(torch.rand(num, 64, generator=random), labels)
