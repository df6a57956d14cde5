"""Checks whether this machine can run agents well.

`gather_facts` examines the machine; each check is a pure function from these facts to its
findings. Nothing here imports torch: versions come from package metadata, and a child process asks
PyTorch for its devices.
"""

from __future__ import annotations

import math
import os
import platform
import re
import shutil
import sys
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass, field
from importlib import metadata
from pathlib import Path
from typing import Any, Literal

import psutil

from coterie.machine.compute.devices import (
    Devices,
    find_devices,
    hidden_gpu_cause,
    unused_gpu_problem,
)
from coterie.machine.limits.resources import MachineResources, achieved_cores, read_resources
from coterie.machine.limits.throttle import can_throttle
from coterie.machine.network.addresses import listen_on, parse_listen_address
from coterie.machine.network.interfaces import InterfaceAddress, own_addresses

Severity = Literal["error", "warning", "note"]

GIB = 1024**3
MIN_FREE_DISK_BYTES = GIB  # for a few checkpoints of a small model, and the event log
MIN_FREE_MEMORY_BYTES = GIB  # importing torch takes about half of it
MIN_SHM_BYTES = GIB // 4  # containers often have 64 MiB, too little for data loaders with workers
MIN_ACHIEVED_FRACTION = 0.7  # of the granted cores; a short test is accurate to about a third

# As in pyproject.toml: a checkout that is not installed has no metadata with them.
LOWEST_VERSIONS: Mapping[str, str] = {
    "torch": "2.9",
    "numpy": "2.3.2",
    "pyzmq": "27",
    "pydantic": "2.12",
    "pyyaml": "6.0.3",
    "typer": "0.20",
    "rich": "13",
    "safetensors": "0.8",
    "psutil": "6.0",
    "packaging": "23",
    "scipy": "1.16.1",
    "babel": "2.14",
    "cryptography": "44",
    "filelock": "3.16",
    "greenlet": "3.2.3",
    "spake2": "0.9",
    "zeroconf": "0.148",
    "chardet": "7.9",
    "wakepy": "1.0",
}


@dataclass(frozen=True)
class HealthFinding:
    """A problem, or a fact worth knowing, and what to do about it.

    >>> HealthFinding("note", "a spare disk", "use it").severity
    'note'
    """

    severity: Severity  # error: runs will fail; warning: they will be slow or fragile
    found: str
    fix: str


@dataclass(frozen=True)
class MachineFacts:
    """The properties of a machine that the checks examine."""

    machine: MachineResources
    reported_cores: int  # by psutil, without quotas
    achieved_cores: float  # CPU-seconds per second in a short measurement
    has_nvidia_smi: bool
    can_throttle: bool
    listen: str
    listen_refusal: str  # why a coordinator cannot listen there, or empty
    runs: str  # the folder for runs
    runs_writable: bool
    disk_free_bytes: int
    shm_bytes: int | None  # size of /dev/shm, if there is one
    python: str
    versions: Mapping[str, str | None]  # by package; None: not installed
    addresses: tuple[InterfaceAddress, ...] = ()
    devices: Devices = field(default_factory=Devices)  # those that PyTorch can use


@dataclass(frozen=True)
class Diagnosis:
    """The result of an examination.

    >>> facts = gather_facts("127.0.0.1:0", Path("runs"), spin_s=0.01)
    >>> Diagnosis(facts, (HealthFinding("note", "a spare disk", "use it"),)).is_healthy
    True
    """

    facts: MachineFacts
    findings: tuple[HealthFinding, ...]

    @property
    def is_healthy(self) -> bool:
        """Whether there is no finding of severity error."""
        return all(finding.severity != "error" for finding in self.findings)

    def as_dict(self) -> dict[str, Any]:
        """Return the diagnosis as plain values for JSON."""
        return {"healthy": self.is_healthy, "cores": self.facts.machine.cores, **asdict(self)}

    def lines(self) -> list[str]:
        """Return the diagnosis as lines of text."""
        lines = [f"{name:<10} {fact}" for name, fact in _describe(self.facts).items()]
        for finding in self.findings:
            lines += [f"{finding.severity}: {finding.found}", f"  to do: {finding.fix}"]
        return lines if self.findings else [*lines, "no problems found"]


def examine(
    listen: str = "127.0.0.1:0", runs: Path = Path("runs"), spin_s: float = 0.3
) -> Diagnosis:
    """Examine this machine, including a CPU test that takes about `spin_s`.

    Raises JobError if `listen` is not HOST:PORT.

    >>> examine(spin_s=0.01).as_dict()["facts"]["listen"]
    '127.0.0.1:0'
    """
    facts = gather_facts(listen, runs, spin_s)
    return Diagnosis(facts, diagnose(facts))


def gather_facts(listen: str, runs: Path, spin_s: float) -> MachineFacts:
    """Measure the properties of this machine that the checks need.

    >>> gather_facts("127.0.0.1:0", Path("runs"), spin_s=0.01).reported_cores > 0
    True
    """
    existing_folder = _nearest_folder(runs)
    shm = Path("/dev/shm")
    return MachineFacts(
        machine=read_resources(),
        reported_cores=psutil.cpu_count() or 1,
        achieved_cores=achieved_cores(spin_s),
        has_nvidia_smi=shutil.which("nvidia-smi") is not None,
        can_throttle=can_throttle(),
        listen=listen,
        listen_refusal=listen_refusal(listen),
        runs=str(runs),
        runs_writable=os.access(existing_folder, os.W_OK),
        disk_free_bytes=shutil.disk_usage(existing_folder).free,
        shm_bytes=shutil.disk_usage(shm).total if shm.is_dir() else None,
        python=platform.python_version(),
        versions={name: _version(name) for name in LOWEST_VERSIONS},
        addresses=tuple(own_addresses()),
        devices=find_devices(),
    )


def diagnose(facts: MachineFacts) -> tuple[HealthFinding, ...]:
    """Run all checks, and return their findings with the most severe first.

    >>> facts = gather_facts("127.0.0.1:0", Path("runs"), spin_s=0.01)
    >>> from dataclasses import replace
    >>> diagnose(replace(facts, runs_writable=False))[0].severity
    'error'
    """
    found = [finding for check in CHECKS for finding in check(facts)]
    return tuple(sorted(found, key=lambda f: ("error", "warning", "note").index(f.severity)))


def listen_refusal(listen: str) -> str:
    """Return why this machine cannot listen on HOST:PORT, or "" if it can.

    Raises JobError if `listen` is not HOST:PORT.

    >>> listen_refusal("127.0.0.1:0")
    ''
    """
    host_and_port = parse_listen_address(listen)
    try:
        listen_on(*host_and_port).close()
    except OSError as refusal:
        return refusal.strerror or str(refusal)
    return ""


def check_cores(achieved: float, granted: float) -> HealthFinding | None:
    """Return a warning if a short test obtained clearly fewer cores than are granted.

    >>> check_cores(achieved=1.9, granted=2.0) is None
    True
    """
    if achieved >= MIN_ACHIEVED_FRACTION * granted:
        return None
    return HealthFinding(
        "warning",
        f"a short test obtained only {achieved:.2f} of the {granted:g} granted cores",
        "stop other programs; on a rented machine, neighbours may use the cores",
    )


def _check_libraries(facts: MachineFacts) -> Iterator[HealthFinding]:
    missing = [name for name, version in facts.versions.items() if version is None]
    if missing:
        wanted = " ".join(f"'{name}>={LOWEST_VERSIONS[name]}'" for name in missing)
        yield HealthFinding(
            "error", f"not installed: {', '.join(missing)}", f"pip install {wanted}"
        )
    old = {
        name: version
        for name, version in facts.versions.items()
        if version is not None and _release(version) < _release(LOWEST_VERSIONS[name])
    }
    if old:
        found = ", ".join(f"{name} {version}" for name, version in old.items())
        wanted = " ".join(f"'{name}>={LOWEST_VERSIONS[name]}'" for name in old)
        yield HealthFinding("error", f"too old: {found}", f"pip install -U {wanted}")


def _check_port_and_disk(facts: MachineFacts) -> Iterator[HealthFinding]:
    if facts.listen_refusal:
        yield HealthFinding(
            "error",
            f"cannot listen on {facts.listen}: {facts.listen_refusal}",
            "choose an address of this machine and a free port, or port 0 for any free one",
        )
    if not facts.runs_writable:
        yield HealthFinding(
            "error",
            f"the folder for runs, {facts.runs}, is not writable",
            "choose a folder that you can write to",
        )
    if facts.disk_free_bytes < MIN_FREE_DISK_BYTES:
        yield HealthFinding(
            "error" if facts.disk_free_bytes == 0 else "warning",
            f"only {_gib(facts.disk_free_bytes)} of disk space is free for runs ({facts.runs})",
            "remove old checkpoints, or keep runs on another disk",
        )


def _check_memory_and_cores(facts: MachineFacts) -> Iterator[HealthFinding]:
    machine = facts.machine
    if machine.memory_available_bytes < MIN_FREE_MEMORY_BYTES:
        yield HealthFinding(
            "warning",
            f"{_gib(machine.memory_available_bytes)} of memory available, "
            f"of {_gib(machine.memory_limit_bytes)} granted",
            "stop other programs, or raise the container's memory limit",
        )
    quota = facts.machine.quota_cores
    seen = facts.machine.affinity_cores
    if quota is not None and quota < seen:
        yield HealthFinding(
            "warning",
            f"a quota grants {quota:g} cores, while torch sees {seen} and starts as many threads",
            f"export OMP_NUM_THREADS={max(1, math.floor(quota))} before starting an agent",
        )
    if finding := check_cores(facts.achieved_cores, machine.cores):
        yield finding


def _check_gpus(facts: MachineFacts) -> Iterator[HealthFinding]:
    if facts.has_nvidia_smi and not (facts.machine.gpus or facts.devices.gpus):
        yield HealthFinding(
            "warning",
            "nvidia-smi is installed but lists no GPU",
            "run nvidia-smi to see the driver's error; start the container with its GPUs",
        )
    if problem := unused_gpu_problem(facts.devices, facts.machine.gpus):
        yield HealthFinding("warning", *problem)
    elif variable := hidden_gpu_cause(facts.devices, facts.machine.gpus):
        yield HealthFinding(
            "note",
            f"a GPU is not used, because {variable} excludes it",
            f"unset {variable} to use all GPUs",
        )


def _check_container(facts: MachineFacts) -> Iterator[HealthFinding]:
    if facts.shm_bytes is not None and facts.shm_bytes < MIN_SHM_BYTES:
        yield HealthFinding(
            "warning",
            f"/dev/shm has only {_gib(facts.shm_bytes)}, and DataLoader workers need it to pass "
            "batches",
            "start the container with --shm-size=1g, or set num_workers=0",
        )
    if not facts.can_throttle and sys.platform == "linux":
        yield HealthFinding(
            "note",
            "control groups cannot be written, so throttled agents pause between steps instead",
            "run as root to let the kernel throttle them",
        )


CHECKS = (
    _check_libraries,
    _check_port_and_disk,
    _check_memory_and_cores,
    _check_gpus,
    _check_container,
)


def _describe(facts: MachineFacts) -> dict[str, str]:
    machine = facts.machine
    quota = "none" if machine.quota_cores is None else f"{machine.quota_cores:g}"
    installed = [f"{name} {version}" for name, version in facts.versions.items() if version]
    return {
        "cores": f"{machine.cores:g} granted (quota {quota}, affinity {machine.affinity_cores}), "
        f"{facts.achieved_cores:.2f} obtained, psutil reports {facts.reported_cores}",
        "memory": f"{_gib(machine.memory_available_bytes)} available "
        f"of {_gib(machine.memory_limit_bytes)}",
        "gpus": ", ".join(gpu.describe() for gpu in machine.gpus or facts.devices.gpus) or "none",
        "device": facts.devices.describe(),
        "disk": f"{_gib(facts.disk_free_bytes)} free for {facts.runs}",
        "/dev/shm": "none" if facts.shm_bytes is None else _gib(facts.shm_bytes),
        "addresses": ", ".join(f"{a.host} ({a.interface}, {a.kind})" for a in facts.addresses)
        or "none",
        "listen": f"{facts.listen} {'refused' if facts.listen_refusal else 'free'}",
        "throttling": "control groups" if facts.can_throttle else "pauses between steps",
        "python": facts.python,
        "libraries": ", ".join(installed) or "none",
    }


def _gib(num_bytes: int) -> str:
    return f"{num_bytes / GIB:.1f} GiB"


def _nearest_folder(path: Path) -> Path:
    """Return the folder, or its closest parent that exists."""
    return next(p for p in (path.absolute(), *path.absolute().parents) if p.is_dir())


def _version(distribution: str) -> str | None:
    try:
        return metadata.version(distribution)
    except metadata.PackageNotFoundError:
        return None


def _release(version: str) -> tuple[int, ...]:
    """Return the first three numbers of a version, such as (2, 13, 0) for `2.13.0a0+git`."""
    numbers = re.findall(r"\d+", version.partition("+")[0])
    return tuple(int(number) for number in [*numbers, 0, 0][:3])
