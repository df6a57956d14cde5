"""Throttles agents to a fraction of a core, to simulate unequal machines on one.

If control groups can be written, the kernel enforces the fraction; otherwise the agent pauses
between steps.
"""

from __future__ import annotations

import errno
import math
import os
import re
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path

import psutil

from coterie.errors import CoterieError, JobError
from coterie.machine.limits.resources import ROOT, cgroup_of, granted_cores

# The kernel accepts quotas of at least 1 ms, and periods from 1 ms to 1 s.
MIN_QUOTA_US = 1_000
MIN_PERIOD_US = 1_000
MAX_PERIOD_US = 1_000_000

CLOSE_TIMEOUT_S = 2.0
CLOSE_POLL_S = 0.005
THROTTLED_FRACTION = 0.5  # the share of the machine's cores that all throttled agents get
PROBE_CORES = 0.01
PERIOD_S = 0.005  # short, as a member may have to wait for a period when it synchronises


@dataclass(frozen=True)
class DutyCycle:
    """The fraction of time that an agent computes. It pauses for the rest.

    >>> DutyCycle(0.25).rest_s(busy_s=2.0)
    6.0
    """

    fraction: float

    def __post_init__(self) -> None:
        if not 0 < self.fraction <= 1:
            raise JobError(
                f"The fraction of time must be above 0 and at most 1, but is {self.fraction}."
            )

    def rest_s(self, busy_s: float) -> float:
        """Return how long to pause after computing for `busy_s`."""
        return busy_s * (1 - self.fraction) / self.fraction


@dataclass(frozen=True)
class RestThrottle:
    """A throttle that relies on the agent to pause between steps.

    >>> RestThrottle(DutyCycle(0.5)).duty.rest_s(1.0)
    1.0
    """

    duty: DutyCycle

    def apply(self, pid: int) -> None:
        """Do nothing: the agent pauses by itself."""

    def close(self) -> None:
        """Do nothing."""


class CgroupThrottle:
    """A control group that grants `cores` CPU-seconds per second to one member.

    The group `coterie-<pid of the owner>-<name>` is below this process's own group, or below the
    nearest one above it that allows it: in version 2 groups with processes cannot limit children.
    Quotas below 1 ms are not possible, so small fractions have longer periods. Raises JobError if
    the machine has fewer `cores`, and CoterieError if no group can be written.

    >>> if can_throttle():
    ...     throttle = CgroupThrottle("slow", cores=0.25)
    ...     assert throttle.group.is_dir()
    ...     throttle.close()
    """

    def __init__(
        self, name: str, cores: float, period_s: float = PERIOD_S, root: Path = ROOT
    ) -> None:
        _check_name(name)
        limit = bandwidth_us(cores, period_s)
        granted = granted_cores(root)
        if cores > granted:
            raise JobError(
                f"{name!r} asks for {cores:g} cores, but this machine grants only {granted:g}. "
                "Reduce its share."
            )
        self.group = _make_group(f"coterie-{os.getpid()}-{name}", limit, root)

    @property
    def duty(self) -> DutyCycle:
        """A duty cycle without pauses, because the kernel slows the process down."""
        return DutyCycle(1.0)

    def apply(self, pid: int) -> None:
        """Move a process into the group, unless it has ended."""
        with suppress(ProcessLookupError):
            (self.group / "cgroup.procs").write_text(str(pid))

    def num_throttled(self) -> int:
        """Return the number of periods in which the group used up its quota."""
        stat = dict(line.split() for line in (self.group / "cpu.stat").read_text().splitlines())
        return int(stat["nr_throttled"])

    def close(self, timeout_s: float = CLOSE_TIMEOUT_S) -> None:
        """Remove the group, if it still exists.

        Raises CoterieError if it still contains processes after `timeout_s`.
        """
        deadline_s = time.monotonic() + timeout_s
        while refusal := _remove(self.group):
            if refusal.errno != errno.EBUSY or time.monotonic() >= deadline_s:
                raise CoterieError(
                    f"Cannot remove the control group {self.group} ({refusal.strerror}): there "
                    f"are {_describe_processes(self.group)}. End them, then close it again."
                ) from refusal
            time.sleep(CLOSE_POLL_S)


# An engine applies a throttle to an agent's process, and passes `duty` to the agent for its pauses.
Throttle = RestThrottle | CgroupThrottle


def core_quotas(speeds: Sequence[float]) -> list[float]:
    """Return the cores of agents that are throttled to these relative speeds."""
    return [THROTTLED_FRACTION * granted_cores() * speed / sum(speeds) for speed in speeds]


def make_throttles(
    cores_by_member: Mapping[str, float | None], root: Path = ROOT
) -> dict[str, Throttle | None]:
    """Create a throttle for each limited agent, with control groups if possible, or else pauses.

    All are of the same kind, so that members stay comparable. A member with pauses is assumed to
    use one thread, so with one core or more it makes none. Groups of dead owners are removed first.
    Raises JobError if the machine has fewer cores.

    >>> make_throttles({"fast": None, "slow": 0.25}, root=Path("/nowhere"))
    {'fast': None, 'slow': RestThrottle(duty=DutyCycle(fraction=0.25))}
    """
    remove_orphan_groups(root)
    throttles: dict[str, Throttle | None] = dict.fromkeys(cores_by_member)
    limited = {name: cores for name, cores in cores_by_member.items() if cores is not None}
    if not can_throttle(root):
        rest_throttles = {
            name: RestThrottle(DutyCycle(min(1.0, cores))) for name, cores in limited.items()
        }
        return {**throttles, **rest_throttles}
    with ExitStack() as undo:
        for name, cores in limited.items():
            throttle = CgroupThrottle(name, cores, root=root)
            undo.callback(throttle.close)
            throttles[name] = throttle
        undo.pop_all()
    return throttles


def can_throttle(root: Path = ROOT) -> bool:
    """Return whether control groups can be created here, by trying to create one.

    >>> can_throttle(root=Path("/nowhere"))
    False
    """
    try:
        CgroupThrottle(".probe", PROBE_CORES, root=root).close()
    except CoterieError:
        return False
    return True


def remove_orphan_groups(root: Path = ROOT) -> tuple[str, ...]:
    """Remove the empty groups of processes that have died, and return their names.

    >>> remove_orphan_groups(root=Path("/nowhere"))
    ()
    """
    cgroup = cgroup_of("cpu", root)
    groups = (
        [group for parent in cgroup.lineage() for group in sorted(parent.glob("coterie-*"))]
        if cgroup
        else []
    )
    return tuple(
        group.name for group in groups if _is_orphan(group.name) and _remove(group) is None
    )


def bandwidth_us(cores: float, period_s: float) -> tuple[int, int]:
    """Return a quota and a period in microseconds whose ratio is `cores`.

    The period is extended if the quota would be too small for the kernel. Raises JobError for
    values that the kernel does not support.

    >>> bandwidth_us(0.25, period_s=0.02), bandwidth_us(0.01, period_s=0.02)
    ((5000, 20000), (1000, 100000))
    """
    shortest_s, longest_s = MIN_PERIOD_US / 1e6, MAX_PERIOD_US / 1e6
    if not shortest_s <= period_s <= longest_s:
        raise JobError(
            f"The throttling period must be from {shortest_s:g} to {longest_s:g} s, but is "
            f"{period_s:g}. A period of 0.02 s suits most steps."
        )
    smallest = MIN_QUOTA_US / MAX_PERIOD_US
    if not smallest <= cores < math.inf:
        raise JobError(
            f"The kernel cannot throttle a process to {cores:g} cores. Use at least {smallest:g}."
        )
    period_us = max(round(period_s * 1e6), math.ceil(MIN_QUOTA_US / cores))
    # Rounded down: version 1 refuses a child that is granted more than its parent.
    return max(MIN_QUOTA_US, math.floor(cores * period_us + 1e-6)), period_us


def _check_name(name: str) -> None:
    if not name or "/" in name or "\0" in name or "\n" in name:
        raise JobError(
            f"The agent name {name!r} cannot name a control group. Use a name without slashes or "
            "line breaks."
        )


def _make_group(name: str, limit_us: tuple[int, int], root: Path) -> Path:
    """Create a limited group as close to this process's own group as the kernel allows."""
    cgroup = cgroup_of("cpu", root)
    if cgroup is None:
        raise _no_group("none")
    refusals = []
    for parent in cgroup.lineage():
        try:
            return _make_under(parent, name, limit_us, cgroup.version)
        except OSError as refusal:
            refusals.append(f"{parent}: {refusal.strerror}")
    raise _no_group("; ".join(refusals))


def _no_group(found: str) -> CoterieError:
    return CoterieError(
        f"No CPU control group is writable ({found}). Run as root to throttle agents."
    )


def _make_under(parent: Path, name: str, limit_us: tuple[int, int], version: int) -> Path:
    if not os.access(parent / "cgroup.procs", os.W_OK):
        # Moving members into the new group needs write access to this one too.
        raise PermissionError(errno.EACCES, "its processes cannot be moved")
    if version == 2:
        # Fails if the group has processes of its own: the caller then tries the one above.
        _enable_cpu_controller(parent)
    group = parent / name
    group.mkdir(exist_ok=True)
    try:
        _write_limit(group, limit_us, version)
    except OSError:
        _remove(group)
        raise
    return group


def _enable_cpu_controller(parent: Path) -> None:
    control_file = parent / "cgroup.subtree_control"
    if "cpu" not in control_file.read_text().split():
        control_file.write_text("+cpu")


def _write_limit(group: Path, limit_us: tuple[int, int], version: int) -> None:
    quota_us, period_us = limit_us
    if version == 2:
        (group / "cpu.max").write_text(f"{quota_us} {period_us}")
        return
    # The quota of an existing group may be invalid with the new period.
    (group / "cpu.cfs_quota_us").write_text("-1")
    (group / "cpu.cfs_period_us").write_text(str(period_us))
    (group / "cpu.cfs_quota_us").write_text(str(quota_us))


def _remove(group: Path) -> OSError | None:
    """Remove a group if it exists, and return the error if that fails."""
    try:
        group.rmdir()
    except FileNotFoundError:
        return None
    except OSError as refusal:
        return refusal
    return None


def _describe_processes(group: Path) -> str:
    pids = (group / "cgroup.procs").read_text().split()
    return f"processes {', '.join(pids)} in it" if pids else "no processes in it"


def _is_orphan(name: str) -> bool:
    owner = re.match(r"coterie-(\d+)-", name)
    return owner is not None and not psutil.pid_exists(int(owner[1]))
