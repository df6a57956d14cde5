"""Assigns devices to several tasks with a small mixed-integer program.

The program maximises the total utility Σ priority · utility(task, devices). Each task gets at most
one set of devices, and each device gets at most one task. This follows Sia (Jayaram Subramanya et
al. 2023). The solver is HiGHS, which is loaded on the first call.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import combinations

from coterie.errors import JobError
from coterie.planner.cost.goodput import solo_samples_per_s
from coterie.planner.partition.batch_shares import check_times
from coterie.world import World

MAX_EXHAUSTIVE_DEVICES = 6  # up to this many devices, all subsets are considered
MAX_CUTS = 12  # gives at most 78 ranges
SOLVER_TIMEOUT_S = 10.0  # then the best assignment so far is used
MAX_VALUE = 1e300  # keeps sums finite
NEGLIGIBLE_FRACTION = 1e-9  # values below this fraction of the largest count as 0

DeviceNames = tuple[str, ...]
Utility = Callable[[str, DeviceNames], float]


@dataclass(frozen=True)
class DeviceRequest:
    """A task that needs devices."""

    task: str
    priority: float = 1.0


@dataclass(frozen=True)
class DeviceAssignment:
    """The devices of each placed task, and the reason for each unplaced one."""

    placed: Mapping[str, DeviceNames]
    unplaced: Mapping[str, str]
    total_utility: float


def assign_devices(
    world: World,
    requests: Sequence[DeviceRequest],
    utility: Utility,
    sets: Sequence[DeviceNames] | None = None,
) -> DeviceAssignment:
    """Assign devices to tasks to maximise the sum of priority × utility.

    `utility(task, devices)` may use any unit that all tasks share, and 0 or less means that the
    task cannot run there. `sets` lists the candidate sets, and defaults to `device_sets(world)`.
    Raises JobError for a negative priority, a duplicate task or a utility that is not finite.

    >>> from coterie.world import Device
    >>> devices = tuple(Device(name, 0.0, 0.01, 64) for name in "abc")
    >>> requests = [DeviceRequest("digits", priority=2.0), DeviceRequest("cats")]
    >>> world = World(devices, (), 8, 100)
    >>> assignment = assign_devices(world, requests, lambda task, devices: len(devices) ** 0.5)
    >>> {task: len(devices) for task, devices in assignment.placed.items()}
    {'digits': 2, 'cats': 1}
    """
    _check_requests(world, requests)
    values = {
        (request.task, devices): value
        for devices in (device_sets(world) if sets is None else sets)
        for request in requests
        if (value := _weighted_utility(request, devices, utility)) > 0
    }
    chosen = _solve_program(values)
    devices_of = {
        request.task: chosen[request.task] for request in requests if request.task in chosen
    }
    feasible = {task for task, _ in values}
    return DeviceAssignment(
        placed=devices_of,
        unplaced={
            request.task: _unplaced_reason(request, request.task in feasible)
            for request in requests
            if request.task not in devices_of
        },
        total_utility=math.fsum(values[pair] for pair in devices_of.items()),
    )


def device_sets(
    world: World, fast_link_groups: Sequence[DeviceNames] = ()
) -> tuple[DeviceNames, ...]:
    """List the sets of devices to consider, each sorted by name.

    With up to six devices, these are all subsets. With more, they are ranges of devices with
    similar speed within a fast-link group, and ranges of whole groups. More than twelve devices or
    groups are first divided into twelve pieces.

    >>> from coterie.world import Device
    >>> seven = tuple(Device(name, 0.0, 0.01, 64) for name in "abcdefg")
    >>> len(device_sets(World(seven[:6], (), 8, 100))), len(device_sets(World(seven, (), 8, 100)))
    (63, 28)
    """
    names = [device.name for device in world.devices]
    if len(names) <= MAX_EXHAUSTIVE_DEVICES:
        sizes = range(1, len(names) + 1)
        return tuple(each for size in sizes for each in combinations(sorted(names), size))
    grouped = {name for group in fast_link_groups for name in group}
    ungrouped = tuple(name for name in names if name not in grouped)
    present_groups = [tuple(n for n in group if n in names) for group in fast_link_groups]
    groups = [group for group in (*present_groups, ungrouped) if group]
    speeds = {d.name: solo_samples_per_s(d, world.batch) for d in world.devices}
    subsets = [
        run
        for group in groups
        for run in _consecutive_runs(sorted(group, key=lambda n: -speeds[n]))
    ]
    subsets += [sum(adjacent_groups, ()) for adjacent_groups in _consecutive_runs(groups)]
    return tuple(dict.fromkeys(tuple(sorted(each)) for each in subsets))


def _consecutive_runs[T](ordered: Sequence[T]) -> Iterator[tuple[T, ...]]:
    """Yield every contiguous range between two of at most `MAX_CUTS` + 1 cut points."""
    num_cuts = min(MAX_CUTS, len(ordered))
    cuts = [len(ordered) * number // num_cuts for number in range(num_cuts + 1)]
    for start, stop in combinations(cuts, 2):
        yield tuple(ordered[start:stop])


def _weighted_utility(request: DeviceRequest, devices: DeviceNames, utility: Utility) -> float:
    unweighted = utility(request.task, devices)
    if not math.isfinite(unweighted):
        raise JobError(
            f"The utility of {request.task!r} on {', '.join(devices)} is {unweighted}, but must "
            "be finite. Return 0 where a task cannot run."
        )
    value = request.priority * unweighted
    if value > MAX_VALUE:
        raise JobError(
            f"The priority {request.priority:g} of {request.task!r} is too large. Only the ratios "
            "between priorities matter, so scale them down."
        )
    return value


def _solve_program(values: Mapping[tuple[str, DeviceNames], float]) -> dict[str, DeviceNames]:
    """Select the choices with the largest total value, using each task and device at most once."""
    max_value = max(values.values(), default=0.0)
    pairs = [pair for pair, value in values.items() if value > NEGLIGIBLE_FRACTION * max_value]
    if not pairs:
        return {}
    import numpy as np
    from scipy.optimize import Bounds, LinearConstraint, milp

    tasks = sorted({task for task, _ in pairs})
    devices = sorted({name for _, subset in pairs for name in subset})
    usage = [[task == pair_task for pair_task, _ in pairs] for task in tasks]
    usage += [[name in subset for _, subset in pairs] for name in devices]
    solved = milp(
        -np.array([values[pair] / max_value for pair in pairs]),
        integrality=np.ones(len(pairs), dtype=np.int64),
        bounds=Bounds(0, 1),
        constraints=LinearConstraint(np.array(usage, dtype=float), ub=1),
        options={"time_limit": SOLVER_TIMEOUT_S},
    )
    if solved.x is None:
        raise JobError(
            f"The {len(tasks)} tasks could not be assigned within {SOLVER_TIMEOUT_S:.0f} s. "
            "Assign fewer tasks at once."
        )
    return {task: subset for (task, subset), x in zip(pairs, solved.x, strict=True) if x > 0.5}


def _unplaced_reason(request: DeviceRequest, is_feasible: bool) -> str:
    if request.priority == 0:
        return "its priority is 0"
    if is_feasible:
        return "every device is more useful to another task"
    return "it fits on no set of devices"


def _check_requests(world: World, requests: Sequence[DeviceRequest]) -> None:
    if not world.devices:
        raise JobError("There is no device for the tasks. Add one.")
    for device in world.devices:
        check_times(device)
    priorities: dict[str, float] = {}
    for request in requests:
        if not (math.isfinite(request.priority) and request.priority >= 0):
            raise JobError(
                f"The priority of {request.task!r} must be finite and at least 0, but is "
                f"{request.priority:g}. Use 0 for a task that may wait, and 1 for the others."
            )
        if request.task in priorities:
            raise JobError(
                f"{request.task!r} is listed twice, with the priorities "
                f"{priorities[request.task]:g} and {request.priority:g}. List it once."
            )
        priorities[request.task] = request.priority
    if requests and not any(request.priority > 0 for request in requests):
        raise JobError("Every task has the priority 0. Give at least one a higher priority.")
