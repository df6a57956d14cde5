"""Decides whether a described cluster should replicate a served model or split it into stages.

The stages of a split are queues in series. With λ requests per second, n machines for a stage of s
seconds, and transfer times c:

    expected_s = Σ 1 / (1/s − λ/n) + Σ c
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise, permutations, product
from typing import Any

from coterie.capacity.request_placement import (
    RequestPlacement,
    answer_times_s,
    describe_placement,
    place_requests,
    requests_of,
)
from coterie.config.cluster import Cluster, MachineSpec
from coterie.errors import JobError, format_size
from coterie.machine.limits.resources import MEMORY_FRACTION
from coterie.runs.log.event_text import format_duration
from coterie.world import Device, Layer, Link, World

MAX_MACHINES = 10  # candidates for a split
INPUT, PINNED_BYTES = "", 10**15  # the input as a layer that only the client can hold
MICRO_BATCH_COUNTS = (1, 4, 16)  # few favour low latency, and many favour short stages


@dataclass(frozen=True)
class ServingStage:
    """Consecutive layers, and the machines that compute them."""

    kind: str
    layers: tuple[str, ...]
    seconds: float
    num_machines: int  # identical machines that share the requests


@dataclass(frozen=True)
class ServingSplit:
    """The stages of a model, with the predicted response time."""

    stages: tuple[ServingStage, ...]
    transfer_s: float
    expected_s: float  # infinite if the machines are overloaded

    def describe(self) -> str:
        """Describe which machines compute which layers.

        >>> stages = ServingStage("camera", ("0", "1"), 0.1, 2), ServingStage("cloud", ("2",), 1, 1)
        >>> ServingSplit(stages, 0.1, 2.0).describe()
        "camera before '2', cloud from '2' on"
        """
        first, *others = self.stages
        parts = [f"{first.kind} before {others[0].layers[0]!r}"]
        return ", ".join(parts + [f"{s.kind} from {s.layers[0]!r} on" for s in others])


def capacity_bytes(machine: MachineSpec) -> float:
    """Return the memory that a machine has for a model. Unknown memory counts as unlimited."""
    return math.inf if machine.memory_gb is None else MEMORY_FRACTION * machine.memory_gb * 1e9


def best_serving_split(
    cluster: Cluster, chain: Sequence[Layer], answer_s: Mapping[str, float]
) -> ServingSplit | None:
    """Find the split with the shortest expected response time.

    `answer_s` is the whole model's inference time on each kind of machine. Returns None if the only
    kind of machine is faster with the whole model. Raises JobError if the machines cannot hold the
    model together.
    """
    from coterie.planner.partition.pipeline_split import quickest_split  # loads numpy

    world, kind_of, memory_bytes = _world_of_request(cluster, chain, answer_s)
    splits = list(_in_two_stages(cluster, chain, answer_s))
    is_possible = False
    for num_micro_batches in MICRO_BATCH_COUNTS:
        world = replace(world, batch=num_micro_batches)
        try:
            found = quickest_split(world, num_micro_batches, memory_bytes)
        except JobError:  # its message is about training
            break
        is_possible = True
        stages = [
            (kind_of[name], tuple(layer for layer in layers if layer != INPUT))
            for name, layers in zip(found.devices, found.stages, strict=True)
        ]
        computing = [(kind, layers) for kind, layers in stages if layers]
        if len(computing) > 1:
            splits.append(_evaluate(cluster, computing, chain, answer_s))
    if not splits and not is_possible:
        model_bytes = sum(layer.num_bytes for layer in chain)
        raise JobError(
            f"The model's {format_size(model_bytes, 'GB')} do not fit on these machines, even "
            "when it is split into layers. Add memory or machines."
        )
    return min(splits, key=lambda split: split.expected_s, default=None)


def _in_two_stages(
    cluster: Cluster, chain: Sequence[Layer], answer_s: Mapping[str, float]
) -> Iterator[ServingSplit]:
    """Yield every two-stage split, because the fastest path may be too narrow for all requests."""
    kinds = [kind for kind in cluster.machines if kind.name in answer_s]
    for (a, b), cut in product(permutations(kinds, 2), range(1, len(chain))):
        parts = [(a, chain[:cut]), (b, chain[cut:])]
        if all(sum(each.num_bytes for each in part) <= capacity_bytes(k) for k, part in parts):
            stages = [(kind, tuple(layer.name for layer in part)) for kind, part in parts]
            yield _evaluate(cluster, stages, chain, answer_s)


def _world_of_request(
    cluster: Cluster, chain: Sequence[Layer], answer_s: Mapping[str, float]
) -> tuple[World, dict[str, MachineSpec], dict[str, float]]:
    """Describe one client and all machines for the pipeline planner, with their kinds and memory.

    The input is modelled as a first layer that is so large that only the client can hold it. Every
    split therefore includes the transfer from the client.
    """
    from coterie.planner.partition.pipeline_split import TRAINING_MEMORY_FACTOR

    client = _client_of(cluster)
    requests = requests_of(cluster)
    others = [kind for kind in cluster.machines if kind.name in answer_s and kind is not client]
    others = sorted(others, key=lambda kind: answer_s[kind.name])[: MAX_MACHINES - 1]
    num_each = (MAX_MACHINES - 1) // max(1, len(others))
    kind_of = {client.names[0]: client}
    kind_of |= {name: kind for kind in others for name in kind.names[:num_each]}
    slowest_s = max(answer_s.values())
    devices = tuple(
        Device(name, 0.0, answer_s.get(kind.name, slowest_s)) for name, kind in kind_of.items()
    )
    # Undo the training planner's factors for optimizer state and for the backward transfer.
    memory_bytes = {
        name: TRAINING_MEMORY_FACTOR
        * (
            min(capacity_bytes(kind), PINNED_BYTES / 2) * (kind.name in answer_s)
            + PINNED_BYTES * (kind is client)
        )
        for name, kind in kind_of.items()
    }
    links = tuple(
        Link(link.a, link.b, link.latency_s / 2, 2 * link.bytes_per_s)
        for link in cluster.links_among(tuple(kind_of))
    )
    layers = (
        Layer(INPUT, 0.0, PINNED_BYTES, 0.0, requests.in_bytes),
        *(replace(layer, kept_bytes=0.0) for layer in chain),
    )
    return World(devices, links, 1, 1, chain=layers), kind_of, memory_bytes


def _evaluate(
    cluster: Cluster,
    stages: Sequence[tuple[MachineSpec, tuple[str, ...]]],
    chain: Sequence[Layer],
    answer_s: Mapping[str, float],
) -> ServingSplit:
    """Predict the response time for stages on these kinds of machines."""
    client = _client_of(cluster)
    requests = requests_of(cluster)
    requests_per_s = client.count * requests.per_s
    order = [kind for kind, _ in stages]
    layers = {layer.name: layer for layer in chain}
    work_s = math.fsum(layer.per_sample_s for layer in chain)
    served = tuple(
        ServingStage(
            kind.name,
            names,
            answer_s[kind.name] * math.fsum(layers[n].per_sample_s for n in names) / work_s,
            kind.count // order.count(kind),
        )
        for kind, names in stages
    )
    sent_bytes = [layers[names[-1]].sent_bytes for _, names in stages[:-1]]
    ways = pairwise([client, *order, client])
    transfer_s = [
        _transfer_s(cluster, a, b, num_bytes, requests_per_s, is_own=client in (a, b))
        for (a, b), num_bytes in zip(
            ways, [requests.in_bytes, *sent_bytes, requests.out_bytes], strict=True
        )
    ]
    waits_s = [_stage_s(stage, requests_per_s) for stage in served]
    return ServingSplit(served, math.fsum(transfer_s), math.fsum([*waits_s, *transfer_s]))


def _client_of(cluster: Cluster) -> MachineSpec:
    asked_by = requests_of(cluster).asked_by
    return next(kind for kind in cluster.machines if kind.name == asked_by)


def _stage_s(stage: ServingStage, requests_per_s: float) -> float:
    spare_per_s = 1 / stage.seconds - requests_per_s / stage.num_machines if stage.seconds else 1e9
    return 1 / spare_per_s if spare_per_s > 0 else math.inf


def _transfer_s(
    cluster: Cluster,
    a: MachineSpec,
    b: MachineSpec,
    num_bytes: float,
    requests_per_s: float,
    is_own: bool,
) -> float:
    """Return the transfer time between two machines, or inf if their links are overloaded."""
    if a is b and is_own:  # a client's own machine
        return 0.0
    link = cluster.link_between(a, b)
    num_links = min(a.count, b.count)
    bytes_per_s = link.mbit_per_s * 1e6 / 8
    if requests_per_s * num_bytes >= num_links * bytes_per_s:
        return math.inf
    return link.latency_ms / 1e3 + num_bytes / bytes_per_s


@dataclass(frozen=True)
class ServingPlan:
    """The comparison of replicating a model with splitting it."""

    model_bytes: int
    num_layers: int  # 0 if the model cannot be split
    whole: RequestPlacement | None
    split: ServingSplit | None
    refusal: str  # why one alternative is impossible, or empty

    @property
    def is_split(self) -> bool:
        """Whether the model should be split."""
        if self.whole is None or self.split is None:
            return self.whole is None
        return self.split.expected_s < self.whole.expected_s

    def as_dict(self) -> dict[str, Any]:
        """Return the fields of the JSON output."""
        split = self.split and {
            "expected_s": _finite(self.split.expected_s),
            "stages": [
                {"machines": stage.kind, "layers": list(stage.layers), "seconds": stage.seconds}
                for stage in self.split.stages
            ],
        }
        return {
            "chosen": "split" if self.is_split else "replicate",
            "model_bytes": self.model_bytes,
            "replicate": self.whole and self.whole.as_dict(),
            "split": split,
            "refused": self.refusal,
        }


def plan_serving(cluster: Cluster, model_bytes: int, chain: Sequence[Layer]) -> ServingPlan:
    """Compare replicating a model with splitting it. `chain` is empty if it cannot be split.

    Raises JobError if neither can serve the requests.
    """
    answer_s = answer_times_s(cluster)
    fitting = {
        kind.name: answer_s[kind.name]
        for kind in cluster.machines
        if kind.name in answer_s and capacity_bytes(kind) >= model_bytes
    }
    whole = None
    split = None
    refusal = ""
    try:
        if not fitting:
            raise JobError(_too_large(cluster, model_bytes))
        requests = cluster.requests and cluster.requests.model_copy(update={"seconds": fitting})
        whole = place_requests(cluster.model_copy(update={"requests": requests}))
    except JobError as error:
        if not chain:
            raise
        refusal = str(error)
    if not chain:
        refusal = "the model is small, or is not a sequence of layers"
    else:
        try:
            split = best_serving_split(cluster, chain, answer_s)
        except JobError as error:
            if whole is None:
                raise
            refusal = str(error)
    if whole is None and (split is None or not math.isfinite(split.expected_s)):
        raise JobError(f"{refusal} Splitting the model does not give enough capacity either.")
    return ServingPlan(model_bytes, len(chain), whole, split, refusal)


def describe_serving_plan(plan: ServingPlan) -> Iterator[str]:
    """Yield the lines that `coterie plan --serve` prints."""
    layers = f" in {plan.num_layers} layers" if plan.num_layers else ""
    yield f"Model: {plan.model_bytes / 1e6:,.1f} MB{layers}."
    stages = " --stages auto" if plan.is_split else ""
    yield (
        "Run this on the machine that gets the requests: coterie serve RUN --listen "
        f"HOST:PORT{stages}"
    )
    if plan.is_split:
        yield from _describe_split(plan)
        return
    assert plan.whole is not None
    yield "Chosen: the whole model on each serving machine."
    yield from describe_placement(plan.whole)
    if plan.split is not None:
        found = "it cannot serve all requests"
        if math.isfinite(plan.split.expected_s):
            found = f"{format_duration(plan.split.expected_s)} per request"
        yield f"Rejected: splitting the model, with {plan.split.describe()}: {found}."
    else:
        yield (
            "Rejected: splitting the model: "
            f"{plan.refusal.rstrip('.') or 'one machine is faster than several'}."
        )


def _describe_split(plan: ServingPlan) -> Iterator[str]:
    assert plan.split is not None
    yield (
        f"Chosen: split the model, with {plan.split.describe()}. A request is predicted to "
        f"take {format_duration(plan.split.expected_s)}."
    )
    for stage in plan.split.stages:
        machines = f"{stage.num_machines:,} × " if stage.num_machines > 1 else ""
        num = f"{len(stage.layers)} layers" if len(stage.layers) > 1 else "one layer"
        yield (
            f"Estimated: {machines}{stage.kind} takes {format_duration(stage.seconds)} for {num}."
        )
    yield f"Estimated: data transfers take {format_duration(plan.split.transfer_s)}."
    if plan.whole is None:
        yield f"Rejected: the whole model on each machine. {plan.refusal}"
    else:
        whole_s = format_duration(plan.whole.expected_s)
        yield f"Rejected: the whole model on each machine, at {whole_s} per request."


def _too_large(cluster: Cluster, model_bytes: int) -> str:
    largest = max(cluster.machines, key=capacity_bytes)
    return (
        f"The model needs {format_size(model_bytes, 'GB')}, but the largest machine, "
        f"{largest.name}, has {format_size(capacity_bytes(largest), 'GB')} for it."
    )


def _finite(seconds: float) -> float | None:
    return seconds if math.isfinite(seconds) else None
