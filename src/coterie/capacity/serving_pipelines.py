"""Assigns a served model's layers to machines, based on measurements on those machines.

Data between two stages takes their direct link, or else crosses both of their links to the server.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import combinations, pairwise

from coterie.capacity.serving_plan import plan_serving
from coterie.config.cluster import Cluster, ClusterLinks, MachineSpec, PairLinkSpec, RequestStream
from coterie.errors import JobError
from coterie.machine.limits.resources import MEMORY_FRACTION
from coterie.model_split import DirectLink
from coterie.planner.partition.pipeline_split import TRAINING_MEMORY_FACTOR, quickest_split
from coterie.runs.log.event_text import format_duration
from coterie.split.planning.plan import MIN_GAIN_OF_CHANGE
from coterie.split.planning.routes import CALL_S
from coterie.world import Device, Layer, Link, World


@dataclass(frozen=True)
class MeasuredMachine:
    """A machine's measurements, including its link to the server."""

    name: str
    free_bytes: float
    layers_s: tuple[float, ...]  # for one sample; 0 for a layer that it cannot hold
    latency_s: float
    bytes_per_s: float
    direct_links: tuple[DirectLink, ...] = ()

    def describe(self) -> str:
        """Describe the measurements in one line.

        >>> MeasuredMachine("pi", 2e9, (0.25, 0.0), 0.02, 1e6).describe()
        '2,000 MB free, 250 ms for 1 of 2 layers, 8 Mbit/s, 20.0 ms away'
        """
        return (
            f"{self.free_bytes / 1e6:,.0f} MB free, {format_duration(sum(self.layers_s))} for "
            f"{sum(map(bool, self.layers_s))} of {len(self.layers_s)} layers, "
            f"{8e-6 * self.bytes_per_s:,.0f} Mbit/s, {format_duration(self.latency_s)} away"
        )


@dataclass(frozen=True)
class PipelinePlan:
    """The machines that hold a model together in the order of their stages, or a single machine."""

    machines: tuple[str, ...]
    stages: tuple[tuple[str, ...], ...]  # the layers of each
    reason: str = field(default="", compare=False)
    direct_pairs: tuple[tuple[str, str], ...] = field(default=(), compare=False)

    @property
    def name(self) -> str:
        """The pipeline's name in the list of replicas."""
        return "+".join(self.machines)

    def describe(self) -> str:
        """Describe which machine computes which layers, and why.

        >>> PipelinePlan(("pi", "pc"), (("0",), ("2", "4")), "2 stages were requested").describe()
        "pi from '0' on, pc from '2' on; 2 stages were requested"
        """
        parts = [f"{m} from {s[0]!r} on" for m, s in zip(self.machines, self.stages, strict=True)]
        layers = ", ".join(parts) if len(parts) > 1 else "the whole model"
        routes = (f"{a} sends directly to {b}" for a, b in self.direct_pairs)
        return "; ".join([layers, self.reason, *routes])


def plan_pipelines(
    machines: Sequence[MeasuredMachine],
    chain: Sequence[Layer],
    in_bytes: float,
    num_stages: int | None,
) -> list[PipelinePlan]:
    """Form the best pipeline, and then further ones from the remaining machines.

    Without `num_stages`, the model is split where `coterie plan --serve` would split it. Raises
    JobError if no pipeline is possible.
    """
    left = sorted(machines, key=lambda machine: machine.name)
    if len(left) < (num_stages or 1):
        raise JobError(f"The model needs {num_stages or 1} or more machines, but has {len(left)}.")
    layers_s = min((each.layers_s for each in left), key=lambda times_s: times_s.count(0))
    timed = [replace(layer, per_sample_s=s) for layer, s in zip(chain, layers_s, strict=True)]
    plans: list[PipelinePlan] = []
    while len(left) >= (num_stages or 1) and all(layers_s):
        plan = _in_stages(left, timed, num_stages) if num_stages else _best(left, timed, in_bytes)
        if plan is None:
            break
        plans.append(_with_routes(plan, left))
        left = [each for each in left if each.name not in plan.machines]
    if not plans:
        sizes = ", ".join(f"{MEMORY_FRACTION * m.free_bytes / 1e6:,.0f} on {m.name}" for m in left)
        raise JobError(
            f"The model's {sum(each.num_bytes for each in chain) / 1e6:,.0f} MB do not fit in "
            f"whole layers. The available memory in MB is {sizes}."
        )
    return plans


def revise_pipelines(
    running: Sequence[PipelinePlan],
    machines: Sequence[MeasuredMachine],
    chain: Sequence[Layer],
    in_bytes: float,
    num_stages: int | None,
) -> list[PipelinePlan]:
    """Like `plan_pipelines`, but keep the running ones unless others are clearly faster.

    Replacing a pipeline pauses it, so spare machines form further ones instead.
    """
    best = plan_pipelines(machines, chain, in_bytes, num_stages)
    names = {each.name for each in machines}
    kept = [_with_routes(plan, machines) for plan in running if names.issuperset(plan.machines)]
    if not kept:
        return best
    spare = [each for each in machines if all(each.name not in plan.machines for plan in kept)]
    with suppress(JobError):
        kept += plan_pipelines(spare, chain, in_bytes, num_stages)
    new, old = (_rates_per_s(plans, machines, chain) for plans in (best, kept))
    gain = max(sum(new) / sum(old), max(new) / max(old))
    return best if gain >= MIN_GAIN_OF_CHANGE else kept


def _with_routes(plan: PipelinePlan, machines: Sequence[MeasuredMachine]) -> PipelinePlan:
    linked = {(each.name, link.peer) for each in machines for link in each.direct_links}
    pairs = tuple(pair for pair in pairwise(plan.machines) if pair in linked)
    return replace(plan, direct_pairs=pairs)


def _rates_per_s(
    plans: Sequence[PipelinePlan], machines: Sequence[MeasuredMachine], chain: Sequence[Layer]
) -> list[float]:
    """Predict the responses per second of each pipeline, with one request at a time."""
    by_name = {each.name: each for each in machines}
    numbers = {layer.name: number for number, layer in enumerate(chain)}
    rates = []
    for plan in plans:
        row = [by_name[name] for name in plan.machines]
        seconds = CALL_S * len(row) + row[0].latency_s + row[-1].latency_s
        for machine, layers in zip(row, plan.stages, strict=True):
            seconds += sum(machine.layers_s[numbers[name]] for name in layers)
        for link, layers in zip(map(_link, row, row[1:]), plan.stages, strict=False):
            seconds += link.latency_s + chain[numbers[layers[-1]]].sent_bytes / link.bytes_per_s
        rates.append(1 / seconds)
    return rates


def _in_stages(
    machines: Sequence[MeasuredMachine], chain: Sequence[Layer], num: int
) -> PipelinePlan | None:
    """Plan `num` stages on the fastest machines, or failing that on those with the most memory."""
    fastest = sorted(machines, key=lambda each: _model_s(each, chain) + 2 * each.latency_s)[:num]
    largest = sorted(machines, key=lambda each: -each.free_bytes)[:num]
    for chosen in (fastest, largest):
        devices = tuple(Device(each.name, 0.0, _model_s(each, chain)) for each in chosen)
        # Undo the training planner's factors for optimizer state and the backward transfer.
        memory = {m.name: TRAINING_MEMORY_FACTOR * MEMORY_FRACTION * m.free_bytes for m in chosen}
        links = tuple(Link(k.a, k.b, k.latency_s / 2, 2 * k.bytes_per_s) for k in _links(chosen))
        world = World(devices, links, num, 1, chain=tuple(chain))
        try:
            found = quickest_split(world, num, memory, min_stages=num)
        except JobError:
            continue
        return PipelinePlan(found.devices, found.stages, f"{num} stages were requested")
    return None


def _best(
    machines: Sequence[MeasuredMachine], chain: Sequence[Layer], in_bytes: float
) -> PipelinePlan | None:
    """Plan the single machine or the pipeline with the shortest response time."""
    model_bytes = sum(layer.num_bytes for layer in chain)
    try:
        plan = plan_serving(_as_cluster(machines, chain, in_bytes), model_bytes, chain)
    except JobError:
        return None
    whole = plan.whole
    split = plan.split
    if split is not None and plan.is_split:
        other = "unsplit, it fits on no machine"
        if whole:
            other = f"unsplit: {format_duration(whole.expected_s)}"
        return PipelinePlan(
            tuple(stage.kind for stage in split.stages),
            tuple(stage.layers for stage in split.stages),
            f"predicted {format_duration(split.expected_s)} per request ({other})",
        )
    assert whole is not None
    other = f" (split: {format_duration(split.expected_s)})" if split else ""
    return PipelinePlan(
        (max(whole.fractions, key=whole.fractions.__getitem__),),
        (tuple(layer.name for layer in chain),),
        f"predicted {format_duration(whole.expected_s)} per request{other}",
    )


def _as_cluster(
    machines: Sequence[MeasuredMachine], chain: Sequence[Layer], in_bytes: float
) -> Cluster:
    """Describe the machines as a cluster whose requests come from the server."""
    seconds = {each.name: _model_s(each, chain) for each in machines}
    server = next(name for n in range(len(seconds) + 1) if (name := f"server{n}") not in seconds)
    links = [
        *_links(machines),
        *(Link(server, m.name, m.latency_s, m.bytes_per_s) for m in machines),
    ]
    between = [
        PairLinkSpec(a=k.a, b=k.b, mbit_per_s=8e-6 * k.bytes_per_s, latency_ms=1e3 * k.latency_s)
        for k in links
    ]
    kinds = [MachineSpec(name=m.name, memory_gb=max(1, m.free_bytes) / 1e9) for m in machines]
    requests = RequestStream(
        asked_by=server, per_s=0, seconds=seconds, in_bytes=in_bytes, out_bytes=chain[-1].sent_bytes
    )
    return Cluster(
        machines=[MachineSpec(name=server), *kinds],
        links=ClusterLinks(between=between),
        requests=requests,
    )


def _links(machines: Sequence[MeasuredMachine]) -> list[Link]:
    return [_link(a, b) for a, b in combinations(machines, 2)]


def _link(a: MeasuredMachine, b: MeasuredMachine) -> Link:
    for link in a.direct_links:
        if link.peer == b.name:
            return Link(a.name, b.name, link.latency_s, link.bytes_per_s)
    bytes_per_s = 1 / (1 / a.bytes_per_s + 1 / b.bytes_per_s)
    return Link(a.name, b.name, a.latency_s + b.latency_s, bytes_per_s)


def _model_s(machine: MeasuredMachine, chain: Sequence[Layer]) -> float:
    """Extrapolate a machine's time for the whole model from the layers that it can hold."""
    all_s = [layer.per_sample_s for layer in chain]
    held_s = math.fsum(s for s, own_s in zip(all_s, machine.layers_s, strict=True) if own_s)
    return math.fsum(all_s) * (math.fsum(machine.layers_s) / held_s if held_s else 1.0)
