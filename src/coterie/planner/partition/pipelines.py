"""Offers pipeline strategies to the planner, and predicts their step time and memory.

A single pipeline takes each step on the whole batch, as one machine would. Its agents synchronise
only so that each has the whole model again, so local steps cost no progress. Stages exchange
activations and their gradients instead of the gradients of all parameters.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import lru_cache
from itertools import pairwise
from typing import TYPE_CHECKING

from coterie.errors import JobError
from coterie.planner.partition.batch_shares import batch_s, check_times
from coterie.sync.exchange import Reduce
from coterie.sync.groups import Pipeline
from coterie.sync.outer_optimizers import Outer
from coterie.sync.strategy import Strategy, chain
from coterie.sync.transforms import Every
from coterie.types import BYTES_PER_VALUE, Layout
from coterie.world import Layer, World

if TYPE_CHECKING:
    from coterie.planner.partition.pipeline_split import PipelineSplit

MICRO_BATCH_COUNTS = (4, 16)  # fewer have less overhead, and more have smaller bubbles
LOCAL_STEP_COUNTS = (8, 64, 512, 4096)  # limited by an epoch
MAX_SPLIT_DEVICES = 6  # only the fastest are considered, so that planning takes milliseconds
# Full-size vectors beside a stage: the model, global parameters, update and exchange buffer.
NUM_EXTRA_VECTORS = 4


def pipeline_candidates(world: World, layout: Layout) -> dict[Strategy, dict[str, int]]:
    """Return strategies with the fastest pipeline, each with its devices' shares.

    The result is empty if the model is not sequential, or if no two linked devices can hold it.

    >>> from coterie.world import Device, Layer, Link
    >>> devices = tuple(Device(name, 0.0, 0.01, 64) for name in "ab")
    >>> layers = tuple(Layer(name, 1.0, 1_000, 100, 100) for name in "0123")
    >>> world = World(devices, (Link("a", "b", 0.0, 1e6),), 8, 64, chain=layers)
    >>> pipeline_candidates(world, Layout(("w",), ((1_000,),)))
    {chain(Every(8), Pipeline(('2',), crew=('a', 'b')), Reduce(), Outer(1.0)): {'a': 4, 'b': 4}}
    """
    quickest = _quickest_split(_fastest_subset(world), BYTES_PER_VALUE * layout.size)
    if quickest is None:
        return {}
    steps_per_epoch = math.ceil(world.num_train / world.batch)
    pipeline = Pipeline(
        quickest.cuts, micro_batches=quickest.num_micro_batches, crew=quickest.devices
    )
    step_counts = dict.fromkeys(min(num_steps, steps_per_epoch) for num_steps in LOCAL_STEP_COUNTS)
    shares = pipeline_shares(world.batch, quickest.devices)
    return {
        chain(Every(num_steps), pipeline, Reduce(), Outer(1.0)): shares for num_steps in step_counts
    }


def pipeline_shares(total: int, members: tuple[str, ...]) -> dict[str, int]:
    """Divide a batch evenly, since every sample passes through every stage.

    >>> pipeline_shares(8, ("c", "a", "b"))
    {'c': 3, 'a': 3, 'b': 2}
    """
    base, remainder = divmod(total, len(members))
    return {name: base + (index < remainder) for index, name in enumerate(members)}


def cuts_of(strategy: Strategy | None) -> tuple[str, ...]:
    """Return the first module of each later pipeline stage, or () if there is no pipeline.

    >>> from coterie.sync import parse
    >>> cuts_of(parse('pipeline(8, ("2",))')), cuts_of(parse("all-reduce"))
    (('2',), ())
    """
    worker_grouping = strategy.worker_grouping if strategy else None
    return worker_grouping.cuts if isinstance(worker_grouping, Pipeline) else ()


def pipeline_step_s(pipeline: object, shares: Mapping[str, int], world: World) -> float | None:
    """Predict the seconds of a step through a strategy's slowest pipeline.

    Returns None without a pipeline, with too few agents for one, or if the layers were not
    measured.
    """
    if not isinstance(pipeline, Pipeline) or not _can_predict(pipeline, len(shares), world):
        return None
    groups = {pipeline.pipeline_of(name, tuple(shares)) for name in shares}
    return max(
        _group_step_s(pipeline, group, sum(shares[name] for name in sources), world)
        for group, sources in groups
    )


def pipeline_times_s(
    pipeline: object, worker_group: tuple[str, ...], name: str, batch: int, world: World
) -> tuple[float, float] | None:
    """Predict the seconds of a batch in a pipeline, and the part in which `name` computes.

    Returns None without a pipeline, or if the layers were not measured.

    >>> from coterie.world import Device, Layer, Link
    >>> layers = tuple(Layer(name, 1.0, 1_000, 100, 100) for name in "0123")
    >>> devices = Device("a", 0.0, 0.01, 64), Device("b", 0.0, 0.01, 64)
    >>> world = World(devices, (Link("a", "b", 0.0, 1e9),), 8, 64, chain=layers)
    >>> pipeline = Pipeline(("1",), crew=("a", "b"))
    >>> [round(seconds, 3) for seconds in pipeline_times_s(pipeline, ("a", "b"), "b", 8, world)]
    [0.065, 0.06]
    """
    if not isinstance(pipeline, Pipeline) or not _has_layers(world, pipeline):
        return None
    num_micro_batches = max(1, min(pipeline.micro_batches, batch))
    num_samples = math.ceil(batch / num_micro_batches)
    stage_times_s = [*_stage_times_s(pipeline, worker_group, num_samples, world)][::2]
    own_s = num_micro_batches * stage_times_s[worker_group.index(name)]
    return _group_step_s(pipeline, worker_group, batch, world), own_s


def is_single_pipeline(pipeline: object, members: tuple[str, ...]) -> bool:
    """Return whether the agents form one pipeline, so that each step sees the whole batch.

    >>> [is_single_pipeline(Pipeline(("2",)), tuple(members)) for members in ("abc", "abcd")]
    [True, False]
    """
    return (
        isinstance(pipeline, Pipeline)
        and pipeline.min_members <= len(members) < 2 * pipeline.min_members
    )


def fits_in_memory(
    pipeline: object, shares: Mapping[str, int], world: World, layout: Layout
) -> bool:
    """Return whether every agent has memory for its stage. Unmeasured layers count as too large.

    >>> from coterie.world import Device
    >>> layers = tuple(Layer(name, 1.0, 1_000, 100, 100) for name in "0123")
    >>> devices = tuple(Device(name, 0.0, 0.01, 2, memory_bytes=26_000) for name in "ab")
    >>> world, layout = World(devices, (), 8, 64, chain=layers), Layout(("w",), ((1_000,),))
    >>> [fits_in_memory(Pipeline((at,)), {"a": 4, "b": 4}, world, layout) for at in "23"]
    [True, False]
    """
    if not isinstance(pipeline, Pipeline) or not _can_predict(pipeline, len(shares), world):
        return False
    reserved_bytes = NUM_EXTRA_VECTORS * BYTES_PER_VALUE * layout.size
    for group, sources in {pipeline.pipeline_of(name, tuple(shares)) for name in shares}:
        batch = sum(shares[name] for name in sources)
        for name, stage_bytes in _stage_bytes(pipeline, group, batch, world):
            capacity_bytes = world.device(name).memory_bytes
            if capacity_bytes is not None and reserved_bytes + stage_bytes > capacity_bytes:
                return False
    return True


def _stage_bytes(
    pipeline: Pipeline, group: tuple[str, ...], batch: int, world: World
) -> Iterator[tuple[str, float]]:
    """Yield each device with the memory of its stage, including its waiting micro-batches."""
    from coterie.planner.partition.pipeline_split import training_bytes  # loads numpy

    num_micro_batches = max(1, min(pipeline.micro_batches, batch))
    num_samples = math.ceil(batch / num_micro_batches)
    stages = zip(group, _layers_by_stage(pipeline, world), strict=True)
    for index, (name, layers) in enumerate(stages):
        num_kept = min(num_micro_batches, len(group) - index) * num_samples
        yield name, math.fsum(training_bytes(each) + num_kept * each.kept_bytes for each in layers)


def explain_stages(pipeline: Pipeline, world: World) -> str:
    """Describe which agent holds which layers, and how much data the stages exchange.

    >>> from coterie.world import Layer
    >>> layers = tuple(Layer(name, 1.0, 250_000, 100, 512) for name in "0123")
    >>> explain_stages(Pipeline(("2",), crew=("a", "b")), World((), (), 8, 64, chain=layers))[:36]
    "Stages: a before '2', b from '2' on."
    """
    sent = {next_layer.name: layer.sent_bytes for layer, next_layer in pairwise(world.chain)}
    first, *others = pipeline.crew
    listed = [f"{first} before {pipeline.cuts[0]!r}"]
    listed += [f"{name} from {cut!r} on" for name, cut in zip(others, pipeline.cuts, strict=False)]
    max_sent_bytes = max(sent.get(cut, 0.0) for cut in pipeline.cuts)
    total_bytes = sum(layer.num_bytes for layer in world.chain)
    return (
        f"Stages: {', '.join(listed)}. They exchange {max_sent_bytes / 1e3:,.1f} kB per sample in "
        f"each direction, instead of {total_bytes / 1e3:,.0f} kB of gradients per step. The "
        "prediction assumes that the stages do not slow each other down."
    )


def _fastest_subset(world: World) -> World:
    """Return the fastest devices, with irrelevant fields cleared to make a stable cache key."""
    fastest = sorted(world.devices, key=lambda d: (d.per_sample_s, d.name))[:MAX_SPLIT_DEVICES]
    subset = world.subset(tuple(device.name for device in fastest))
    return replace(subset, num_train=0, meeting_s=0.0)


@lru_cache(maxsize=8)
def _quickest_split(world: World, model_bytes: int) -> PipelineSplit | None:
    """Return the fastest split with at least two stages, over all micro-batch counts."""
    if len(world.devices) < 2 or len(world.chain) < 2 or world.batch < len(world.devices):
        return None
    splits = list(_possible_splits(world, NUM_EXTRA_VECTORS * model_bytes))
    return min(splits, key=lambda each: each.step_s, default=None)


def _possible_splits(world: World, reserved_bytes: int) -> Iterator[PipelineSplit]:
    from coterie.planner.partition.pipeline_split import quickest_split  # loads numpy

    memory_bytes = {d.name: d.memory_bytes for d in world.devices if d.memory_bytes is not None}
    capacity_bytes = {
        name: max(0, num_bytes - reserved_bytes) for name, num_bytes in memory_bytes.items()
    }
    for num_micro_batches in MICRO_BATCH_COUNTS:
        if num_micro_batches > world.batch:
            continue
        try:
            yield quickest_split(world, num_micro_batches, capacity_bytes, min_stages=2)
        except JobError:  # there is no such split, and the user did not ask for one
            continue


def _can_predict(pipeline: Pipeline, num_agents: int, world: World) -> bool:
    return num_agents >= pipeline.min_members and _has_layers(world, pipeline)


def _has_layers(world: World, pipeline: Pipeline) -> bool:
    """Return whether the layers at which the pipeline's stages begin were measured."""
    return {layer.name for layer in world.chain}.issuperset(pipeline.cuts)


def _layers_by_stage(pipeline: Pipeline, world: World) -> list[tuple[Layer, ...]]:
    names = [layer.name for layer in world.chain]
    starts = [0, *map(names.index, pipeline.cuts), len(names)]
    return [world.chain[start:end] for start, end in pairwise(starts)]


def _group_step_s(
    pipeline: Pipeline, worker_group: tuple[str, ...], batch: int, world: World
) -> float:
    num_micro_batches = max(1, min(pipeline.micro_batches, batch))
    times_s = [*_stage_times_s(pipeline, worker_group, math.ceil(batch / num_micro_batches), world)]
    longest_s = max(*times_s[::2], *(hand_over_s / 2 for hand_over_s in times_s[1::2]))
    return batch_s(math.fsum(times_s), longest_s, len(worker_group), num_micro_batches)


def _stage_times_s(
    pipeline: Pipeline, worker_group: tuple[str, ...], num_samples: int, world: World
) -> Iterator[float]:
    """Yield the seconds of each stage on a micro-batch, and of each transfer in between."""
    work = math.fsum(layer.per_sample_s for layer in world.chain)
    links = {frozenset((link.a, link.b)): link for link in world.links if link.bytes_per_s > 0}
    for index, (name, layers) in enumerate(
        zip(worker_group, _layers_by_stage(pipeline, world), strict=True)
    ):
        device = world.device(name)
        check_times(device)
        work_fraction = math.fsum(layer.per_sample_s for layer in layers) / work
        yield work_fraction * device.step_s(num_samples)
        if index + 1 < len(worker_group):
            link = links.get(frozenset((name, worker_group[index + 1])))
            sent_bytes = num_samples * layers[-1].sent_bytes
            bytes_s = sent_bytes / link.bytes_per_s if link else math.inf
            yield 2 * ((link.latency_s if link else 0.0) + bytes_s)
