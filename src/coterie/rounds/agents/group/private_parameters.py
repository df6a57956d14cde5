"""Sums the private parameters of tasks that have owners, so that all agents hold them.

A strategy may leave out some parameters, such as the heads. If tasks have owners, each agent sends
its weighted part of these after the strategy's own exchange. For gradients, the sum is the gradient
of the whole batch. For local steps, it is the mean of the owners' results, weighted by their
samples of the task. The buffers of the heads are summed in the same way.

Shape suffixes: N trainable parameters, P private values followed by the agent's fraction of each
source.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from itertools import accumulate

import torch
from torch import Tensor

from coterie.leases import Lease, clip_spans, count_positions
from coterie.rounds.agents.group.member import GroupMember
from coterie.rounds.agents.group.round_state import Agreement, Contribution, RoundWork
from coterie.rounds.agents.runtime import effects
from coterie.sync import fragments
from coterie.sync.collective_ops import Collective
from coterie.tasks.base import MultiSourceTask
from coterie.types import Layout

SourceSamples = tuple[Mapping[str, float], ...]  # of each source: its samples, by agent


def private_layout(member: GroupMember, round_number: int) -> Layout:
    """Return the layout of a round's parameters that the strategy does not share."""
    round_layout = member.active_strategy.part(member.layout, round_number)
    return fragments.without(round_layout, member.active_strategy.narrowed(round_layout))


def samples_by_source(task: MultiSourceTask, leases: Mapping[str, Lease]) -> SourceSamples:
    """Count each agent's samples from each source.

    >>> from types import SimpleNamespace
    >>> task = SimpleNamespace(source_sizes=((("a",), 4), (("b",), 6)))
    >>> leases = {"x": Lease(((0, 3),), 3, (4, 10)), "y": Lease(((3, 6),), 3, (4, 10))}
    >>> samples_by_source(task, leases)
    ({'x': 3.0, 'y': 1.0}, {'x': 0.0, 'y': 2.0})
    """
    stops = list(accumulate(size for _, size in task.source_sizes))
    bounds = zip((0, *stops), stops, strict=False)
    return tuple(
        {
            name: float(
                count_positions(
                    clip_spans(lease.spans, start, stop) if lease.part_stops else lease.spans
                )
            )
            for name, lease in leases.items()
        }
        for start, stop in bounds
    )


def gradient_scales(
    member: GroupMember, round_number: int, leases: Mapping[str, Lease]
) -> dict[str, float]:
    """Return factors for the heads' gradients that make local steps match a single machine's.

    An agent's batch holds only samples of its own tasks, so each of them would count too much.
    """
    task = member.owned_task
    own_lease = leases.get(member.name)
    if task is None or own_lease is None or not own_lease.num_samples:
        return {}
    num_samples = sum(lease.num_samples for lease in leases.values())
    factors = {
        at: own_lease.num_samples * sum(by_member.values()) / (num_samples * by_member[member.name])
        for at, by_member in enumerate(samples_by_source(task, leases))
        if by_member[member.name]
    }
    sources = {name: task.source_of(name) for name in private_layout(member, round_number).names}
    return {name: factors[at] for name, at in sources.items() if at in factors}


def weigh_private_values(
    member: GroupMember, work: RoundWork, update_N: Tensor, is_counted: bool
) -> Tensor:
    """Return this agent's private values, multiplied by its fraction of their samples."""
    assert member.owned_task is not None
    cohort = {
        name: work.shares.leases[name] for name in member.cohort if name in work.shares.leases
    }
    weights = {name: member.trust.get(name, 1.0) for name in cohort}
    num_samples = {name: float(lease.num_samples) for name, lease in cohort.items()}
    by_source = samples_by_source(member.owned_task, cohort)
    fractions = [
        _sample_fraction(member.name, by_member, weights) if is_counted else 0.0
        for by_member in (num_samples, *by_source)
    ]
    weighted = [
        fractions[_fraction_index(member, name, buffer)] * values
        for name, values, buffer in _iterate_values(member, work.round, update_N)
    ]
    return torch.cat([*weighted, update_N.new_tensor(fractions)])


def with_private_sum(private_P: Tensor, collective: Collective[Agreement]) -> Collective[Agreement]:
    """Run an exchange, and then sum the private values."""
    agreed, memory = yield from collective
    return replace(agreed, private_P=(yield effects.AllReduce(private_P))), memory


def merge_private_values(
    member: GroupMember, contribution: Contribution, private_P: Tensor
) -> Tensor:
    """Return this agent's update with the summed private values in it, and set the buffers."""
    assert member.owned_task is not None
    num_fractions = 1 + len(member.owned_task.source_sizes)
    fractions = private_P[-num_fractions:].tolist()
    at = 0
    merged = []
    own_fractions = (
        [0.0] * num_fractions
        if contribution.private_P is None
        else contribution.private_P[-num_fractions:].tolist()
    )
    buffers = dict(member.head_buffers())
    for name, values, is_buffer in _iterate_values(
        member, contribution.work.round, contribution.update_N
    ):
        index, end = _fraction_index(member, name, is_buffer), at + values.numel()
        fraction = fractions[index]
        values_sum = private_P[at:end]
        at = end
        if is_buffer and fraction != own_fractions[index]:  # otherwise its own values may be newer
            buffers[name].copy_((values_sum / fraction).view_as(buffers[name]))
        elif not is_buffer:  # without a counted owner it stays as it is
            merged.append(values_sum / fraction if fraction else torch.full_like(values_sum, -0.0))
    if not merged:
        return contribution.update_N
    layout = private_layout(member, contribution.work.round)
    return fragments.put(contribution.update_N, torch.cat(merged), member.layout, layout)


def _iterate_values(
    member: GroupMember, round_number: int, update_N: Tensor
) -> Iterator[tuple[str, Tensor, bool]]:
    """Yield each private value's name, its local values, and whether it is a buffer."""
    spans = dict(member.layout.slices())
    for name in private_layout(member, round_number).names:
        yield name, update_N[spans[name]], False
    for name, buffer in member.head_buffers():
        yield name, buffer.reshape(-1).to(update_N), True


def _fraction_index(member: GroupMember, name: str, is_buffer: bool) -> int:
    """Return which fraction applies to a value: 0 for all samples, or 1 plus its source.

    A gradient is a mean over the whole batch, so all samples count for it.
    """
    assert member.owned_task is not None
    source = member.owned_task.source_of(name)
    is_of_all_samples = source is None or not (member.active_strategy.has_local_steps or is_buffer)
    return 0 if is_of_all_samples else 1 + (source or 0)


def _sample_fraction(
    name: str, num_by_member: Mapping[str, float], weights: Mapping[str, float]
) -> float:
    total = sum(num * weights[other] for other, num in num_by_member.items())
    return num_by_member.get(name, 0.0) * weights.get(name, 0.0) / total if total else 0.0
