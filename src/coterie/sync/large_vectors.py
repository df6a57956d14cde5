"""Synchronises large models slice by slice and in place, to avoid copies of them.

The results equal those of `Strategy.synchronize` and `Strategy.apply`. Shape suffixes: N values of
the vector, S those of a slice.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, cast

from coterie.combine.rows import SUM_BLOCK_COLUMNS, split_range
from coterie.sync.collective_ops import Collective
from coterie.sync.exchange import Reduce, RoundContext, SyncResult
from coterie.sync.fragments import is_large, slices
from coterie.sync.outer_optimizers import Outer
from coterie.sync.strategy import Memories, Strategy

if TYPE_CHECKING:
    from torch import Tensor

    from coterie.types import Layout, Message, StepContext


def reduces_whole(strategy: Strategy, layout: Layout) -> bool:
    """Return whether peers combine a whole large vector value by value, which allows slicing.

    >>> from coterie.sync import recipes
    >>> from coterie.types import Layout
    >>> layouts = [Layout(("w",), ((size,),)) for size in (1_000, 10_000_000)]
    >>> [reduces_whole(recipes.all_reduce_fp16(), layout) for layout in layouts]
    [False, True]
    """
    if not is_large(layout.size):
        return False
    exchange = strategy.exchange
    codec = strategy.codec
    return (
        type(exchange) is Reduce
        and exchange.transport == "peer-to-peer"
        and exchange.coordinatewise
        and (strategy.pack is None or (codec is not None and codec.divisible))
        and _shares_all(strategy, layout)
    )


def confirms_results(strategy: Strategy, layout: Layout) -> bool:
    """Return whether agents confirm that they have each result, so that none has to keep it.

    >>> from coterie.sync import recipes
    >>> from coterie.types import Layout
    >>> layout = Layout(("w",), ((10_000_000,),))
    >>> [confirms_results(each(8), layout) for each in (recipes.diloco, recipes.noloco)]
    [True, False]
    """
    if not is_large(layout.size):
        return False
    exchange = strategy.exchange
    return exchange.transport == "peer-to-peer" and exchange.has_consensus and not strategy.overlap


def exchange_update(
    strategy: Strategy, own_message: Message, memory: Memories, whole: RoundContext, layout: Layout
) -> Collective[tuple[SyncResult, Memories]]:
    """Exchange a payload, in slices if it is large. `whole.like_K` is like the whole update.

    >>> import torch
    >>> from coterie.sync import recipes
    >>> from coterie.types import Layout, Message, StepContext
    >>> own, layout = Message("a", torch.ones(2), 1.0), Layout(("w",), ((2,),))
    >>> whole = RoundContext("a", ("a",), {"a": 1}, own.payload, None, StepContext())
    >>> next(exchange_update(recipes.all_reduce(), own, (None,), whole, layout))
    AllReduce(vector_N=tensor([1., 1., 1.]), among=())
    """
    if reduces_whole(strategy, layout):
        return synchronize(strategy, own_message, memory, whole)
    group = whole.own_name, whole.members, whole.weights
    context = strategy.round_context(*group, whole.like_K, layout, whole.ctx)
    return strategy.synchronize(own_message, memory, context, layout)


def synchronize(
    strategy: Strategy, own_message: Message, memory: Memories, context: RoundContext
) -> Collective[tuple[SyncResult, Memories]]:
    """Run `Strategy.synchronize` slice by slice, where `reduces_whole` holds.

    >>> import torch
    >>> from coterie.sync import recipes
    >>> from coterie.types import Message, StepContext
    >>> own = Message("a", torch.ones(2), 1.0)
    >>> context = RoundContext("a", ("a", "b"), {"a": 1, "b": 1}, own.payload, None, StepContext())
    >>> next(synchronize(recipes.all_reduce(), own, (None,), context))
    AllReduce(vector_N=tensor([0.5000, 0.5000, 1.0000, 0.0000]), among=())
    """
    exchange = strategy.exchange
    codec = strategy.codec
    index = strategy.exchange_index
    payload = own_message.payload
    size = context.like_K.numel()
    # A single sum, which is computed in the memory of its result.
    if codec is None and exchange.linear:
        result = yield from exchange.synchronize(own_message, memory[index], context)
        return result, memory
    agreed_N = context.like_K.new_empty(size)
    residual_N = cast("Tensor | None", memory[index])
    next_residual_N: Tensor | None = None  # the old one is needed again if the round is aborted
    weights: Mapping[str, float] = {}
    for where in slices(size, codec.block if codec else 1):
        part = yield from exchange.synchronize(
            replace(
                own_message, payload=codec.part(payload, size, where) if codec else payload[where]
            ),
            None if residual_N is None else residual_N[where],
            replace(context, like_K=agreed_N[where]),
        )
        agreed_N[where], weights = part.vector_K, part.weights
        if part.memory is not None:
            next_residual_N = (
                agreed_N.new_zeros(size) if next_residual_N is None else next_residual_N
            )
            next_residual_N[where] = cast("Tensor", part.memory)
    next_memory = (*memory[:index], next_residual_N, *memory[index + 1 :])
    return SyncResult(agreed_N, weights, next_residual_N), next_memory


def applies_in_place(strategy: Strategy, layout: Layout) -> bool:
    """Return whether a large model's result passes only through an outer SGD step.

    >>> from coterie.sync import recipes
    >>> from coterie.types import Layout
    >>> applies_in_place(recipes.diloco(8), Layout(("w",), ((10_000_000,),)))
    True
    """
    following = strategy.transforms[strategy.exchange_index + 1 :]
    return (
        is_large(layout.size)
        and strategy.has_local_steps
        and type(strategy.exchange) is Reduce
        and [type(each) for each in following] == [Outer]
        and strategy.sketch is None
        and _shares_all(strategy, layout)
    )


def apply_in_place(
    strategy: Strategy,
    agreed_N: Tensor,
    global_params_N: Tensor,
    memory: Memories,
    ctx: StepContext,
) -> None:
    """Overwrite the global parameters and the momentum, where `applies_in_place` holds.

    >>> import torch
    >>> from coterie.sync import recipes
    >>> from coterie.types import StepContext
    >>> params_N = torch.ones(2)
    >>> apply_in_place(recipes.local_sgd(8), torch.eye(2)[0], params_N, (None,), StepContext())
    >>> params_N
    tensor([0., 1.])
    """
    outer = strategy.transforms[-1]
    momentum_N = cast("Tensor | None", memory[-1])
    for where in split_range(agreed_N.numel(), SUM_BLOCK_COLUMNS):
        momentum_S = None if momentum_N is None else momentum_N[where]
        step_S, next_momentum_S = outer.update(agreed_N[where], momentum_S, ctx)
        global_params_N[where].sub_(step_S)
        if momentum_S is not None:
            momentum_S.copy_(cast("Tensor", next_momentum_S))


def _shares_all(strategy: Strategy, layout: Layout) -> bool:
    return strategy.num_fragments == 1 and strategy.narrowed(layout) == layout
