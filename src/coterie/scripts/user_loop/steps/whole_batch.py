"""Differentiable operations on the whole batch of a step: `me.gather` and `SyncBatchNorm`.

A step applies the weighted mean of the agents' gradients. So the gradient of a value that all
agents have used is the weighted sum of their gradients, divided by the weight of its own agent.

Shape suffixes: A agents, C channels.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, cast
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn

from coterie.scripts.user_loop.losses.autograd_graph import GATHERED


@dataclass(frozen=True)
class BatchPart:
    """One agent's part of a batch."""

    sum_over_agents: Callable[[Tensor], Tensor]
    rank: int
    num_agents: int
    num_copies: int  # of each sample, which is 0 if the batch does not count
    get_weight: Callable[[], float]  # a script may state it after the forward pass

    def counted_rows(self, tensor: Tensor) -> Tensor:
        """Return each of this agent's samples once."""
        return tensor[: len(tensor) // self.num_copies if self.num_copies else 0]


class _SumOverAgents(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, tensor: Tensor, part: BatchPart) -> Tensor:
        ctx.part = part
        return part.sum_over_agents(tensor.clone())

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, None]:
        weight = ctx.part.get_weight() if ctx.part.num_copies else 0.0
        nothing = torch.zeros_like(gradient)
        total = ctx.part.sum_over_agents(gradient * weight if weight else nothing)
        return total / weight if weight else nothing, None


def _sum(tensor: Tensor, part: BatchPart) -> Tensor:
    total: Tensor = _SumOverAgents.apply(tensor, part)  # type: ignore[no-untyped-call]
    return total


def gather(tensor: Tensor, part: BatchPart) -> Tensor:
    """Concatenate the agents' tensors, which may differ in their first dimension."""
    own = part.counted_rows(tensor)
    sizes_A = torch.zeros(part.num_agents, dtype=torch.int64)
    sizes_A[part.rank] = len(own)
    sizes = part.sum_over_agents(sizes_A).tolist()
    if not any(sizes):  # the step was aborted
        return as_gathered(tensor.clone())
    wide = torch.float32 if tensor.is_floating_point() else torch.int64
    own = own.to(torch.promote_types(own.dtype, wide))
    before, after = (
        own.new_zeros(sum(some), *own.shape[1:])
        for some in (sizes[: part.rank], sizes[part.rank + 1 :])
    )
    return as_gathered(_sum(torch.cat([before, own, after]), part).to(tensor.dtype))


def as_gathered(whole: Tensor) -> Tensor:
    """Mark a result of `me.gather`, by which the loss is recognised with any number of agents."""
    if (node := cast("Any", whole.grad_fn)) is not None:
        node.metadata[GATHERED] = True
    return whole


def batch_norm(layer: nn.SyncBatchNorm, inputs: Tensor, part: BatchPart) -> Tensor:
    """Normalise by the statistics of the whole batch, and update the layer's running statistics."""
    dims = [0, *range(2, inputs.ndim)]
    shape = (-1, *[1] * (inputs.ndim - 2))
    values = inputs.to(torch.promote_types(inputs.dtype, torch.float32))
    # Double precision keeps the variance accurate when the mean is large.
    var_C, mean_C = (each.cpu().double() for each in torch.var_mean(values, dims, correction=0))
    own_count = part.counted_rows(inputs).numel() // inputs.shape[1]
    moments = torch.stack([torch.ones_like(mean_C), mean_C, var_C + mean_C.square()])
    sums = _sum(moments * own_count, part)
    count = max(1.0, sums[0, 0].item())
    mean_C = (sums[1] / count).to(values.dtype).to(values.device)
    var_C = (
        (sums[2] / count - (sums[1] / count).square())
        .clamp(min=0)
        .to(values.dtype)
        .to(values.device)
    )
    _update_running_statistics(layer, mean_C.detach(), var_C.detach() * count / max(1, count - 1))
    outputs = (values - mean_C.view(shape)) * (var_C + layer.eps).rsqrt().view(shape)
    if layer.weight is not None:
        outputs = outputs * layer.weight.view(shape)
    if layer.bias is not None:
        outputs = outputs + layer.bias.view(shape)
    return outputs.to(inputs.dtype)


def _update_running_statistics(layer: nn.SyncBatchNorm, mean_C: Tensor, var_C: Tensor) -> None:
    if not layer.track_running_stats or layer.num_batches_tracked is None:
        return
    layer.num_batches_tracked.add_(1)
    momentum = 1 / int(layer.num_batches_tracked) if layer.momentum is None else layer.momentum
    for running_C, new_C in ((layer.running_mean, mean_C), (layer.running_var, var_C)):
        assert running_C is not None
        running_C.lerp_(new_C.to(running_C), momentum)


# The layers themselves stay unchanged, so that they can be copied and saved.
_shared_layers: WeakKeyDictionary[nn.Module, Callable[[], BatchPart | None]] = WeakKeyDictionary()


def share_batch_norm(model: nn.Module, get_part: Callable[[], BatchPart | None]) -> bool:
    """Make a model's `SyncBatchNorm` layers use the whole batch, and return whether it has any."""
    layers = [layer for layer in model.modules() if isinstance(layer, nn.SyncBatchNorm)]
    for layer in layers:
        _patch_forward()
        _shared_layers[layer] = get_part
    return bool(layers)


@functools.cache
def _patch_forward() -> None:
    def forward(layer: nn.SyncBatchNorm, inputs: Tensor) -> Tensor:
        get_part = _shared_layers.get(layer) if layer.training else None
        if get_part and (part := get_part()):
            return batch_norm(layer, inputs, part)
        # The original would look for a process group of torch.distributed.
        return super(nn.SyncBatchNorm, layer).forward(inputs)

    nn.SyncBatchNorm.forward = forward  # type: ignore[method-assign, assignment]
