"""Runs the rounds of a strategy over `torch.distributed`.

Shape suffixes: N values of the parameters that DDP keeps equal.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel

from coterie.sync.collective_ops import AllGather, AllReduce, AllToAll, Collective, CollectiveOp, T
from coterie.sync.exchange import NoContributions
from coterie.sync.strategy import LocalContribution, Strategy
from coterie.types import Layout, Message, StepContext


class RankExchange:
    """Combines the ranks' vectors in main memory, where every codec works.

    It has a process group of its own, so its collectives never pair up with those of the script.
    """

    def __init__(self, ddp: DistributedDataParallel, strategy: Strategy, seed: int) -> None:
        named = [
            (name, parameter)
            for name, parameter in ddp.module.named_parameters()
            if parameter.requires_grad and name not in ddp.parameters_to_ignore
        ]
        self.parameters = [parameter for _, parameter in named]
        self.group = dist.new_group(backend="gloo")
        self._strategy = strategy
        self._seed = seed
        self._layout = Layout.of_parameters(named)
        self._rank = dist.get_rank()
        self._members = tuple(map(str, range(dist.get_world_size())))
        has_doubles = any(each.dtype == torch.float64 for each in self.parameters)
        self._dtype = torch.float64 if has_doubles else torch.float32

    def flatten(self, tensors: Iterable[Tensor]) -> Tensor:
        """Copy one tensor for each parameter into a new vector."""
        vector_N = torch.empty(self._layout.size, dtype=self._dtype, device="cpu")
        for view, tensor in zip(self._layout.views(vector_N).values(), tensors, strict=True):
            view.copy_(tensor.detach())
        return vector_N

    def assign(self, tensors: Iterable[Tensor], vector_N: Tensor) -> None:
        """Copy a vector into one tensor for each parameter."""
        for view, tensor in zip(self._layout.views(vector_N).values(), tensors, strict=True):
            tensor.data.copy_(view)

    def combine(self, update_N: Tensor, global_N: Tensor, state: dict[str, Any]) -> Tensor:
        """Return the common update, and store the strategy's next memory in `state`.

        If any rank's update is not finite, the result is NaN on all ranks and `state` is unchanged.
        A `GradScaler` then skips the step everywhere, as it does under DDP.
        """
        strategy = self._strategy
        layout = self._layout
        memory = self._memory(state, update_N)
        ctx = self._step_context(state.get("round", 0) + 1)
        is_finite = bool(update_N.isfinite().all())
        if not is_finite:
            update_N = torch.zeros_like(update_N)
        payload, memory = strategy.encode(update_N, global_N, memory, layout, ctx)
        name = self._members[self._rank]
        weights = dict.fromkeys(self._members, 1.0)
        context = strategy.round_context(name, self._members, weights, update_N, layout, ctx)
        message = Message(name, payload, float(is_finite))
        try:
            result, memory = self._run(strategy.synchronize(message, memory, context, layout))
        except NoContributions:
            return torch.full_like(update_N, math.nan)
        if not (all(result.weights.values()) and result.vector_K.isfinite().all()):
            return torch.full_like(update_N, math.nan)
        own = LocalContribution(update_N, global_N, payload)
        common_N, memory = strategy.apply(result.vector_K, own, memory, layout, ctx)
        state.update(strategy=repr(strategy), round=ctx.round, memory=memory)
        return common_N

    def _memory(self, state: dict[str, Any], like_N: Tensor) -> Any:
        """Return the stored memory, unless the run was resumed with another strategy."""
        if state.get("strategy") == repr(self._strategy):
            return state["memory"]
        return self._strategy.init(self._layout, like_N)

    def _step_context(self, number: int) -> StepContext:
        generator = torch.Generator()
        generator.manual_seed(hash((self._seed, number, self._rank)) & (2**63 - 1))
        return StepContext(round=number, generator=generator, num_members=len(self._members))

    def _run(self, collective: Collective[T]) -> T:
        answer = None
        while True:
            try:
                operation = collective.send(answer)
            except StopIteration as end:
                result: T = end.value
                return result
            answer = self._execute(operation)

    def _execute(self, operation: CollectiveOp) -> Any:
        size = len(self._members)
        if isinstance(operation, AllReduce):
            total = operation.vector_N.clone(memory_format=torch.contiguous_format)
            dist.all_reduce(total, group=self.group)
            return total
        if isinstance(operation, AllGather):
            own = operation.vector_N.contiguous()
            rows = [torch.empty_like(own) for _ in range(size)]
            dist.all_gather(rows, own, group=self.group)
            return rows
        assert isinstance(operation, AllToAll)
        sent = torch.cat(operation.parts)
        sizes = [len(part) for part in operation.parts]
        own_sizes = [sizes[self._rank]] * size
        received = sent.new_empty(sum(own_sizes))
        dist.all_to_all_single(received, sent, own_sizes, sizes, group=self.group)
        return [part.clone() for part in torch.split(received, own_sizes)]  # to align the bytes
