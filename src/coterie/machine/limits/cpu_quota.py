"""Reads how much CPU a machine currently grants to this process.

An orchestrator may change quotas and allowed cores during a run, and a laptop its clock rate.
Reading the limits is faster and more reliable than measuring the time of steps.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

import torch

from coterie.machine.limits.resources import (
    ROOT,
    Cgroup,
    affinity_cores,
    cgroup_of,
    cgroup_quota_cores,
    granted_cores,
    read_text,
)

CPUFREQ_FOLDER = "sys/devices/system/cpu/cpufreq"


@dataclass
class CpuGrant:
    """Reads how many cores a process with `num_threads` threads can use at present.

    >>> 0 < CpuGrant(num_threads=1).cores() <= 1
    True
    """

    num_threads: int
    root: Path = ROOT
    _cgroup_text: str = field(default="", init=False)  # of /proc/self/cgroup, for `_cgroup`
    _cgroup: Cgroup | None = field(default=None, init=False)

    def __post_init__(self) -> None:
        self._policies = sorted((self.root / CPUFREQ_FOLDER).glob("policy*"))

    def cores(self) -> float:
        """Return the smallest of quota, affinity and threads, scaled by the allowed clock rate.

        Limits that cannot be read are ignored.
        """
        quota = cgroup_quota_cores(self._own_cgroup())
        cores = min(self.num_threads, affinity_cores(self.root))
        return self._clock_fraction() * (cores if quota is None else min(quota, cores))

    def _own_cgroup(self) -> Cgroup | None:
        cgroup_text = read_text(self.root / "proc/self/cgroup")
        if cgroup_text != self._cgroup_text:
            self._cgroup_text, self._cgroup = cgroup_text, cgroup_of("cpu", self.root)
        return self._cgroup

    def _clock_fraction(self) -> float:
        """Return the allowed clock rate as a fraction of the maximum, averaged over core groups."""
        fractions = [
            _read_hertz(policy / "scaling_max_freq") / _read_hertz(policy / "cpuinfo_max_freq")
            for policy in self._policies
            if _read_hertz(policy / "scaling_max_freq") and _read_hertz(policy / "cpuinfo_max_freq")
        ]
        return sum(fractions) / len(fractions) if fractions else 1.0


def make_cores_reader(device: str) -> Callable[[], float | None]:
    """Return a function that reads the granted cores. For a GPU, that function returns None.

    >>> make_cores_reader("cuda")() is None
    True
    """
    return CpuGrant(torch.get_num_threads()).cores if device == "cpu" else lambda: None


def _read_hertz(file: Path) -> int:
    text = read_text(file)
    return int(text) if text.isdecimal() else 0


def limit_threads_to_quota() -> None:
    """Use at most one thread for each granted core, unless the user has chosen their number.

    PyTorch counts the machine's cores, and its spinning threads would use up a container's quota.
    """
    limit = max(1, int(granted_cores()))
    if torch.get_num_threads() > limit and not os.environ.get("OMP_NUM_THREADS"):
        torch.set_num_threads(limit)
