"""Decides which agents own which tasks of a multi-task model.

Batch shares are decided first, so that all agents finish a step together. Tasks are then assigned
in order of priority. They go to their current owners if possible, and otherwise to the agents with
the fewest failures and the most capacity. A task is split only if it clearly exceeds an agent's
share.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate

from coterie.config.job import Job
from coterie.config.task_specs import MultiSpec, TaskOwners, check_agents
from coterie.errors import JobError
from coterie.leases import EpochPart, apportion
from coterie.planner.cost.goodput import predict, shares_for
from coterie.planner.listing import format_names, format_shares
from coterie.rounds.coordinator.state.run_state import Run
from coterie.runs.log import events
from coterie.sync.parser import parse
from coterie.types import Layout
from coterie.world import Decision, Option, World

TaskSources = Sequence[tuple[tuple[str, ...], int]]  # each source's tasks and number of samples

SHARE_SLACK = 0.1  # fraction by which a task may exceed an agent's share


@dataclass(frozen=True)
class OwnerPreference:
    """Preferences for the owners of the tasks that share one data source."""

    wanted: Sequence[str] = ()  # agents that the job names; empty for any
    priority: float = 1.0
    before: Sequence[str] = ()  # the current owners


def assign_tasks(
    sources: Sequence[int],
    shares: Mapping[str, int],
    wishes: Sequence[OwnerPreference],
    order: Sequence[str],
) -> tuple[EpochPart, ...]:
    """Assign each data source's samples to owners, keeping each agent close to its batch share.

    Args:
        sources: The number of samples in each source.
        shares: Each agent's share of a batch.
        wishes: The preferences for each source.
        order: The agents. The first ones get the tasks with the highest priority.

    Returns:
        One part of the epoch for each source, with the number of samples of each owner.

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
    """Assign samples to one agent if they fit, and otherwise to as few agents as possible.

    The first `num_current` agents in `preferred` are the current owners.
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
    """Raise JobError if an agent's data sources do not match the job's tasks."""
    if job.task is None or not job.has_owners:
        return
    found = sorted(task for tasks, _ in sources for task in tasks)
    expected = sorted(task for task in job.task.subtasks if task in found)  # some may be left out
    if found != expected or sum(size for _, size in sources) != num_train:
        raise JobError(
            f"The job has {num_train} samples of {', '.join(sorted(job.task.subtasks))}, but an "
            f"agent has the data sources {tuple(sources)}. Give each machine the same code and "
            "dataset."
        )


def parts_for_shares(run: Run, shares: Mapping[str, int]) -> tuple[EpochPart, ...]:
    """Divide an epoch among the task owners, or by batch shares if tasks have no owners."""
    if run.planning.task_parts or len(run.task_sources) < 2:
        return run.planning.task_parts
    return tuple(EpochPart(stop, shares) for stop in accumulate(n for _, n in run.task_sources))


def assign_owners(
    run: Run, world: World, layout: Layout, option: Option
) -> tuple[Option, tuple[EpochPart, ...]]:
    """Assign owners for an option, and return it with the resulting shares and epoch parts."""
    task = run.job.task
    if not isinstance(task, MultiSpec) or task.place == "everywhere":
        return option, ()
    strategy = parse(option.strategy)
    shares = dict(option.shares)
    if not isinstance(task.place, str) and len(shares) < len(world.devices):
        shares = shares_for(world, layout, strategy)  # named owners keep tasks even if slow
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
    """Add the task owners and their explanation to a decision, if the job has any."""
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
            f"With these owners, the batch sizes are {format_shares(option.shares)}, and a round "
            f"takes {1e3 * option.round_s:.1f} ms instead of {1e3 * before.round_s:.1f} ms."
        )
    return replace(decision, chosen=option, reasons=(*decision.reasons, *reasons))


def log_owners(run: Run, decision: Decision) -> None:
    """Log changes of task owners, and each task that is handed over."""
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
    """Return the fraction of each task's samples that each owner trains on."""
    return {
        task: {name: num / size for name, num in part.shares.items()}
        for (tasks, size), part in zip(sources, parts, strict=True)
        for task in tasks
    }


def _explain_owners(
    task: str, owners: Mapping[str, float], place: TaskOwners, before: Mapping[str, float]
) -> str:
    names = ", ".join(
        name if len(owners) == 1 else f"{name} ({part:.0%})" for name, part in owners.items()
    )
    wanted = () if isinstance(place, str) else place[task]
    if set(owners) <= set(wanted):
        reason = "as the job specifies"
    elif wanted:
        are = "is" if len(wanted) == 1 else "are"
        reason = f"because {format_names(wanted)} {are} not connected"
    elif before and set(before) == set(owners):
        reason = "as before"
    elif len(owners) > 1:
        reason = "because it is too large for one agent's share"
    else:
        reason = "which has capacity for it"
    return f"{task} is trained by {names}, {reason}."
