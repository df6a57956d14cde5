"""A strategy: the chain of transforms that encodes, exchanges and applies the agents' updates.

Shape suffixes: N values of the flat vector, F those of a round's fragment, K the shared ones.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, TypeVar, cast

import coterie.sync.fragments as fragments
import coterie.sync.validation as validation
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
from coterie.sync.outer_optimizers import Outer, OuterOptimizer
from coterie.sync.privacy import Noise
from coterie.sync.transforms import (
    EfficiencyPrior,
    Every,
    Memory,
    Prox,
    Timed,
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
    """An agent's own part in a round, which `Strategy.apply` needs besides the result."""

    local_update_N: Tensor  # its gradient, or global − local parameters
    global_params_N: Tensor  # the parameters that it started from, unused for a gradient
    payload: Tensor
    is_counted: bool = True  # whether it contributed to the result


@dataclass(frozen=True, repr=False)
class Strategy:
    """A chain of transforms that turns the agents' updates into a change of the global parameters.

    Without `Every`, the update is a gradient, and each agent's optimizer steps on the result. With
    `Every`, the update is the global minus the local parameters after the local steps, and the
    result is subtracted from the global parameters. Create a strategy with `chain` or `parse`.

    Args:
        transforms: The transforms, in the order that `chain` describes.

    Raises:
        StrategyError: If the transforms do not form a valid strategy.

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
        """The `Every` transform, or None if the strategy exchanges gradients."""
        return self._first_of(Every)

    @cached_property
    def steps_per_sync(self) -> int:
        """The number of optimizer steps between two synchronisations."""
        return self.local_steps.steps_per_sync if self.local_steps else 1

    @cached_property
    def has_local_steps(self) -> bool:
        """Whether agents take local steps and exchange parameter updates, not gradients."""
        return self.local_steps is not None

    @cached_property
    def has_dynamic_steps(self) -> bool:
        """Whether faster agents take more local steps (DyLU)."""
        return self.local_steps is not None and self.local_steps.has_dynamic_steps

    @cached_property
    def is_timed(self) -> bool:
        """Whether rounds end by the clock instead of after a number of steps."""
        return isinstance(self.local_steps, Timed)

    @property
    def is_scaled(self) -> bool:
        """Whether timed rounds scale their local steps, and measure the agents' drift."""
        return isinstance(self.local_steps, Timed) and self.local_steps.scaled

    @property
    def has_single_steps(self) -> bool:
        """Whether agents take one scaled step and wait for its exchange, so that none drifts."""
        return self.is_scaled and self.steps_per_sync == 1

    @property
    def own_batch(self) -> int:
        """The fastest agent's batch size, or 0 if the agents divide the job's batch."""
        return self.local_steps.batch if isinstance(self.local_steps, Timed) else 0

    @cached_property
    def overlap(self) -> int:
        """The number of local steps that agents take while an exchange runs."""
        return self.local_steps.overlap_steps if self.local_steps else 0

    @cached_property
    def momentum(self) -> float:
        """The momentum of the outer optimizer, or 0 without one."""
        outer = self._first_of(OuterOptimizer)
        return getattr(outer, "momentum", getattr(outer, "b1", 0.0))

    @cached_property
    def proximal_mu(self) -> float:
        """The coefficient of FedProx's proximal term, or 0 without one."""
        prox = self._first_of(Prox)
        return prox.mu if prox else 0.0

    @cached_property
    def worker_grouping(self) -> WorkerGrouping | None:
        """The transform that divides the agents into groups, if there is one."""
        return self._first_of(WorkerGrouping)

    @cached_property
    def min_members(self) -> int:
        """The smallest number of agents that the strategy works with."""
        grouping = self.worker_grouping
        return max(self.exchange.required_members(), grouping.min_members if grouping else 1)

    @cached_property
    def exchange(self) -> Exchange:
        """The transform that combines the updates of several agents."""
        return cast("Exchange", self.transforms[self.exchange_index])

    @cached_property
    def exchange_index(self) -> int:
        """The position of the exchange in `transforms`."""
        return next(
            i for i, transform in enumerate(self.transforms) if isinstance(transform, Exchange)
        )

    @cached_property
    def post_exchange_index(self) -> int:
        """The position of the first transform that agents apply to the result."""
        return self.exchange_index + (1 if self.noise is None else 2)

    @cached_property
    def pack(self) -> Pack | None:
        """The codec or sketch with its error feedback, or None if updates are not compressed."""
        return self._first_of(Pack)  # type: ignore[type-abstract]

    @cached_property
    def sketch(self) -> Sketch | None:
        """The sketch that compresses updates, if there is one."""
        inner_pack = without_feedback(self.pack)
        return inner_pack if isinstance(inner_pack, Sketch) else None

    @cached_property
    def codec(self) -> Codec | None:
        """The codec that compresses updates, if there is one."""
        inner_pack = without_feedback(self.pack)
        return inner_pack if isinstance(inner_pack, Codec) else None

    @cached_property
    def downlink_codec(self) -> Codec | None:
        """The codec for a server's responses. Sparse codecs are not used for them."""
        return self.codec if self.codec is not None and self.codec.divisible else None

    @cached_property
    def noise(self) -> Noise | None:
        """The noise that a server adds to the result before it sends it."""
        following = self.transforms[self.exchange_index + 1 : self.exchange_index + 2]
        return next((transform for transform in following if isinstance(transform, Noise)), None)

    @cached_property
    def has_secret_noise(self) -> bool:
        """Whether the strategy adds noise, whose seed must be unpredictable."""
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
            and exchange.weighted != "score"  # the score is known only after the backward pass
        )

    @cached_property
    def has_common_steps(self) -> bool:
        """Whether all agents compute each step together, on their parts of one batch."""
        return not (self.has_local_steps or self.exchange.asynchronous or self.exchange.quorum)

    @cached_property
    def is_in_lockstep(self) -> bool:
        """Whether all agents take each step together, and no exchange overlaps with a step."""
        may_lag = self.exchange.asynchronous or self.exchange.quorum or self.overlap
        has_own_steps = self.has_dynamic_steps or self.is_timed or self.own_batch
        # A rule that needs several members ignores the loader's batches.
        needs_all = self.exchange.required_members() > 1
        return not (may_lag or has_own_steps or needs_all) and self.worker_grouping is None

    @cached_property
    def keeps_gradients_on_device(self) -> bool:
        """Whether gradients stay on a GPU, because they are only averaged or quantised for that."""
        if self.codec is None:
            return self.is_plain_average and len(self.transforms) == 1
        exchange = self.exchange
        is_mean = type(exchange) is Reduce and exchange.linear and exchange.transport != "server"
        return is_mean and self.codec.runs_on_gpu and len(self.transforms) == 2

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
        """The number of parts of the parameters that are synchronised in turn."""
        return self.local_steps.fragments if self.local_steps else 1

    def part(self, layout: Layout, number: int) -> Layout:
        """Return the layout of the fragment that is synchronised in round `number`."""
        return fragments.split(layout, self.num_fragments)[(number - 1) % self.num_fragments]

    def narrowed(self, layout: Layout) -> Layout:
        """Return the part of a layout that agents share, which is all of it without `Only`."""
        for transform in self.transforms:
            layout = transform.narrow(layout)
        return layout

    def shared(self, layout: Layout, number: int) -> Layout:
        """Return the layout of the parameters that are shared in round `number`."""
        return self.narrowed(self.part(layout, number))

    def num_bytes(self, layout: Layout) -> int:
        """Return the size in bytes of one agent's payload, for the largest fragment."""
        return self.payload(layout).num_bytes

    def payload(self, layout: Layout) -> Payload:
        """Describe one agent's payload for the largest fragment."""
        return max(self.payloads(layout), key=lambda payload: payload.num_bytes)

    def payloads(self, layout: Layout) -> tuple[Payload, ...]:
        """Describe one agent's payload for each fragment."""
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
        """Predict how long one synchronisation takes.

        Args:
            layout: The names and shapes of the trainable parameters.
            num_members: The number of agents.
            links: The measured or assumed links between the agents.

        Returns:
            The time in seconds.

        Raises:
            JobError: If an agent has no link.
        """
        return self.exchange.price(self.payload(layout), num_members, links)

    def efficiency(self) -> float:
        """Estimate the progress per sample relative to synchronous SGD, between 0 and 1.

        The estimate is for three agents with equal shares. `efficiency_prior` covers other groups.

        >>> from coterie.sync.recipes import diloco, local_sgd
        >>> local_sgd(128).efficiency() < diloco(128).efficiency() < 1
        True
        """
        return self.efficiency_prior.efficiency()

    @cached_property
    def efficiency_prior(self) -> EfficiencyPrior:
        """The combined estimate of all transforms for the progress per sample."""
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
        """Return this strategy with a quorum of `num`, or unchanged if it has no quorum."""
        return chain(
            *(
                transform.with_quorum(num) if isinstance(transform, Exchange) else transform
                for transform in self.transforms
            )
        )

    def init(self, layout: Layout, like: Tensor) -> Memories:
        """Create the initial memory of each transform, with the dtype and device of `like`.

        A strategy with fragments has one such tuple for each fragment.

        Raises:
            JobError: If a pattern of the strategy matches no parameter.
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
        """Apply the transforms before the exchange to an update, without modifying any input.

        If a server merges fragments, the update is returned unchanged, because the round number
        does not tell which fragment is due. The caller then uses `encode_fragment`.

        Returns:
            The payload, and the memory to keep if the round counts. The payload is a uint8 packet
                or a dense vector, which may be the update itself.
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
        """Encode the fragment that is due in `ctx.round`, and return its payload and the next
        memory.
        """
        part_memory = self._part_memory(memory, ctx)
        stop = self.exchange_index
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
        """Exchange a payload with the other agents by yielding collective operations.

        Returns:
            The result, and the memory to keep if the round counts.
        """
        part_memory = self._part_memory(memory, context.ctx)
        index = self.exchange_index
        if self.sketch is None:
            result = yield from self.exchange.synchronize(own_message, part_memory[index], context)
            return result, self._with_transform_memory(result.memory, index, memory, context.ctx)
        pack_memory = part_memory[index - 1]
        has_feedback = isinstance(self.pack, ErrorFeedback)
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
        """Create the context for `synchronize`. `like_N` gives the dtype and the device."""
        payload_layout = self.exchange.payload_layout(self.shared(layout, ctx.round))
        like_K = like_N.new_zeros(payload_layout.size)
        return RoundContext(own_name, members, weights, like_K, self.pack, ctx)

    def decode(self, payload: Tensor, like_K: Tensor, ctx: StepContext) -> Tensor:
        """Decode a payload into a vector with the size, dtype and device of `like_K`."""
        return self.codec.decode(payload, like_K, ctx) if self.codec else payload

    def apply(
        self,
        agreed_K: Tensor,
        contribution: LocalContribution,
        memory: Memories,
        layout: Layout,
        ctx: StepContext,
    ) -> tuple[Tensor, Memories]:
        """Apply the transforms after the exchange to its result.

        Returns:
            The update of the round's parameters, and the next memory. Private parameters keep the
                agent's own update.
        """
        part_memory = self._part_memory(memory, ctx)
        part = self.part(layout, ctx.round)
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
        """Add the strategy's noise, if it has any, to a server's mean of `num_members` updates."""
        if self.noise is None:
            return agreed_K
        norm = output_norm_bound(self.transforms[: self.exchange_index])
        return self.noise.add_noise(agreed_K, self.noise.noise_std(norm, num_members), generator)

    def memory_if_uncounted(self, before: Memories, after: Memories, ctx: StepContext) -> Memories:
        """Return the memory of an agent whose update was not counted in the result.

        The transforms before the exchange keep their old memory, because the update is still
        unsent. The other transforms advance, as they do on every agent.
        """
        memory_before = self._part_memory(before, ctx)
        memory_after = self._part_memory(after, ctx)
        index = self.exchange_index
        return self._with_part_memory((*memory_before[:index], *memory_after[index:]), before, ctx)

    def carry_memory(
        self, previous: Strategy, memory: Memories, layout: Layout, like: Tensor
    ) -> Memories:
        """Return the memory with which this strategy continues another one without fragments.

        Transforms that both have keep their memory. Outer momentum also survives new settings, and
        the residual of error feedback survives a new codec.
        """
        known = dict(zip(previous.transforms, memory, strict=True))
        old_outer, outer = previous.transforms[-1], self.transforms[-1]
        if isinstance(old_outer, Outer) and isinstance(outer, Outer) and old_outer.momentum:
            known[outer] = memory[-1] if outer.momentum else None
        old_pack, pack = previous.pack, self.pack
        has_codecs = previous.codec is not None and self.codec is not None
        if has_codecs and isinstance(old_pack, ErrorFeedback) and isinstance(pack, ErrorFeedback):
            known[pack] = known[old_pack]
        return tuple(
            known[each] if each in known else each.init(layout, like) for each in self.transforms
        )

    def inherit_memory(self, memory: Memories, layout: Layout, like: Tensor) -> Memories:
        """Return the memory for a new agent, given the memory of an existing one.

        The memory after the exchange is equal on all agents, so it is copied. The memory before it,
        such as a residual, belongs to the existing agent, so it starts afresh.
        """
        fresh = self.init(layout, like)
        num_own = self.exchange_index + 1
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
        """Return the memory of each transform for the fragment of a round."""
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
    """Build a strategy from transforms.

    Args:
        *transforms: The transforms in this order: local transforms such as `Every`, transforms of
            the agent's own update such as `Clip`, at most one codec, exactly one exchange such as
            `Reduce`, and transforms of the result such as `Outer`.

    Returns:
        The strategy.

    Raises:
        StrategyError: If the order is wrong, or if the transforms cannot be combined.

    >>> from coterie.sync import Every, Outer, Reduce
    >>> chain(Every(8), Reduce(), Outer(0.7, 0.9, nesterov=True))
    chain(Every(8), Reduce(), Outer(0.7, 0.9, nesterov=True))
    """
    return Strategy(transforms)
