"""A strategy: how members compute, exchange and apply their updates.

Legend of shape suffixes: N values of the whole flat vector, F those of a round (all, or one
fragment), K those of them that are shared.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, TypeVar, cast

import coterie.sync.fragments as fragments
import coterie.sync.validation as validation
from coterie.former_names import with_former_attributes
from coterie.sync.codecs import Codec, ErrorFeedback, Pack, Sketch
from coterie.sync.codecs.base import without_feedback
from coterie.sync.collective_ops import Collective
from coterie.sync.exchange import (
    Exchange,
    Payload,
    Reduce,
    RoundContext,
    SyncResult,
    reduce_by_sketch,
)
from coterie.sync.groups import WorkerGrouping
from coterie.sync.outer_optimizers import OuterOptimizer
from coterie.sync.privacy import Noise
from coterie.sync.transforms import (
    EfficiencyPrior,
    Every,
    Memory,
    Prox,
    Transform,
    apply_transforms,
    output_norm_bound,
)
from coterie.types import BYTES_PER_VALUE

if TYPE_CHECKING:
    from torch import Generator, Tensor

    from coterie.types import Layout, Message, StepContext
    from coterie.world import Link

P = TypeVar("P", bound=Transform)
Memories = tuple[Memory, ...]  # one for each transform; with fragments, a tuple of these for each


@dataclass(frozen=True)
class LocalContribution:
    """A member's part in a round, as `Strategy.apply` needs it."""

    local_update_N: Tensor  # its gradient, or global − local parameters
    global_params_N: Tensor  # those that it started from; unused for a gradient
    payload: Tensor
    is_counted: bool = True  # whether it contributed to the result


@with_former_attributes
@dataclass(frozen=True, repr=False)
class Strategy:
    """A chain of transforms, from a member's update to the change of the global parameters.

    Without `Every`, the update is a gradient, and each member's own optimizer steps on the result.
    With it, the update is `global − local` parameters after the local steps, and the result is
    subtracted from the global ones.

    >>> from coterie.sync import Every, Outer, Reduce
    >>> chain(Every(8), Reduce(), Outer(1.0)).steps_per_sync
    8
    """

    transforms: tuple[Transform, ...]

    def __post_init__(self) -> None:
        validation.check(self.transforms)

    def __repr__(self) -> str:
        return self._expression

    @cached_property
    def _expression(self) -> str:
        return validation.format_chain(self.transforms)

    # -- transforms -------------------------------------------------------------------------------

    @cached_property
    def local_steps(self) -> Every | None:
        """The local steps between synchronisations; None when gradients are exchanged."""
        return self._first_of(Every)

    @cached_property
    def steps_per_sync(self) -> int:
        """Optimizer steps between two synchronisations; 1 when gradients are exchanged."""
        return self.local_steps.steps_per_sync if self.local_steps else 1

    @cached_property
    def has_local_steps(self) -> bool:
        """Whether members take local steps, so that updates of parameters are exchanged."""
        return self.local_steps is not None

    @cached_property
    def has_dynamic_steps(self) -> bool:
        """Whether faster members take more local steps (DyLU)."""
        return self.local_steps is not None and self.local_steps.has_dynamic_steps

    @cached_property
    def overlap(self) -> int:
        """Local steps that members take during a synchronisation."""
        return self.local_steps.overlap if self.local_steps else 0

    @cached_property
    def momentum(self) -> float:
        """The momentum of the outer optimizer; 0 without one."""
        outer = self._first_of(OuterOptimizer)
        return getattr(outer, "momentum", getattr(outer, "b1", 0.0))

    @cached_property
    def proximal_mu(self) -> float:
        """How strongly local steps are pulled to the global parameters (FedProx); 0 for none."""
        prox = self._first_of(Prox)
        return prox.mu if prox else 0.0

    @cached_property
    def worker_grouping(self) -> WorkerGrouping | None:
        """How members are divided into worker groups; None without groups."""
        return self._first_of(WorkerGrouping)

    @cached_property
    def min_members(self) -> int:
        """Fewest members that the strategy is defined for."""
        grouping = self.worker_grouping
        return max(self.exchange.required_members(), grouping.min_members if grouping else 1)

    @cached_property
    def exchange(self) -> Exchange:
        """The transform that combines the updates of several members."""
        return cast("Exchange", self.transforms[self.exchange_index])

    @cached_property
    def exchange_index(self) -> int:
        """The position of the exchange in `transforms`."""
        return next(
            i for i, transform in enumerate(self.transforms) if isinstance(transform, Exchange)
        )

    @cached_property
    def post_exchange_index(self) -> int:
        """The position of the first transform that members apply to the result."""
        return self.exchange_index + (1 if self.noise is None else 2)

    @cached_property
    def pack(self) -> Pack | None:
        """The codec or sketch, with its error feedback; None when updates are sent dense."""
        return self._first_of(Pack)  # type: ignore[type-abstract]

    @cached_property
    def sketch(self) -> Sketch | None:
        """The sketch, if the pack is one."""
        inner_pack = without_feedback(self.pack)
        return inner_pack if isinstance(inner_pack, Sketch) else None

    @cached_property
    def codec(self) -> Codec | None:
        """The codec, if the pack is one."""
        inner_pack = without_feedback(self.pack)
        return inner_pack if isinstance(inner_pack, Codec) else None

    @cached_property
    def downlink_codec(self) -> Codec | None:
        """The codec of a server's answers: None where it would drop values."""
        return self.codec if self.codec is not None and self.codec.divisible else None

    @cached_property
    def noise(self) -> Noise | None:
        """The noise that a server adds to the result before it sends it."""
        following = self.transforms[self.exchange_index + 1 : self.exchange_index + 2]
        return next((transform for transform in following if isinstance(transform, Noise)), None)

    @cached_property
    def has_secret_noise(self) -> bool:
        """Whether random draws must be unpredictable to others."""
        return self._first_of(Noise) is not None

    @cached_property
    def is_plain_average(self) -> bool:
        """Whether gradients are averaged unchanged, which can start during the backward pass."""
        exchange = self.exchange
        return (
            not self.transforms[: self.exchange_index]
            and exchange.transport == "peer-to-peer"
            and exchange.linear
            and exchange.has_consensus
            and exchange.weighted != "score"  # known after the pass only
        )

    @cached_property
    def keeps_gradients_on_device(self) -> bool:
        """Whether gradients are only averaged, for which they need not pass through main memory."""
        return self.is_plain_average and len(self.transforms) == 1

    @cached_property
    def hides_missing_gradients(self) -> bool:
        """Whether the result no longer shows which parameters had no gradient on any agent."""
        return not (self.has_local_steps or self.is_plain_average)

    def _first_of(self, kind: type[P]) -> P | None:
        return next(
            (transform for transform in self.transforms if isinstance(transform, kind)), None
        )

    # -- what is sent, and its cost ---------------------------------------------------------------

    @cached_property
    def num_fragments(self) -> int:
        """Parts of the parameters that are synchronised in turn."""
        return self.local_steps.fragments if self.local_steps else 1

    def part(self, layout: Layout, number: int) -> Layout:
        """The parameters of a round: one fragment, or all."""
        return fragments.split(layout, self.num_fragments)[(number - 1) % self.num_fragments]

    def narrowed(self, layout: Layout) -> Layout:
        """The shared part of a layout; all of it without `Only`."""
        for transform in self.transforms:
            layout = transform.narrow(layout)
        return layout

    def shared(self, layout: Layout, number: int) -> Layout:
        """The shared parameters of a round."""
        return self.narrowed(self.part(layout, number))

    def num_bytes(self, layout: Layout) -> int:
        """Exact payload bytes of one member, without its weight; of the largest fragment."""
        return self.payload(layout).num_bytes

    def payload(self, layout: Layout) -> Payload:
        """The payload of one member, of the largest fragment."""
        return max(self.payloads(layout), key=lambda payload: payload.num_bytes)

    def payloads(self, layout: Layout) -> tuple[Payload, ...]:
        """The payload of one member for each fragment."""
        parts = fragments.split(layout, self.num_fragments)
        return tuple(
            self.exchange.payload_of(self.pack, self._payload_bytes(part)) for part in parts
        )

    def _payload_bytes(self, part: Layout) -> int:
        payload_layout = self.exchange.payload_layout(self.narrowed(part))
        if self.pack is None:
            return BYTES_PER_VALUE * payload_layout.size
        return self.pack.num_bytes(payload_layout)

    def price(self, layout: Layout, num_members: int, links: Sequence[Link]) -> float:
        """Predicted seconds of a synchronisation; JobError when a member has no link."""
        return self.exchange.price(self.payload(layout), num_members, links)

    def efficiency(self) -> float:
        """Prior of the progress per sample relative to plain synchronous steps, in (0, 1].

        For three members of equal share; for others see `efficiency_prior`.

        >>> from coterie.sync.recipes import diloco, local_sgd
        >>> local_sgd(128).efficiency() < diloco(128).efficiency() < 1
        True
        """
        return self.efficiency_prior.efficiency()

    @cached_property
    def efficiency_prior(self) -> EfficiencyPrior:
        """The product over all transforms; the outer optimizer recovers a part of the cost."""
        recovered_share = max(
            transform.recovered_fraction(self.steps_per_sync) for transform in self.transforms
        )
        other_efficiency = math.prod(
            transform.efficiency()
            for transform in self.transforms
            if not isinstance(transform, Every)
        )
        if self.local_steps is None:
            return EfficiencyPrior(0.0, recovered_share, other_efficiency)
        return EfficiencyPrior(
            self.local_steps.progress_cost,
            recovered_share,
            other_efficiency * self.local_steps.overlap_efficiency(),
        )

    # -- a round -----------------------------------------------------------------------------------

    def with_quorum(self, num: int) -> Strategy:
        """The same strategy with another quorum, if it has one."""
        return chain(
            *(
                transform.with_quorum(num) if isinstance(transform, Exchange) else transform
                for transform in self.transforms
            )
        )

    def init(self, layout: Layout, like: Tensor) -> Memories:
        """Fresh memory of each transform, of the dtype and on the device of `like`.

        With fragments, one such tuple for each of them. Raises JobError when a pattern of the
        strategy matches no parameter.
        """
        parts = fragments.split(layout, self.num_fragments)
        memories = tuple(self._init_part(part, like) for part in parts)
        return memories if self.num_fragments > 1 else memories[0]

    def encode(
        self,
        delta_N: Tensor,
        global_params_N: Tensor,
        memory: Memories,
        layout: Layout,
        ctx: StepContext,
    ) -> tuple[Tensor, Memories]:
        """The payload, dense or packed as uint8, and the memory if the round counts.

        Writes to none of its inputs; a dense payload may be the update itself. So it is where a
        server merges fragments: the round does not say which one is due.
        """
        if self.exchange.merges_fragments:
            return delta_N, memory
        return self.encode_fragment(delta_N, global_params_N, memory, layout, ctx)

    def encode_fragment(
        self,
        delta_N: Tensor,
        global_params_N: Tensor,
        memory: Memories,
        layout: Layout,
        ctx: StepContext,
    ) -> tuple[Tensor, Memories]:
        """The payload of the fragment that `ctx.round` stands for, and the memory after it."""
        part_memory, stop = self._part_memory(memory, ctx), self.exchange_index
        update_K = fragments.take(delta_N, layout, self.part(layout, ctx.round))
        payload, next_memory = apply_transforms(
            self.transforms[:stop], update_K, part_memory[:stop], ctx
        )
        if self.pack is None:
            payload = self.exchange.to_payload(
                payload, self._take_shared(global_params_N, layout, ctx)
            )
        return payload, self._with_part_memory((*next_memory, *part_memory[stop:]), memory, ctx)

    def synchronize(
        self, own_message: Message, memory: Memories, context: RoundContext, layout: Layout
    ) -> Collective[tuple[SyncResult, Memories]]:
        """Synchronise: the result, and the memory if the round counts."""
        part_memory, index = self._part_memory(memory, context.ctx), self.exchange_index
        if self.sketch is None:
            result = yield from self.exchange.synchronize(own_message, part_memory[index], context)
            return result, self._with_transform_memory(result.memory, index, memory, context.ctx)
        pack_memory, has_feedback = part_memory[index - 1], isinstance(self.pack, ErrorFeedback)
        residual, sketch_memory = (
            cast("tuple[Memory, Memory]", pack_memory) if has_feedback else (None, pack_memory)
        )
        exchange = cast("Reduce", self.exchange)
        shared = self.shared(layout, context.ctx.round)
        result = yield from reduce_by_sketch(
            exchange, self.sketch, own_message, sketch_memory, shared, context
        )
        pack_memory = (residual, result.memory) if has_feedback else result.memory
        return result, self._with_transform_memory(pack_memory, index - 1, memory, context.ctx)

    def round_context(
        self,
        own_name: str,
        members: tuple[str, ...],
        weights: Mapping[str, float],
        like_N: Tensor,
        layout: Layout,
        ctx: StepContext,
    ) -> RoundContext:
        """The context of a round; `like_N` is any vector of the layout."""
        payload_layout = self.exchange.payload_layout(self.shared(layout, ctx.round))
        like_K = like_N.new_zeros(payload_layout.size)
        return RoundContext(own_name, members, weights, like_K, self.pack, ctx)

    def decode(self, payload: Tensor, like_K: Tensor, ctx: StepContext) -> Tensor:
        """The row of shape (K,) in a payload, of the dtype and on the device of `like_K`."""
        return self.codec.decode(payload, like_K, ctx) if self.codec else payload

    def apply(
        self,
        agreed_K: Tensor,
        contribution: LocalContribution,
        memory: Memories,
        layout: Layout,
        ctx: StepContext,
    ) -> tuple[Tensor, Memories]:
        """The update to apply to the round's parameters, and the memory after it.

        Private parameters keep the member's own update.
        """
        part_memory, part = self._part_memory(memory, ctx), self.part(layout, ctx.round)
        if contribution.is_counted and self.sketch and isinstance(self.pack, ErrorFeedback):
            index = self.exchange_index - 1
            pack_memory = self.pack.update_residual(
                contribution.payload, agreed_K, part_memory[index]
            )
            part_memory = (*part_memory[:index], pack_memory, *part_memory[index + 1 :])
        global_params_K = self._take_shared(contribution.global_params_N, layout, ctx)
        start = self.post_exchange_index
        update_K, next_memory = apply_transforms(
            self.transforms[start:],
            self.exchange.to_update(agreed_K, global_params_K),
            part_memory[start:],
            ctx,
        )
        local_update_F = fragments.take(contribution.local_update_N, layout, part)
        update_F = fragments.put(local_update_F, update_K, part, self.narrowed(part))
        return update_F, self._with_part_memory((*part_memory[:start], *next_memory), memory, ctx)

    def add_server_noise(self, agreed_K: Tensor, num_members: int, generator: Generator) -> Tensor:
        """The mean over `num_members` as a server sends it: with noise, if the strategy has any."""
        if self.noise is None:
            return agreed_K
        norm = output_norm_bound(self.transforms[: self.exchange_index])
        return self.noise.add_noise(agreed_K, self.noise.noise_std(norm, num_members), generator)

    def memory_if_uncounted(self, before: Memories, after: Memories, ctx: StepContext) -> Memories:
        """The memory of a member that did not contribute to the result.

        Up to the exchange that from before the round, because its update is still unsent. From the
        exchange on that after the round, as on the other members.
        """
        memory_before, memory_after = self._part_memory(before, ctx), self._part_memory(after, ctx)
        index = self.exchange_index
        return self._with_part_memory((*memory_before[:index], *memory_after[index:]), before, ctx)

    def inherit_memory(self, memory: Memories, layout: Layout, like: Tensor) -> Memories:
        """The memory of a new member, given that of another.

        It copies what follows the exchange, which is equal on all members. What stands before it,
        such as a residual, belongs to the other member.
        """
        fresh, num_own = self.init(layout, like), self.exchange_index + 1
        if self.num_fragments == 1:
            return (*fresh[:num_own], *memory[num_own:])
        pairs = zip(
            cast("tuple[Memories, ...]", fresh), cast("tuple[Memories, ...]", memory), strict=True
        )
        return tuple((*new[:num_own], *old[num_own:]) for new, old in pairs)

    # -- memories of the fragments ----------------------------------------------------------------

    def _init_part(self, layout: Layout, like: Tensor) -> Memories:
        memory = []
        for index, transform in enumerate(self.transforms):
            if isinstance(transform, Noise) and index < self.exchange_index:
                norm = output_norm_bound(self.transforms[:index])
                memory.append(transform.initial_memory(norm, like, of_mean=False))
            else:
                memory.append(transform.init(layout, like))
            layout = transform.narrow(layout)
        return tuple(memory)

    def _part_memory(self, memory: Memories, ctx: StepContext) -> Memories:
        """The memory of each transform for the fragment of a round."""
        if self.num_fragments == 1:
            return memory
        return cast("Memories", memory[(ctx.round - 1) % self.num_fragments])

    def _with_part_memory(
        self, part_memory: Memories, memory: Memories, ctx: StepContext
    ) -> Memories:
        if self.num_fragments == 1:
            return part_memory
        index = (ctx.round - 1) % self.num_fragments
        return (*memory[:index], part_memory, *memory[index + 1 :])

    def _with_transform_memory(
        self, value: Memory, index: int, memory: Memories, ctx: StepContext
    ) -> Memories:
        part_memory = self._part_memory(memory, ctx)
        return self._with_part_memory(
            (*part_memory[:index], value, *part_memory[index + 1 :]), memory, ctx
        )

    def _take_shared(self, vector_N: Tensor, layout: Layout, ctx: StepContext) -> Tensor:
        return fragments.take(vector_N, layout, self.shared(layout, ctx.round))


def chain(*transforms: Transform) -> Strategy:
    """Build a strategy: `local* map* pack? exchange map*`. StrategyError for any other order.

    >>> from coterie.sync import Every, Outer, Reduce
    >>> chain(Every(8), Reduce(), Outer(0.7, 0.9, nesterov=True))
    chain(Every(8), Reduce(), Outer(0.7, 0.9, nesterov=True))
    """
    return Strategy(transforms)
