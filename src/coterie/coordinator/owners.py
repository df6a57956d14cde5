"""Assigns tasks to owners: which members train which task, within the shares that they have.

Shares are decided first, so that all members finish together. Tasks are then assigned by priority:
to their present owners, else to members that fail least and have most capacity; whole where they
fit, else split. A task may exceed a member's share slightly rather than be split.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate
from typing import TYPE_CHECKING

from coterie.config.task_owners import TaskOwners, check_agents
from coterie.config.task_specs import MultiSpec
from coterie.errors import JobError
from coterie.former_names import add_former_names
from coterie.leases import EpochPart, apportion
from coterie.planner.cost.goodput import predict, shares_for
from coterie.planner.listing import format_names, format_shares
from coterie.runs import events
from coterie.sync.parser import parse

if TYPE_CHECKING:
    from coterie.config.job import Job
    from coterie.coordinator.state.run_state import Run
    from coterie.types import Layout
    from coterie.world import Decision, Option, World

TaskSources = Sequence[tuple[tuple[str, ...], int]]  # by source: its tasks and number of samples

SHARE_SLACK = 0.1  # of a member's share, by which it may be exceeded


@dataclass(frozen=True)
class OwnerPreference:
    """What is preferred for the owners of one source's tasks."""

    wanted: Sequence[str] = ()  # agents that the job names; empty for any
    priority: float = 1.0
    before: Sequence[str] = ()  # the present owners


def assign_tasks(
    sources: Sequence[int],
    shares: Mapping[str, int],
    wishes: Sequence[OwnerPreference],
    order: Sequence[str],
) -> tuple[EpochPart, ...]:
    """Assign each source's samples to owners, so that members have about their shares of all.

    `order` lists the members; the first ones get the tasks of the highest priority.

    >>> parts = assign_tasks([60, 30, 10], {"a": 5, "b": 5}, [OwnerPreference()] * 3, ["a", "b"])
    >>> [dict(part.shares) for part in parts]
    [{'a': 50, 'b': 10}, {'b': 30}, {'b': 10}]
    """
    capacities = apportion(sum(sources), shares)
    slack = {name: SHARE_SLACK * capacity for name, capacity in capacities.items()}
    owners: dict[int, dict[str, int]] = {}
    for number, (size, wish) in enumerate(zip(sources, wishes, strict=True)):
        requested = {name: shares[name] for name in wish.wanted if name in shares}
        if requested:
            weights = requested if any(requested.values()) else dict.fromkeys(requested, 1)
            owners[number] = apportion(size, weights)
            for name, num in owners[number].items():
                capacities[name] -= num
    unassigned = [number for number in range(len(sources)) if number not in owners]
    for number in sorted(unassigned, key=lambda n: (-wishes[n].priority, -sources[n], n)):
        current = [name for name in wishes[number].before if name in capacities]
        preferred = [*current, *(name for name in order if name not in current)]
        owners[number] = {}
        for name, num in _split_samples(
            sources[number], preferred, len(current), capacities, slack
        ):
            owners[number][name] = owners[number].get(name, 0) + num
    return tuple(
        EpochPart(stop, {name: num for name, num in owners[number].items() if num})
        for number, stop in enumerate(accumulate(sources))
    )


def _split_samples(
    num: int,
    preferred: Sequence[str],
    num_current: int,
    capacities: dict[str, int],
    slack: Mapping[str, float],
) -> Iterator[tuple[str, int]]:
    """Assign samples to one member if they fit, else to as few as possible.

    The first `num_current` of the preferred members are the present owners.
    """
    while num:
        fitting = [
            name
            for name in preferred
            if capacities[name] + slack[name] >= num and capacities[name] > 0
        ]
        current = [name for name in preferred[:num_current] if capacities[name] > 0]
        largest = max(current or preferred, key=lambda each: capacities[each])
        name = fitting[0] if fitting else largest
        given = num if fitting or capacities[name] <= 0 else min(num, capacities[name])
        capacities[name] -= given
        num -= given
        yield name, given


def check_sources(job: Job, sources: TaskSources, num_train: int) -> None:
    """Raise JobError if an agent's samples belong to other tasks than the job's."""
    if not isinstance(job.task, MultiSpec) or job.task.place == "everywhere":
        return
    found = sorted(task for tasks, _ in sources for task in tasks)
    expected = sorted(task for task in job.task.tasks if task in found)  # some may be left out
    if found != expected or sum(size for _, size in sources) != num_train:
        raise JobError(
            f"expected {num_train} samples of {', '.join(sorted(job.task.tasks))}, found sources "
            f"{tuple(sources)}; give each machine the same code and dataset"
        )


def parts_for_shares(run: Run, shares: Mapping[str, int]) -> tuple[EpochPart, ...]:
    """Which members train on which positions: the owners of tasks, or all by their shares."""
    if run.planning.task_parts or len(run.task_sources) < 2:
        return run.planning.task_parts
    return tuple(EpochPart(stop, shares) for stop in accumulate(n for _, n in run.task_sources))


def assign_owners(
    run: Run, world: World, layout: Layout, option: Option
) -> tuple[Option, tuple[EpochPart, ...]]:
    """An option with the shares that follow from the owners of its tasks, and these owners."""
    task = run.job.task
    if not isinstance(task, MultiSpec) or task.place == "everywhere":
        return option, ()
    strategy, shares = parse(option.strategy), dict(option.shares)
    if not isinstance(task.place, str) and len(shares) < len(world.devices):
        shares = shares_for(world, layout, strategy)  # named owners keep their tasks, however slow
    failure_counts = run.membership.failure_counts
    parts = assign_tasks(
        [size for _, size in run.task_sources],
        shares,
        [_preference(task, tasks, run.planning.task_owners) for tasks, _ in run.task_sources],
        sorted(shares, key=lambda name: (failure_counts[name], -shares[name], name)),
    )
    loads = {name: sum(part.shares.get(name, 0) for part in parts) for name in shares}
    owned_shares = apportion(world.batch, loads)
    if owned_shares == dict(option.shares):
        return option, parts
    owners_world = world.subset(tuple(sorted(shares)))
    return predict(owners_world, layout, strategy, owned_shares), parts


def _preference(
    task: MultiSpec, tasks: Sequence[str], owners: Mapping[str, Mapping[str, float]]
) -> OwnerPreference:
    return OwnerPreference(
        () if isinstance(task.place, str) else task.place[tasks[0]],
        max(task.priority.get(name, 1.0) for name in tasks),
        tuple(owners.get(tasks[0], ())),
    )


def add_owners(run: Run, decision: Decision) -> Decision:
    """The decision with the owners of tasks, where the job has any, and the reasons for them."""
    if not isinstance(run.job.task, MultiSpec) or run.job.task.place == "everywhere":
        return decision
    assert run.layout is not None
    place = run.job.task.place
    if not run.has_begun:
        check_agents(place, run.membership.members)
    before = decision.chosen
    option, parts = assign_owners(run, decision.world, run.layout, before)
    run.planning.task_parts = parts
    reasons = [
        _explain_owners(task, owners, place, run.planning.task_owners.get(task, {}))
        for task, owners in _owner_fractions(run.task_sources, parts).items()
    ]
    if option.shares != before.shares:
        reasons.append(
            f"So members have {format_shares(option.shares)} of each step's samples, and a round "
            f"takes {1e3 * option.round_s:.1f} ms instead of {1e3 * before.round_s:.1f} ms."
        )
    return replace(decision, chosen=option, reasons=(*decision.reasons, *reasons))


def log_owners(run: Run, decision: Decision) -> None:
    """Log the owners of tasks where they change, and which tasks are handed over."""
    before = run.planning.task_owners
    if not run.planning.task_parts:
        return
    task_owners = _owner_fractions(run.task_sources, run.planning.task_parts)
    for task, owners in task_owners.items():
        lost = sorted(before.get(task, owners).keys() - owners.keys())
        gained = sorted(owners.keys() - before.get(task, owners).keys())
        if lost or gained:
            text = (
                f"{task} from {format_names(lost) or 'nobody'} to {format_names(gained or owners)}"
            )
            run.outbox.log(
                events.Handover(
                    decision=decision.number,
                    reason=decision.cause,
                    task=task,
                    lost=lost,
                    came=gained,
                    text=text,
                )
            )
    if task_owners != before:
        run.outbox.log(events.Owners(decision=decision.number, tasks=task_owners))
    run.planning.task_owners = task_owners


def _owner_fractions(
    sources: TaskSources, parts: Sequence[EpochPart]
) -> dict[str, dict[str, float]]:
    """By task: the fraction of its samples that each owner has."""
    return {
        task: {name: num / size for name, num in part.shares.items()}
        for (tasks, size), part in zip(sources, parts, strict=True)
        for task in tasks
    }


def _explain_owners(
    task: str, owners: Mapping[str, float], place: TaskOwners, before: Mapping[str, float]
) -> str:
    """Why a task has these owners."""
    names = ", ".join(
        name if len(owners) == 1 else f"{name} ({part:.0%})" for name, part in owners.items()
    )
    wanted = () if isinstance(place, str) else place[task]
    if set(owners) <= set(wanted):
        reason = "as the job says"
    elif wanted:
        are = "is" if len(wanted) == 1 else "are"
        reason = f"because {format_names(wanted)} {are} not connected"
    elif before and set(before) == set(owners):
        reason = "as before"
    elif len(owners) > 1:
        reason = "because it exceeds the share of one member"
    else:
        reason = "whose share has room for it"
    return f"{task} is trained by {names}, {reason}."


add_former_names(globals())
