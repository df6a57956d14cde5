"""Splits the layers of a sequential model into pipeline stages for unequal devices and links.

With w a layer's fraction of the work, m micro-batches of b samples, and stages s = 1..P:

    stage_s      = Σ w · (a + c · b) over the stage's layers
    hand_over_s  = 2 · (link latency + b · sent_bytes / bytes_per_s), for activations and gradients
    latency_s    = Σ stage_s + Σ hand_over_s
    bottleneck_s = the longest stage or one-way transfer
    step_s       = latency_s + (m − 1) · max(bottleneck_s, latency_s / P)
    held_bytes   = 4 · num_bytes + b · kept_bytes · min(m, P − s + 1)

The search is a dynamic program over (set of devices, first device, first layer). It runs from the
last stage to the first, so that the number of devices so far equals the micro-batches that a stage
keeps. Importing this module loads numpy.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise

import numpy as np
from numpy.typing import NDArray

from coterie.errors import JobError
from coterie.planner.partition.batch_shares import batch_s, check_times
from coterie.world import Layer, World

MAX_DEVICES = 10  # the table doubles with each
TRAINING_MEMORY_FACTOR = 4  # parameters, gradients and two values of the optimizer
ROUNDING = 1e-9
BOUND_GROWTH = 1.05  # also bounds the ratio of the result to the optimum

Floats = NDArray[np.float64]


@dataclass(frozen=True)
class PipelineSplit:
    """The layers of each device, with the predicted times."""

    devices: tuple[str, ...]  # in the order of their stages
    stages: tuple[tuple[str, ...], ...]  # the layers of each
    num_micro_batches: int
    latency_s: float  # of one micro-batch through all stages and hand-overs
    bottleneck_s: float  # of the longest stage, or hand-over in one direction

    @property
    def cuts(self) -> tuple[str, ...]:
        """The first layer of each stage after the first."""
        return tuple(stage[0] for stage in self.stages[1:])

    @property
    def step_s(self) -> float:
        """The seconds of a step on the whole batch."""
        return batch_s(self.latency_s, self.bottleneck_s, len(self.stages), self.num_micro_batches)


def quickest_split(
    world: World,
    num_micro_batches: int = 4,
    memory_bytes: Mapping[str, float] | None = None,
    min_stages: int = 1,
) -> PipelineSplit:
    """Find the split with the shortest step time, to within 5%.

    At least `min_stages` devices get a stage, and only the ten fastest are considered.
    `memory_bytes` limits the devices that it names. As in Alpa (Zheng et al. 2022), the latency is
    minimised under an increasing bound on the bottleneck. Raises JobError if no split fits into
    memory, or if a needed link is missing.

    >>> from coterie.world import Device, Link
    >>> laptop, phone = Device("laptop", 0.0, 0.01, 64), Device("phone", 0.0, 0.03, 64)
    >>> layers = tuple(Layer(name, 1.0, 1_000, 100, 100) for name in "0123")
    >>> world = World((laptop, phone), (Link("laptop", "phone", 0.0, 1e6),), 8, 100, chain=layers)
    >>> quickest_split(world).stages, quickest_split(world, num_micro_batches=1).stages
    ((('0', '1', '2'), ('3',)), (('0', '1', '2', '3'),))
    """
    table, bounds_s = _search_splits(world, num_micro_batches, memory_bytes or {}, min_stages)
    bound_s = bounds_s[0]
    best = _quicker(table.best_split(bounds_s[0]), table.best_split(bounds_s[-1]))
    min_latency_s = table.min_latency_s(bounds_s[-1])
    while (
        min_latency_s + (best.num_micro_batches - 1) * bound_s < best.step_s
        and bound_s < bounds_s[-1]
    ):
        bound_s = min(BOUND_GROWTH * bound_s, bounds_s[-1])
        best = _quicker(best, table.best_split(bound_s))
    return best


def _quicker(balanced: PipelineSplit, other: PipelineSplit) -> PipelineSplit:
    """Return the split with the shorter step, preferring the more balanced one in a tie."""
    return other if other.step_s < (1 - ROUNDING) * balanced.step_s else balanced


def _search_splits(
    world: World, num_micro_batches: int, memory_bytes: Mapping[str, float], min_stages: int
) -> tuple[_SplitTable, list[float]]:
    """Build the table, and list the feasible bottleneck times in ascending order."""
    _check(world, num_micro_batches, memory_bytes)
    num_used = min(num_micro_batches, world.batch)  # each needs at least one sample
    table = _SplitTable(world, num_used, memory_bytes, min_stages)
    bounds_s = table.possible_bounds_s()
    if not bounds_s or not table.has_split(bounds_s[-1]):
        raise JobError(_no_split_reason(world, num_micro_batches, memory_bytes))
    return table, bounds_s[bisect_left(bounds_s, True, key=table.has_split) :]


class _SplitTable:
    """The table of the dynamic program.

    Entry [mask, d, p] is the shortest latency of the layers from p on, on the devices in a bit
    mask, with d first. A device's matrices are indexed by the first layer of its stage and the
    first layer after it.
    """

    def __init__(
        self,
        world: World,
        num_micro_batches: int,
        memory_bytes: Mapping[str, float],
        min_stages: int,
    ) -> None:
        devices = sorted(world.devices, key=lambda d: (d.step_s(world.batch), d.name))
        self._devices = devices[:MAX_DEVICES]
        self._layers = world.chain
        self._num_micro_batches = num_micro_batches
        num_samples = math.ceil(world.batch / num_micro_batches)
        work = np.array([layer.per_sample_s for layer in world.chain])
        whole_model_s = np.array([device.step_s(num_samples) for device in self._devices])
        work_fractions = _range_sums(work / work.sum())
        self._stage_s: Floats = whole_model_s[:, None, None] * work_fractions
        layer_bytes = np.array([training_bytes(layer) for layer in world.chain], np.float64)
        self._fixed_bytes = _range_sums(layer_bytes)
        self._kept_bytes = (
            _range_sums(np.array([each.kept_bytes for each in world.chain])) * num_samples
        )
        capacity_bytes = [memory_bytes.get(device.name, math.inf) for device in self._devices]
        self._capacity_bytes = np.array(capacity_bytes)[:, None, None]
        num_stages = np.array([mask.bit_count() for mask in range(1 << len(self._devices))])
        self._has_min_stages = num_stages >= min_stages
        self._num_used = [num_stages == num for num in range(1, len(self._devices) + 1)]
        self._hand_over_s = self._hand_over_times_s(world, num_samples)
        stage_counts = range(1, len(self._devices) + 1)
        self._fitting_stages_s = [self._fitting_stage_s(num_stages) for num_stages in stage_counts]
        self._other_masks = [
            self._masks_of_others(num_others) for num_others in range(len(self._devices))
        ]
        self._table_s: Floats = np.empty(0)

    def _masks_of_others(self, num_others: int) -> list[NDArray[np.int64]]:
        """Return, for each device, all masks of `num_others` other devices."""
        masks = np.arange(1 << len(self._devices))
        used = (masks[:, None] >> np.arange(len(self._devices)) & 1).astype(bool)
        has_num_others = used.sum(axis=1) == num_others
        return [masks[has_num_others & ~used[:, device]] for device in range(len(self._devices))]

    def _hand_over_times_s(self, world: World, num_samples: int) -> Floats:
        """Return the transfer time before each layer for each pair, or inf without a link."""
        names = [device.name for device in self._devices]
        times_s = np.full((len(names), len(names), len(self._layers)), math.inf)
        sent_bytes = num_samples * np.array([layer.sent_bytes for layer in self._layers[:-1]])
        for link in world.links:
            if link.joins(frozenset(names)) and link.bytes_per_s > 0:
                a, b = names.index(link.a), names.index(link.b)
                times_s[a, b, 1:] = 2 * (link.latency_s + sent_bytes / link.bytes_per_s)
                times_s[b, a, 1:] = times_s[a, b, 1:]
        return times_s

    def possible_bounds_s(self) -> list[float]:
        """Return all possible bottleneck times in ascending order."""
        one_way_s = self._hand_over_s.ravel() / 2
        times_s = np.concatenate([self._fitting_stages_s[0].ravel(), one_way_s])
        return [float(bound_s) for bound_s in np.unique(times_s[np.isfinite(times_s)])]

    def _fitting_stage_s(self, num_stages: int) -> Floats:
        """Return each range of layers' time as the first of `num_stages`, or inf if too large."""
        num_kept = min(self._num_micro_batches, num_stages)
        fits = self._fixed_bytes + num_kept * self._kept_bytes <= self._capacity_bytes
        return np.where(fits, self._stage_s, math.inf)

    def has_split(self, bound_s: float) -> bool:
        """Return whether some split has no stage or transfer longer than the bound."""
        return math.isfinite(self.min_latency_s(bound_s))

    def min_latency_s(self, bound_s: float) -> float:
        """Return the shortest latency within the bound, or inf if there is no split."""
        self._fill_table(bound_s)
        return float(self._table_s[self._has_min_stages, :, 0].min(initial=math.inf))

    def _fill_table(self, bound_s: float) -> None:
        """Fill the table in order of increasing number of devices."""
        num_devices = len(self._devices)
        num_layers = len(self._layers)
        hand_over_s = _bounded(2 * bound_s, self._hand_over_s)
        self._table_s = np.full((1 << num_devices, num_devices, num_layers), math.inf)
        for fitting, others_by_device in zip(
            self._fitting_stages_s, self._other_masks, strict=True
        ):
            stages = _bounded(bound_s, fitting)
            for device, others in enumerate(others_by_device):
                if not others[0]:
                    self._table_s[1 << device, device] = stages[device, :, num_layers]
                    continue
                remaining_s = (self._table_s[others] + hand_over_s[device]).min(axis=1)
                is_reachable = np.isfinite(remaining_s).any(axis=1)
                total_s = remaining_s[is_reachable, None, :] + stages[device, :, :num_layers]
                self._table_s[others[is_reachable] | 1 << device, device] = total_s.min(axis=2)

    def best_split(self, bound_s: float) -> PipelineSplit:
        """Backtrack through the table to the fastest split within the bound."""
        self._fill_table(bound_s)
        latencies_s = np.where(self._has_min_stages, self._table_s[:, :, 0].min(axis=1), math.inf)
        shortest = [
            int(np.argmin(np.where(used, latencies_s, math.inf))) for used in self._num_used
        ]
        mask = min(
            (each for each in shortest if math.isfinite(latencies_s[each])),
            key=lambda each: batch_s(
                float(latencies_s[each]), bound_s, each.bit_count(), self._num_micro_batches
            ),
        )
        latency_s = float(latencies_s[mask])
        device = int(np.argmin(self._table_s[mask, :, 0]))
        order = [device]
        starts = [0]
        times_s = []
        while mask != 1 << device:
            mask, stages = mask ^ (1 << device), self._fitting_stages_s[mask.bit_count() - 1]
            stage_s = _bounded(bound_s, stages[device, starts[-1], :-1])
            hand_over_s = _bounded(2 * bound_s, self._hand_over_s[device])
            remaining_s = stage_s + hand_over_s + self._table_s[mask]
            next_device, start = map(
                int, np.unravel_index(np.argmin(remaining_s), remaining_s.shape)
            )
            times_s += [float(stage_s[start]), float(hand_over_s[next_device, start]) / 2]
            device = next_device
            order.append(device)
            starts.append(start)
        times_s.append(float(self._stage_s[device, starts[-1], -1]))
        names = [layer.name for layer in self._layers]
        return PipelineSplit(
            devices=tuple(self._devices[each].name for each in order),
            stages=tuple(tuple(names[a:b]) for a, b in pairwise([*starts, len(names)])),
            num_micro_batches=self._num_micro_batches,
            latency_s=latency_s,
            bottleneck_s=max(times_s),
        )


def training_bytes(layer: Layer) -> int:
    """Return the memory of a layer's parameters, gradients and optimizer state.

    >>> training_bytes(Layer("0", 1.0, 1_000, 0, 0))
    4000
    """
    return TRAINING_MEMORY_FACTOR * layer.num_bytes


def _range_sums(values: Floats) -> Floats:
    """Return the sum of values[p:q] for every p < q, and inf elsewhere."""
    prefix_sums = np.concatenate([[0.0], np.cumsum(values)])
    sums = prefix_sums[None, :] - prefix_sums[:-1, None]
    return np.where(np.arange(len(prefix_sums)) > np.arange(len(values))[:, None], sums, math.inf)


def _bounded(bound_s: float, times_s: Floats) -> Floats:
    return np.where(times_s <= bound_s, times_s, math.inf)


def _check(world: World, micro_batches: int, memory_bytes: Mapping[str, float]) -> None:
    if not world.devices:
        raise JobError("There is no device to hold the model. Add one.")
    if not world.chain:
        raise JobError(
            "The model cannot be split into layers. Use an nn.Sequential, or train without a "
            "pipeline."
        )
    if micro_batches < 1 or world.batch < 1:
        raise JobError(
            f"A batch of {world.batch} cannot be split into {micro_batches} micro-batches. Both "
            "must be at least 1."
        )
    for device in world.devices:
        check_times(device)
    for name, num_bytes in memory_bytes.items():
        if not num_bytes >= 0:
            raise JobError(
                f"The memory of {name!r} is invalid: {num_bytes} bytes. Measure it again."
            )
    for layer in world.chain:
        _check_layer(layer)
    if not sum(layer.per_sample_s for layer in world.chain) > 0:
        raise JobError("All layers were timed at 0 s. Time them again.")


def _check_layer(layer: Layer) -> None:
    figures = (layer.per_sample_s, layer.num_bytes, layer.kept_bytes, layer.sent_bytes)
    if not all(math.isfinite(figure) and figure >= 0 for figure in figures):
        raise JobError(
            f"The measurements of layer {layer.name!r} must be finite and not negative, but are "
            f"{figures}. Measure it again."
        )


def _no_split_reason(world: World, micro_batches: int, memory_bytes: Mapping[str, float]) -> str:
    """Explain whether a layer is too large, the model is too large, or a link is missing."""
    num_samples = math.ceil(world.batch / micro_batches)
    capacity_mb = {d.name: memory_bytes.get(d.name, math.inf) / 1e6 for d in world.devices}
    needed_mb = {
        each.name: (training_bytes(each) + num_samples * each.kept_bytes) / 1e6
        for each in world.chain
    }
    device, layer = (max(sizes, key=sizes.__getitem__) for sizes in (capacity_mb, needed_mb))
    if needed_mb[layer] > capacity_mb[device]:
        return (
            f"Layer {layer!r} needs {needed_mb[layer]:,.1f} MB with its optimizer state and one "
            f"micro-batch, but the largest device, {device}, has {capacity_mb[device]:,.1f} MB. "
            f"{_MEMORY_ADVICE}"
        )
    total_mb = sum(needed_mb.values())
    total_capacity_mb = sum(capacity_mb.values())
    if total_mb > total_capacity_mb:
        return (
            f"The model needs {total_mb:,.1f} MB with its optimizer state and one micro-batch, "
            f"but the devices have {total_capacity_mb:,.1f} MB together. {_MEMORY_ADVICE}"
        )
    if missing := _unlinked_pair(world):
        return (
            "No linked devices can hold the stages, and there is no link between "
            f"{' and '.join(missing)}. Measure the links again, or add memory."
        )
    return f"No split into consecutive layers fits into the devices' memory. {_MEMORY_ADVICE}"


_MEMORY_ADVICE = "Lower the batch size, use more micro-batches, or add a device."


def _unlinked_pair(world: World) -> Sequence[str]:
    linked = {frozenset((link.a, link.b)) for link in world.links if link.bytes_per_s > 0}
    names = sorted(device.name for device in world.devices)
    pairs = ((a, b) for i, a in enumerate(names) for b in names[i + 1 :])
    return next((pair for pair in pairs if frozenset(pair) not in linked), ())
