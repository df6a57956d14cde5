"""Limits the cores of each host of a testbed, with control groups or with pauses.

With control groups, the kernel limits a program and its children, and counts their CPU time.
Without
them, a program gets its fraction in COTERIE_DUTY, and must pause itself with a `DutyCycle`.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Protocol

import psutil

from benchmarks.testbed.links import BedError
from coterie.machine.limits.resources import cgroup_of, granted_cores
from coterie.machine.limits.throttle import CgroupThrottle, DutyCycle

DUTY = "COTERIE_DUTY"
# The shell joins the groups before it becomes the program, so all its threads are inside.
JOIN = 'for g in "$1" "$2"; do echo $$ > "$g/cgroup.procs" || exit 125; done; shift 2; exec "$@"'


class Share(Protocol):
    """The CPU limit and CPU time of one host."""

    @property
    def enforced(self) -> bool:
        """Whether the kernel enforces the limit."""
        ...

    def enter(self) -> list[str]:
        """Return the command prefix that applies the limit."""
        ...

    def environment(self) -> dict[str, str]:
        """Return the environment variables for programs that limit themselves."""
        ...

    def started(self, pid: int) -> None:
        """Register a program that was started on the host."""
        ...

    def change(self, cores: float | None) -> None:
        """Change the limit."""
        ...

    def favour(self) -> None:
        """Give the host priority over other programs on the machine."""
        ...

    def cpu_seconds(self) -> float:
        """Return the CPU seconds used since the host was created."""
        ...

    def num_throttled(self) -> int:
        """Return the number of periods in which the host used up its quota."""
        ...


class GroupShare:
    """A control group with a quota of `cores`, or without a limit for None.

    With cgroup v1, CPU time may be counted in another tree, which then gets a second group.
    """

    enforced = True

    def __init__(self, bed: str, host: str, cores: float | None) -> None:
        self._name = f"{bed}-{host}"
        self.change(cores)
        self._account = _account(self.group)

    def enter(self) -> list[str]:
        return ["sh", "-c", JOIN, "sh", str(self.group), str(self._account)]

    def environment(self) -> dict[str, str]:
        return {}

    def started(self, pid: int) -> None:
        """Do nothing, because the group tracks its processes."""

    def move_in(self) -> None:
        for group in (self.group, self._account):
            (group / "cgroup.procs").write_text(str(os.getpid()))

    def change(self, cores: float | None) -> None:
        # An existing group of this name gets the new limit.
        self.group = CgroupThrottle(self._name, granted_cores() if cores is None else cores).group
        if cores is None:
            _lift(self.group)

    def favour(self) -> None:
        """Give the group a hundred times the default weight."""
        shares_v1 = self.group / "cpu.shares"
        if shares_v1.exists():
            shares_v1.write_text("102400")
        else:
            (self.group / "cpu.weight").write_text("10000")

    def cpu_seconds(self) -> float:
        usage_ns = self._account / "cpuacct.usage"
        if usage_ns.exists():
            return int(usage_ns.read_text()) / 1e9
        return _stat(self._account)["usage_usec"] / 1e6

    def num_throttled(self) -> int:
        return _stat(self.group).get("nr_throttled", 0)


class DutyShare:
    """A limit that programs apply themselves by pausing.

    >>> DutyShare(0.25).environment()
    {'COTERIE_DUTY': '0.25'}
    """

    enforced = False

    def __init__(self, cores: float | None) -> None:
        self._duty = None if cores is None else DutyCycle(min(1.0, cores))
        self._seen_s: dict[int, float] = {}

    def enter(self) -> list[str]:
        return []

    def environment(self) -> dict[str, str]:
        return {} if self._duty is None else {DUTY: str(self._duty.fraction)}

    def started(self, pid: int) -> None:
        self._seen_s[pid] = 0.0

    def change(self, cores: float | None) -> None:
        raise BedError(
            "The cores of running programs cannot be changed, because control groups are not "
            "writable. Run as root."
        )

    def favour(self) -> None:
        """Do nothing, because priorities need control groups."""

    def cpu_seconds(self) -> float:
        """Return the CPU seconds, missing those between the last call and a program's exit."""
        for pid, seen_s in self._seen_s.items():
            with suppress(psutil.Error):
                self._seen_s[pid] = max(seen_s, _tree_s(psutil.Process(pid)))
        return sum(self._seen_s.values())

    def num_throttled(self) -> int:
        return 0


def make_shares(
    bed: str, cores_by_host: Mapping[str, float | None], enforced: bool
) -> dict[str, Share]:
    if enforced:
        return {host: GroupShare(bed, host, cores) for host, cores in cores_by_host.items()}
    return {host: DutyShare(cores) for host, cores in cores_by_host.items()}


def group_parents() -> list[Path]:
    """Return the control groups that may contain the groups of any testbed."""
    trees = [cgroup_of(controller) for controller in ("cpu", "cpuacct", "memory")]
    paths = [path for tree in trees if tree for path in tree.lineage()]
    return list(dict.fromkeys(paths))


def _account(group: Path) -> Path:
    """Return the group that counts CPU time, which may be a namesake in another tree."""
    counts_itself = (group / "cpuacct.usage").exists() or "usage_usec" in _stat(group)
    tree = cgroup_of("cpuacct")
    if counts_itself or tree is None:
        return group
    account = tree.own / group.name
    account.mkdir(exist_ok=True)
    return account


def _lift(group: Path) -> None:
    quota_v1 = group / "cpu.cfs_quota_us"
    if quota_v1.exists():
        quota_v1.write_text("-1")
    else:
        (group / "cpu.max").write_text("max")


def _stat(group: Path) -> dict[str, int]:
    lines = (group / "cpu.stat").read_text().splitlines()
    return {name: int(value) for name, value in map(str.split, lines)}


def _tree_s(process: psutil.Process) -> float:
    times = [p.cpu_times() for p in (process, *process.children(recursive=True))]
    return float(sum(t.user + t.system + t.children_user + t.children_system for t in times))
