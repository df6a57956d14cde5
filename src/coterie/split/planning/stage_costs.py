"""Predicts the time of each possible shard on a machine, and finds the best places to cut."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise

import numpy as np

from coterie.model_split import (
    Generation,
    ModelSize,
    PlannedStage,
    Shard,
    StageMachine,
    max_in_flight,
)
from coterie.split.planning.memory import (
    SAFETY_FACTOR,
    VALUE_BYTES,
    WEIGHT_BYTES,
    Matrix,
    Shards,
    StageMode,
    Work,
    computed_bits,
    holds_integers,
    integer_bytes,
    stage_bytes,
)

EFFICIENCY = 0.8  # of a whole block, compared with its matrix products alone
CONVERSION_BYTES = 8  # of memory traffic, to turn a stored weight into float32


@dataclass(frozen=True)
class StageCosts:
    """The time and memory of every shard on one machine, in each mode (M)."""

    machine: StageMachine
    modes: Sequence[StageMode]
    seconds_MSS: Matrix  # infinite where the shard does not fit
    peak_bytes_MSS: Matrix
    copy_bytes_SS: Matrix  # for a snapshot, or 0 if no copy may be made

    @classmethod
    def of(
        cls, machine: StageMachine, shards: Shards, work: Work, num_tokens: int, num_later: int
    ) -> StageCosts:
        """Compute the costs of a micro-batch with `num_tokens`, or of one generated token."""
        modes = _modes(shards.size, work, num_tokens, num_later, machine)
        peaks = machine.base_bytes + np.stack([stage_bytes(shards, work, mode) for mode in modes])
        seconds = np.stack([_seconds(machine, shards, work, mode, num_tokens) for mode in modes])
        fits = shards.is_valid & (SAFETY_FACTOR * peaks <= machine.memory_bytes)
        return cls(
            machine, modes, np.where(fits, seconds, np.inf), peaks, _copy_bytes(shards, work)
        )

    @property
    def seconds_SS(self) -> Matrix:
        """The time of each shard in the fastest mode that fits."""
        return np.asarray(self.seconds_MSS.min(axis=0))

    def seconds(self, shard: Shard) -> float:
        """Return the time of one shard, which is infinite if it does not fit."""
        return float(self.seconds_MSS[:, shard.start, shard.stop].min())

    def stage(self, shard: Shard) -> PlannedStage:
        """Place a shard on this machine, in the fastest mode that fits."""
        best = int(self.seconds_MSS[:, shard.start, shard.stop].argmin())
        mode = self.modes[best]
        peak_bytes = self.peak_bytes_MSS[best, shard.start, shard.stop]
        copy_bytes = self.copy_bytes_SS[shard.start, shard.stop]
        has_room = SAFETY_FACTOR * (peak_bytes + copy_bytes) <= self.machine.memory_bytes
        return PlannedStage(
            self.machine.name,
            shard,
            mode.bits,
            mode.recomputes,
            int(peak_bytes + has_room * copy_bytes),
            num_in_flight=mode.num_in_flight,
            copies_state=bool(has_room and copy_bytes),
        )


def _copy_bytes(shards: Shards, work: Work) -> Matrix:
    if isinstance(work, Generation) or work.always_recomputes:
        return np.zeros_like(shards.num_blocks)
    trained_SS = shards.total("params" if work.trains_all else "adapter_params")
    saved_SS = work.saved_state_values * shards.total("compact_params")
    return VALUE_BYTES * ((1 + work.optimizer_values) * trained_SS - saved_SS)


def _modes(
    size: ModelSize, work: Work, num_tokens: int, num_later: int, machine: StageMachine
) -> list[StageMode]:
    exact_bits = 16 if size.stored_bits <= 16 else 32
    gpu_bits = computed_bits(work, machine.gpu_bits)
    if isinstance(work, Generation):
        return [StageMode(work.bits or exact_bits, gpu_bits=gpu_bits)]
    cpu_bits = work.compute_bits or machine.cpu_bits
    usual = [16] if gpu_bits == 16 else sorted({exact_bits, 32})
    choices = [32] if work.trains_all else [work.bits] if work.bits else usual
    most_tokens = max(num_tokens, work.longest_tokens)
    # With a spare micro-batch for each later stage, a stage never waits for a gradient. Among
    # equally fast modes, the first one that fits is chosen.
    spares = [1] if work.always_recomputes else [num_later, 1]
    depths = dict.fromkeys(min(max_in_flight(num_later, n), work.num_examples) for n in spares)
    return [
        StageMode(bits, recomputes, most_tokens, num_in_flight, gpu_bits, cpu_bits)
        for bits in choices
        for recomputes in ([True] if work.always_recomputes else [False, True])
        for num_in_flight in depths
    ]


def _seconds(
    machine: StageMachine, shards: Shards, work: Work, mode: StageMode, num_tokens: int
) -> Matrix:
    packed_SS = shards.total("packed_params") / np.maximum(1.0, shards.total("params"))  # fraction
    if isinstance(work, Generation):
        traffic_bytes = WEIGHT_BYTES[mode.bits] + (mode.bits < 16) * CONVERSION_BYTES
        each_SS = (1 - packed_SS) * traffic_bytes + packed_SS * (WEIGHT_BYTES[8] + CONVERSION_BYTES)
        if holds_integers(shards.size, work) and not mode.gpu_bits:  # A GPU may lack the kernel.
            each_SS = integer_bytes(shards, mode.bits) / np.maximum(1.0, shards.total("params"))
        each_s = np.maximum(each_SS / machine.read_bytes_per_s, 2 / machine.flops_per_s)
        return np.asarray(shards.total("active_params") * each_s / EFFICIENCY)
    num_passes = 2 + work.trains_all + mode.recomputes
    flops_SS = 2 * num_tokens * shards.total("active_params", work.label_fraction)
    is_exact = mode.bits >= (mode.gpu_bits or 32)
    traffic_bytes = WEIGHT_BYTES[mode.bits] if is_exact else CONVERSION_BYTES
    each_SS = (1 - packed_SS) * traffic_bytes + packed_SS * CONVERSION_BYTES
    traffic_SS = each_SS * shards.total("params")
    compute_s = flops_SS / (EFFICIENCY * machine.flops_per_s)
    return num_passes * (compute_s + traffic_SS / machine.read_bytes_per_s)


def best_shards(costs: Sequence[Matrix]) -> list[Shard] | None:
    """Cut a model so that the sum of the stages' costs is least. Return None if it is infinite."""
    total_S = costs[0][0]
    starts = []
    for cost_SS in costs[1:]:
        sums_SS = total_S[:, None] + cost_SS
        total_S = sums_SS.min(axis=0)
        starts.append(sums_SS.argmin(axis=0))
    if np.isinf(total_S[-1]):
        return None
    edges = [len(total_S) - 1]
    for start_S in reversed(starts):
        edges.insert(0, int(start_S[edges[0]]))
    spans = enumerate(pairwise([0, *edges]), start=1)
    return [Shard(start, stop, number == len(costs)) for number, (start, stop) in spans]
