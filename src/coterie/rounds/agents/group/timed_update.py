"""Encodes the update of a timed round, averages it, and takes the outer step.

The results go to spare vectors, so an aborted round leaves the global state unchanged.

Shape suffixes: N trainable parameters, S values of a slab, P those of an agent's part, M agents,
R rows of a packet, Y bytes of a row.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from functools import partial, reduce
from typing import Any, cast

import torch
from torch import Tensor

from coterie.errors import TrainingError
from coterie.machine.compute.host_copies import to_device
from coterie.rounds.agents.group.member import GroupMember
from coterie.sync import large_vectors
from coterie.sync.codecs import ErrorFeedback, Int4, RotatedSign
from coterie.sync.collective_ops import AllGather, AllReduce, AllToAll, Collective
from coterie.sync.exchange import RoundContext
from coterie.sync.outer_optimizers import Outer
from coterie.sync.strategy import LocalContribution, Memories, Strategy
from coterie.training.outliers import largest_value
from coterie.training.round_vectors import CPU
from coterie.types import Message, StepContext

CPU_SLAB, GPU_SLAB = 1 << 19, 1 << 23  # values at a time; a CPU's slab fits its cache
ROW_VALUES = 256
MAX_GATHERING_AGENTS = 2  # They send no more than with parts, and need no second encoding.


def start_update(
    member: GroupMember, strategy: Strategy, ctx: StepContext, has_steps: bool
) -> TimedUpdate:
    """Copy the parameters between two steps, onto the device that will compute the round."""
    codec = strategy.codec
    middle, outer = [*strategy.transforms[1:-2]], strategy.transforms[-1]
    is_quantised = codec is not None and (codec.runs_on_gpu or type(codec) in (Int4, RotatedSign))
    if type(outer) is not Outer or middle != ([strategy.pack] if is_quantised else []):
        if member.vectors.device != CPU:
            member.vectors.release()
        return TimedUpdate(member, strategy, ctx)
    if has_steps and member.learner.setup.user_loop is None:  # A script cannot repeat a step.
        member.vectors.prefer_gpu(member.learner.trained)
    return (QuantisedUpdate if is_quantised else DenseUpdate)(member, strategy, ctx)


class TimedUpdate:
    """The update of any strategy, as whole vectors in main memory."""

    def __init__(self, member: GroupMember, strategy: Strategy, ctx: StepContext) -> None:
        self.is_averaged = False
        self._is_discarded = False  # If so, its encoding error must not enter the next round.
        self.products = torch.zeros(3)  # see UpdateNorms
        self._sizes: list[Tensor] = []  # the largest value of each encoded slab
        self._strategy = strategy
        self._ctx = ctx
        self._name = member.name
        self._members = member.membership.members
        self._layout = member.layout
        self._vectors = member.vectors
        self._global_N = member.global_params()
        like = self._global_N.new_empty(0, device=CPU)
        self._memory: tuple[Any, ...] = strategy.carry_memory(
            member.active_strategy, member.memory, member.layout, like
        )
        self._next_memory: Memories = self._memory
        self._vectors.run(partial(self._vectors.adopt, (self._global_N, self._memory)))
        self._spare: dict[str, Tensor] = {}  # what the next round may overwrite
        self.next_global_N = self._take("global")
        self._sent_N = self._take("local")  # It ends as the new global parameters minus these.
        self._vectors.run(partial(member.learner.trained.copy_values, self._sent_N))

    @property
    def size(self) -> float:
        """The largest value of the encoded update."""
        return self._vectors.run_beside_steps(self._largest_size) if self._sizes else 0.0

    def _largest_size(self) -> float:
        # A round that has run out of memory has continued on the CPU.
        return float(torch.stack([each.to(self._sizes[-1].device) for each in self._sizes]).max())

    @property
    def correction_N(self) -> Tensor:
        """The new global parameters minus the copied ones. Read it between averaging and commit."""
        return self._sent_N

    def encode(self, has_steps: bool) -> bool:
        """Prepare the payload, and return False if the steps are not finite and must not count."""
        update_N = torch.sub(self._global_N, self._sent_N, out=self.next_global_N)
        self._sizes = [largest_value(update_N)]
        is_finite = not has_steps or math.isfinite(self.size)
        if not (has_steps and is_finite):
            update_N.zero_()
        self._payload, self._next_memory = self._strategy.encode(
            update_N, self._global_N, self._memory, self._layout, self._ctx
        )
        return is_finite

    def discard(self) -> None:
        """Replace the payload with zeros, because no other agent may have steps in this round."""
        self._is_discarded = True
        self._payload = self._payload.zero_()

    def average(self, weights: Mapping[str, float]) -> Collective[None]:
        """Average all agents' updates, and store the new global parameters in `next_global_N`."""
        strategy, ctx = self._strategy, self._ctx
        update_N = self.next_global_N
        message = Message(self._name, self._payload, weights[self._name])
        context = RoundContext(self._name, self._members, weights, update_N, strategy.pack, ctx)
        agreed, memory = yield from large_vectors.exchange_update(
            strategy, message, self._next_memory, context, self._layout
        )
        self.products = _products(update_N, agreed.vector_K)
        if self._is_discarded or not message.weight:
            memory = strategy.memory_if_uncounted(self._memory, memory, ctx)
        if large_vectors.applies_in_place(strategy, self._layout):
            if isinstance(momentum_N := memory[-1], Tensor):
                memory = (*memory[:-1], momentum_N.clone())
            self.next_global_N.copy_(self._global_N)
            large_vectors.apply_in_place(strategy, agreed.vector_K, self.next_global_N, memory, ctx)
        else:
            own = LocalContribution(update_N, self._global_N, self._payload, message.weight > 0)
            step_N, memory = strategy.apply(agreed.vector_K, own, memory, self._layout, ctx)
            torch.sub(self._global_N, step_N, out=self.next_global_N)
        torch.sub(self.next_global_N, self._sent_N, out=self._sent_N)
        self._next_memory = memory
        self.is_averaged = True

    def commit(self, member: GroupMember, keeps_steps: bool) -> None:
        """Adopt the result. With `keeps_steps`, the model keeps its changes since it was copied."""
        member.strategy = self._strategy
        member.memory = self._next_memory if self.is_averaged else self._memory
        if self.is_averaged:
            trained = member.learner.trained
            member.global_params_N = self.next_global_N
            self._spare["global"] = self._global_N
            if keeps_steps:
                self._vectors.run(partial(trained.add, self._sent_N))
            else:
                self._vectors.run(partial(trained.load, self.next_global_N))
        self._vectors.give_back(self._spare)

    def _take(self, role: str, size: int | None = None, on_host: bool = False) -> Tensor:
        size = self._layout.size if size is None else size
        self._spare[role] = self._vectors.take(role, size, self._global_N.dtype, on_host)
        return self._spare[role]


class _SlabUpdate(TimedUpdate):
    """An update with outer SGD, which is computed slab by slab on a CPU or a GPU.

    Whatever all agents compute uses separate multiplications and additions. Every device rounds
    those alike, unlike fused ones, so the agents keep identical global parameters.
    """

    _row_values = ROW_VALUES

    def __init__(self, member: GroupMember, strategy: Strategy, ctx: StepContext) -> None:
        super().__init__(member, strategy, ctx)
        self._outer = cast("Outer", strategy.transforms[-1])
        if self._outer.momentum:
            self._next_momentum_N = self._take("momentum")

    def _for_slabs(self, compute: Callable[[slice], object], size: int, depth: int = 1) -> None:
        """Cover `size` values of `depth` vectors. A slab that runs out of memory is repeated."""
        limit = CPU_SLAB if self._vectors.device == CPU else GPU_SLAB
        width = max(1, limit // depth // self._row_values) * self._row_values
        for start in range(0, size, width):
            self._vectors.run_beside_steps(partial(compute, slice(start, min(start + width, size))))

    def _take_outer_step(self, get_agreed: Callable[[slice], Tensor]) -> None:
        outer = self._outer
        momentum_N = self._memory[-1]

        def step(where: slice) -> None:
            agreed_S = get_agreed(where)
            global_S, sent_S = self._global_N[where], self._sent_N[where]
            next_S = self.next_global_N[where]
            products = _products(torch.sub(global_S, sent_S, out=next_S), agreed_S)
            if where.start:
                products += self.products.to(products.device)
            step_S = agreed_S
            if outer.momentum:
                step_S = self._next_momentum_N[where]
                torch.mul(momentum_N[where], outer.momentum, out=step_S).add_(agreed_S)
            if outer.nesterov:
                step_S = torch.mul(step_S, outer.momentum, out=next_S).add_(agreed_S)
            if outer.lr != 1:
                step_S = torch.mul(step_S, outer.lr, out=next_S)
            torch.sub(global_S, step_S, out=next_S)
            torch.sub(next_S, sent_S, out=sent_S)
            self.products = products

        self._for_slabs(step, self._layout.size)
        self.products = self._vectors.run_beside_steps(self.products.cpu)
        if outer.momentum:
            self._next_memory = (*self._next_memory[:-1], self._next_momentum_N)
            self._spare["momentum"] = momentum_N
        self.is_averaged = True


class DenseUpdate(_SlabUpdate):
    """An update that is not compressed. Its sum is computed in main memory."""

    def __init__(self, member: GroupMember, strategy: Strategy, ctx: StepContext) -> None:
        super().__init__(member, strategy, ctx)
        self._payload = self._take("payload", on_host=True)

    def encode(self, has_steps: bool) -> bool:
        def subtract(where: slice) -> None:
            global_S, sent_S = self._global_N[where], self._sent_N[where]
            update_S = self._payload[where]
            if global_S.is_cpu:
                torch.sub(global_S, sent_S, out=update_S)
            else:
                update_S.copy_(global_S - sent_S)
            self._sizes.append(largest_value(update_S))  # while the slab is in the cache

        self._for_slabs(subtract, self._layout.size if has_steps else 0)
        return all(map(math.isfinite, self._sizes))

    def average(self, weights: Mapping[str, float]) -> Collective[None]:
        share = weights[self._name] / math.fsum(weights.values())
        agreed_N = yield AllReduce(self._payload.mul_(share) if share else self._payload.zero_())
        self._take_outer_step(lambda where: to_device(agreed_N[where], self._vectors.device))


class QuantisedUpdate(_SlabUpdate):
    """A quantised update. Each agent averages one part of all updates, and encodes it again.

    A packet consists of rows that can be decoded alone. The parts of all agents are thus decoded
    together, and an agent's work does not grow with their number.
    """

    def __init__(self, member: GroupMember, strategy: Strategy, ctx: StepContext) -> None:
        super().__init__(member, strategy, ctx)
        assert strategy.codec is not None
        self._codec = strategy.codec
        self._row_values = math.lcm(self._codec.block, ROW_VALUES)
        self._row_bytes = self._codec.packet_bytes(self._row_values)
        self._header_bytes = self._codec.header_bytes(self._row_values)
        size = self._layout.size
        self._part_rows = -(-size // (self._row_values * len(self._members)))
        self._has_feedback = isinstance(strategy.pack, ErrorFeedback)
        if self._has_feedback:
            self._next_residual_N = self._take("residual")
        self._has_parts = len(self._members) > MAX_GATHERING_AGENTS
        if self._has_parts:
            part_size = self._part_rows * self._row_values
            start = min(size, self._members.index(self._name) * part_size)
            self._part = slice(start, min(size, start + part_size))
            self._next_error_P = self._take("error", self._part.stop - start)
            *earlier, error_N, momentum_N = self._memory
            if error_N is None:
                error_N = self._vectors.take("", size, self._global_N.dtype)
                self._vectors.run(error_N.zero_)
            self._error_N: Tensor = error_N  # of the second encoding, as in `reduce_in_parts`
            self._next_memory = self._memory = (*earlier, error_N, momentum_N)

    def encode(self, has_steps: bool) -> bool:
        self._payload = self._zero_rows(self._part_rows * len(self._members))

        def encode_slab(where: slice) -> None:
            into_N = self._next_residual_N if self._has_feedback else self.next_global_N
            wanted_S = torch.sub(self._global_N[where], self._sent_N[where], out=into_N[where])
            self._sizes.append(largest_value(wanted_S))
            if self._has_feedback:
                wanted_S.add_(self._memory[1][0][where])
            self._encode_rows(wanted_S, self._payload[self._rows(where)], self._has_feedback)

        try:
            self._for_slabs(encode_slab, self._layout.size if has_steps else 0)
        except TrainingError:
            self._payload.zero_()
            return False
        return True

    def average(self, weights: Mapping[str, float]) -> Collective[None]:
        num = len(self._members)
        total = math.fsum(weights.values())
        shares = [weights[name] / total for name in self._members]
        shares_M = torch.tensor(shares, dtype=self._global_N.dtype)
        if self._has_parts:
            packets = yield AllToAll(self._payload.view(num, -1).unbind())
            rows_MRY = torch.stack(packets).view(num, -1, self._row_bytes)
            mean_of = partial(self._mean_of_parts, rows_MRY, shares_M)
            packets = yield AllGather(self._encode_part(mean_of).view(-1))
            self._take_outer_step(partial(self._decode, torch.cat(packets)))
        else:
            packets = yield AllGather(self._payload.view(-1))
            self._take_outer_step(partial(self._mean_of_whole, packets, shares_M.tolist()))
        if self._has_feedback and weights[self._name] and not self._is_discarded:
            self._spare["residual"], codec_memory = self._memory[1]
            timed, _, *later = self._next_memory
            self._next_memory = (timed, (self._next_residual_N, codec_memory), *later)

    def commit(self, member: GroupMember, keeps_steps: bool) -> None:
        if self.is_averaged and self._has_parts:
            self._vectors.run(lambda: self._error_N[self._part].copy_(self._next_error_P))
        super().commit(member, keeps_steps)

    def _mean_of_parts(self, rows_MRY: Tensor, shares_M: Tensor, where: slice) -> Tensor:
        values_MS = self._decode_rows(rows_MRY, where)
        return values_MS.mul_(to_device(shares_M, values_MS.device)[:, None]).sum(0)

    def _mean_of_whole(
        self, packets: Sequence[Tensor], shares: Sequence[float], where: slice
    ) -> Tensor:
        """Decode whole packets one by one, because stacking them would copy them all."""
        pairs = zip(packets, shares, strict=True)
        return reduce(Tensor.add_, (self._decode(each, where).mul_(share) for each, share in pairs))

    def _encode_part(self, mean_of: Callable[[slice], Tensor]) -> Tensor:
        wanted_P = self._next_error_P
        rows_RY = self._zero_rows(self._part_rows)

        def add_error(where: slice) -> None:
            torch.add(mean_of(where), self._error_N[self._part][where], out=wanted_P[where])

        def encode_slab(where: slice) -> None:
            self._encode_rows(wanted_P[where], rows_RY[self._rows(where)], leaves_error=True)

        self._for_slabs(add_error, len(wanted_P), depth=len(self._members))
        self._for_slabs(encode_slab, len(wanted_P))
        return rows_RY

    def _zero_rows(self, num: int) -> Tensor:
        return torch.zeros((num, self._row_bytes), dtype=torch.uint8, device=CPU)

    def _rows(self, where: slice) -> slice:
        return slice(where.start // self._row_values, -(-where.stop // self._row_values))

    def _encode_rows(self, values_S: Tensor, into_RY: Tensor, leaves_error: bool) -> None:
        """Encode values into main memory. With `leaves_error`, subtract what was encoded."""
        num_rows = len(into_RY)
        padded_S = values_S
        if num_missing := num_rows * self._row_values - len(values_S):
            padded_S = torch.nn.functional.pad(values_S, (0, num_missing))
        packet = self._codec.encode(padded_S, self._ctx)
        scales, codes = packet.cpu().tensor_split([num_rows * self._header_bytes])
        into_RY[:, : self._header_bytes] = scales.view(num_rows, self._header_bytes)
        into_RY[:, self._header_bytes :] = codes.view(num_rows, -1)
        if leaves_error:
            values_S.sub_(self._codec.decode(packet, padded_S, self._ctx)[: len(values_S)])

    def _decode(self, packet: Tensor, where: slice) -> Tensor:
        return self._decode_rows(packet.view(1, -1, self._row_bytes), where)[0]

    def _decode_rows(self, rows_MRY: Tensor, where: slice) -> Tensor:
        """Decode the same values of M packets in main memory, into the shape (M, S)."""
        rows_MRY = rows_MRY[:, self._rows(where)]
        num, num_rows, _ = rows_MRY.shape
        sections = rows_MRY.tensor_split([self._header_bytes], dim=2)
        packet = torch.cat([each.flatten() for each in sections])
        like = self._global_N[:1].expand(num * num_rows * self._row_values)
        values_MS = self._codec.decode(packet, like, self._ctx).view(num, -1)
        return values_MS[:, : where.stop - where.start]


def _products(own_S: Tensor, agreed_S: Tensor) -> Tensor:
    return torch.stack([own_S.dot(own_S), agreed_S.dot(agreed_S), own_S.dot(agreed_S)])
