"""Reads which CPU cores, memory and GPUs this process may use.

psutil, `os.cpu_count` and torch count all cores, but a container may be granted a fraction of one.
So this reads Linux control groups, from the process's own group up to the root; without them, all
cores and memory count. Functions take the `root` of the file system, which is a folder in tests.
"""

from __future__ import annotations

import os
import re
import shutil
import socket
import subprocess
import sys
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path, PurePosixPath

import psutil

from coterie.errors import CoterieError
from coterie.machine.processes.python_command import isolated_command

ROOT = Path("/")
DEVICE_VARIABLE = "COTERIE_DEVICE"
NVIDIA_SMI_TIMEOUT_S = 20.0  # a sleeping driver takes seconds to respond
CSV_FORMAT = "--format=csv,noheader,nounits"
MIB = 1024**2
MEMORY_FRACTION = 0.8  # of a machine's free memory that a run uses, for all its agents together
_last_memory_bytes: list[int] = []

# The processes wait for a start signal: if their measurements did not overlap, each could use the
# whole quota.
_SPIN_SCRIPT = """
import sys, time
print(flush=True)
sys.stdin.readline()
start_s, start_cpu_s = time.perf_counter(), time.process_time()
while time.perf_counter() - start_s < float(sys.argv[1]):
    pass
print((time.process_time() - start_cpu_s) / (time.perf_counter() - start_s))
"""


@dataclass(frozen=True)
class Gpu:
    """A GPU. `memory_bytes` is None if it shares the host's memory.

    >>> Gpu("NVIDIA T4", 16 * 1024**3).name
    'NVIDIA T4'
    """

    name: str
    memory_bytes: int | None
    architecture: str = ""  # such as "sm_89" or "gfx1100"

    def describe(self) -> str:
        """Return the name with the memory."""
        return (
            f"{self.name} {self.memory_bytes / 2**30:.1f} GiB" if self.memory_bytes else self.name
        )


@dataclass(frozen=True)
class Cgroup:
    """The control group of this process for one controller, and the topmost visible group.

    >>> group = Cgroup(2, own=Path("/sys/fs/cgroup/a/b"), top=Path("/sys/fs/cgroup"))
    >>> [str(path) for path in group.lineage()]
    ['/sys/fs/cgroup/a/b', '/sys/fs/cgroup/a', '/sys/fs/cgroup']
    """

    version: int  # 1 or 2
    own: Path
    top: Path

    def lineage(self) -> tuple[Path, ...]:
        """Return the groups whose limits apply to this process, from its own up to the top."""
        upward = (self.own, *self.own.parents)
        return tuple(path for path in upward if path.is_relative_to(self.top))


@dataclass(frozen=True)
class MachineResources:
    """The CPU, memory and GPUs that this process may use.

    >>> MachineResources("box", 0.5, 8, 2**31, 2**30, ()).cores
    0.5
    """

    name: str
    quota_cores: float | None  # CPU-seconds per second by control groups; None: no limit
    affinity_cores: int  # cores on which the process may run
    memory_limit_bytes: int
    memory_available_bytes: int
    gpus: tuple[Gpu, ...]

    @property
    def cores(self) -> float:
        """The number of usable cores, which may be a fraction."""
        return _least_cores(self.quota_cores, self.affinity_cores)


def read_resources(root: Path = ROOT) -> MachineResources:
    """Read this machine's resources. This can take seconds if a GPU driver has to wake up.

    >>> read_resources().cores > 0
    True
    """
    return MachineResources(
        name=socket.gethostname(),
        quota_cores=cpu_quota_cores(root),
        affinity_cores=affinity_cores(root),
        memory_limit_bytes=memory_limit_bytes(root),
        memory_available_bytes=memory_available_bytes(root),
        gpus=gpus(),
    )


def granted_cores(root: Path = ROOT) -> float:
    """Return the number of usable cores, which is the smaller of quota and affinity.

    >>> 0 < granted_cores() <= affinity_cores()
    True
    """
    return _least_cores(cpu_quota_cores(root), affinity_cores(root))


def cpu_quota_cores(root: Path = ROOT) -> float | None:
    """Return the smallest CPU quota of this process's control groups, or None without one.

    >>> quota = cpu_quota_cores()
    >>> quota is None or quota > 0
    True
    """
    return cgroup_quota_cores(cgroup_of("cpu", root))


def cgroup_quota_cores(group: Cgroup | None) -> float | None:
    """Return the smallest CPU quota of a group and its ancestors, or None without one."""
    quotas = [_read_quota_cores(path) for path in group.lineage()] if group else []
    return min((quota for quota in quotas if quota is not None), default=None)


def affinity_cores(root: Path = ROOT) -> int:
    """Return the number of cores that affinity and cpusets allow this process to run on.

    >>> affinity_cores() >= 1
    True
    """
    allowed = re.search(r"^Cpus_allowed_list:\s*(\S+)", read_text(root / "proc/self/status"), re.M)
    return _count_cpus(allowed[1]) if allowed else os.cpu_count() or 1


def memory_limit_bytes(root: Path = ROOT) -> int:
    """Return the smallest memory limit of this process's groups, or the physical memory.

    >>> memory_limit_bytes() >= memory_available_bytes()
    True
    """
    physical = _meminfo_bytes(root, "MemTotal") or system_memory_bytes()[0]
    return _smallest_limit(_memory_limit_bytes, physical, root)


def memory_group_id(root: Path = ROOT) -> int:
    """Identify the control group whose memory limit this process shares, or return 0.

    Containers see their own groups under the same path, but with different inodes.
    """
    group = cgroup_of("memory", root)
    limit_bytes = memory_limit_bytes(root)
    downward = reversed(group.lineage() if group else ())
    return next((p.stat().st_ino for p in downward if _memory_limit_bytes(p) == limit_bytes), 0)


def memory_available_bytes(root: Path = ROOT) -> int:
    """Return the available memory, including file caches that the kernel can drop.

    >>> memory_available_bytes() > 0
    True
    """
    free = _meminfo_bytes(root, "MemAvailable") or system_memory_bytes()[1]
    return _smallest_limit(_memory_free_bytes, free, root)


def system_memory_bytes() -> tuple[int, int]:
    """Return the total and the available memory, or the last known values if the query fails.

    It is reported to fail on some releases of macOS. Without any value, half counts as available.
    """
    try:
        memory = psutil.virtual_memory()
        _last_memory_bytes[:] = memory.total, memory.available
    except RuntimeError, OSError:
        if not _last_memory_bytes:
            if not hasattr(os, "sysconf"):
                raise
            total_bytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
            return total_bytes, total_bytes // 2
    return _last_memory_bytes[0], _last_memory_bytes[1]


def gpus() -> tuple[Gpu, ...]:
    """Return the GPUs that `nvidia-smi` lists, whether or not PyTorch can use them.

    >>> all(gpu.name for gpu in gpus())
    True
    """
    output = tool_output("nvidia-smi", "--query-gpu=name,memory.total", CSV_FORMAT)
    return tuple(_gpu(line) for line in output.splitlines() if line.strip())


def tool_output(name: str, *options: str, check: bool = True) -> str:
    """Return the output of a tool that describes the hardware, or "" if it is missing or fails."""
    if tool := shutil.which(name):
        with suppress(OSError, subprocess.SubprocessError):
            done = subprocess.run(
                [tool, *options], capture_output=True, timeout=NVIDIA_SMI_TIMEOUT_S, check=check
            )
            return done.stdout.decode(errors="replace").strip()
    return ""


def requested_device(environment: Mapping[str, str] = os.environ) -> str:
    """Return the type of device that the user has chosen, or "" to use the best one."""
    return environment.get(DEVICE_VARIABLE, "").strip().lower()


def achieved_cores(seconds: float = 0.3) -> float:
    """Measure the usable cores by running a busy loop on each of them for `seconds`.

    The result includes the effects of quotas, other programs and stolen time. As quota periods
    take 100 ms by default, it is accurate to about a third for small quotas. Raises CoterieError
    if a process of the measurement ends early.

    >>> achieved_cores(seconds=0.01) > 0
    True
    """
    command = isolated_command("-c", _SPIN_SCRIPT, str(seconds))
    with ExitStack() as stack:
        spinners = [stack.enter_context(_start_spinner(command)) for _ in range(affinity_cores())]
        for spinner in spinners:
            _read_line(spinner)
        for spinner in spinners:
            _begin_spinning(spinner)
        return sum(float(_read_line(spinner)) for spinner in spinners)


def cgroup_of(controller: str, root: Path = ROOT) -> Cgroup | None:
    """Return this process's control group for "cpu" or "memory", or None without cgroups.

    On a hybrid system, a controller belongs to either version, so version 1 is tried first. Among
    several mounts, the one that contains most of the group's path is used.

    >>> cgroup_of("cpu", root=Path("/nowhere")) is None
    True
    """
    paths = _own_paths(root)
    mounts = _own_mounts() if root == ROOT else _mounts(root)
    for name in (controller, _UNIFIED):
        groups = [m.locate(paths[name]) for m in mounts if name in paths and name in m.controllers]
        if groups:
            return max(groups, key=lambda group: len(group.lineage()))
    return None


_UNIFIED = ""  # /proc/self/cgroup names no controllers for version 2


@dataclass(frozen=True)
class _CgroupMount:
    """One mounted cgroup tree: its controllers, the branch it contains, and the mount point."""

    controllers: frozenset[str]
    mount_root: PurePosixPath
    mount_point: Path

    def locate(self, path: str) -> Cgroup:
        """Return the group at `path`, or the top group if a cgroup namespace hides it."""
        version = 2 if _UNIFIED in self.controllers else 1
        wanted = PurePosixPath(path)
        if ".." not in wanted.parts and wanted.is_relative_to(self.mount_root):
            own = self.mount_point / wanted.relative_to(self.mount_root)
            if own.is_dir():
                return Cgroup(version, own, self.mount_point)
        return Cgroup(version, self.mount_point, self.mount_point)


def _own_paths(root: Path) -> dict[str, str]:
    """Parse this process's group for each controller from lines such as `4:cpu,cpuacct:/a/b`."""
    lines = (line.split(":", 2) for line in read_text(root / "proc/self/cgroup").splitlines())
    return {name: path for _, names, path in lines for name in names.split(",")}


@cache
def _own_mounts() -> list[_CgroupMount]:
    """Read this machine's cgroup trees once, since the free memory is polled every second."""
    return _mounts(ROOT)


def _mounts(root: Path) -> list[_CgroupMount]:
    """Parse the cgroup trees from /proc/self/mountinfo, as proc_pid_mountinfo(5) describes."""
    mounts = []
    for line in read_text(root / "proc/self/mountinfo").splitlines():
        before, _, after = line.partition(" - ")
        _, _, _, mount_root, mount_point, *_ = before.split(" ")
        kind, _, options = after.split(" ", 2)
        if kind not in ("cgroup", "cgroup2"):
            continue
        controllers = options.split(",") if kind == "cgroup" else [_UNIFIED]
        folder = root / _unescape(mount_point).lstrip("/")
        mounts.append(
            _CgroupMount(frozenset(controllers), PurePosixPath(_unescape(mount_root)), folder)
        )
    return mounts


def _unescape(text: str) -> str:
    """Decode octal escapes: mountinfo writes a space as \\040."""
    return re.sub(r"\\([0-7]{3})", lambda octal: chr(int(octal[1], 8)), text)


def _read_quota_cores(group: Path) -> float | None:
    v1 = f"{read_text(group / 'cpu.cfs_quota_us')} {read_text(group / 'cpu.cfs_period_us')}"
    quota_and_period = (read_text(group / "cpu.max") or v1).split()
    if len(quota_and_period) < 2 or quota_and_period[0] in ("max", "-1"):
        return None
    return int(quota_and_period[0]) / int(quota_and_period[1])


def _memory_limit_bytes(group: Path) -> int | None:
    text = read_text(group / "memory.max") or read_text(group / "memory.limit_in_bytes")
    return int(text) if text.isdecimal() else None


def _memory_free_bytes(group: Path) -> int | None:
    limit = _memory_limit_bytes(group)
    used = read_text(group / "memory.current") or read_text(group / "memory.usage_in_bytes")
    if limit is None or not used:
        return limit
    return max(0, limit - max(0, int(used) - _reclaimable_bytes(group)))


def _reclaimable_bytes(group: Path) -> int:
    """Return the size of the cached files that the kernel can drop without writing them first.

    The totals `file` and `cache` would include shared memory, which cannot be dropped.
    """
    stat = dict(line.split() for line in read_text(group / "memory.stat").splitlines())
    if "total_inactive_file" in stat:  # In version 1, only these counters include the children.
        cached = ("total_active_file", "total_inactive_file")
        unwritten = ("total_dirty", "total_writeback")
    else:
        cached = ("active_file", "inactive_file")
        unwritten = ("file_dirty", "file_writeback")
    cached_bytes = sum(int(stat.get(name, 0)) for name in cached)
    unwritten_bytes = sum(int(stat.get(name, 0)) for name in unwritten)
    return max(0, cached_bytes - unwritten_bytes)


def _smallest_limit(read: Callable[[Path], int | None], physical: int, root: Path) -> int:
    group = cgroup_of("memory", root)
    limits = [read(path) for path in group.lineage()] if group else []
    return min([limit for limit in limits if limit is not None] + [physical])


def _least_cores(quota: float | None, affinity: int) -> float:
    return affinity if quota is None else min(quota, affinity)


def _meminfo_bytes(root: Path, field: str) -> int:
    found = re.search(rf"^{field}:\s*(\d+) kB", read_text(root / "proc/meminfo"), re.M)
    return int(found[1]) * 1024 if found else 0


def _count_cpus(ranges: str) -> int:
    """Count the cores in a list such as `0-3,8`."""
    ends = (part.split("-") for part in ranges.split(","))
    return sum(int(end[-1]) - int(end[0]) + 1 for end in ends)


def _gpu(line: str) -> Gpu:
    name, _, memory_mib = line.rpartition(",")
    memory_mib = memory_mib.strip()
    return Gpu(name.strip(), int(memory_mib) * MIB if memory_mib.isdecimal() else None)


def _start_spinner(command: list[str]) -> subprocess.Popen[str]:
    pipe = subprocess.PIPE
    return subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, bufsize=1)


def _begin_spinning(spinner: subprocess.Popen[str]) -> None:
    assert spinner.stdin is not None
    with suppress(BrokenPipeError):  # `_read_line` reports a process that has ended
        spinner.stdin.write("\n")


def _read_line(spinner: subprocess.Popen[str]) -> str:
    assert spinner.stdout is not None
    line = spinner.stdout.readline()
    if not line:
        raise CoterieError(
            f"A process that measures the CPU ended with code {spinner.wait()}. Check that "
            f"{sys.executable} may start processes on this machine."
        )
    return line


def read_text(path: Path) -> str:
    """Return the content of a file, or "" if it cannot be read."""
    try:
        return path.read_text().strip()
    except OSError:
        return ""
