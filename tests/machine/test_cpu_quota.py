"""CPU limits are read again each time, here from an artificial file system."""

from __future__ import annotations

from pathlib import Path

import pytest

from coterie.machine.limits.cpu_quota import CpuGrant

MOUNT = "30 23 0:26 / /sys/fs/cgroup rw - cgroup2 cgroup2 rw"
GROUP, CLOCK = "sys/fs/cgroup/a", "sys/devices/system/cpu/cpufreq/policy0"
LIMITS = {
    "the quota": (f"{GROUP}/cpu.max", "50000 100000", 0.5),
    "the quota above": ("sys/fs/cgroup/cpu.max", "25000 100000", 0.25),
    "the affinity": ("proc/self/status", "Cpus_allowed_list:\t3", 1.0),
    "the clock": (f"{CLOCK}/scaling_max_freq", "1000000", 1.0),
}


def write_file(root: Path, file: str, text: str) -> None:
    (root / file).parent.mkdir(parents=True, exist_ok=True)
    (root / file).write_text(text + "\n")


@pytest.fixture
def root(tmp_path: Path) -> Path:
    write_file(tmp_path, "proc/self/cgroup", "0::/a")
    write_file(tmp_path, "proc/self/mountinfo", MOUNT)
    write_file(tmp_path, "proc/self/status", "Cpus_allowed_list:\t0-3")
    write_file(tmp_path, f"{GROUP}/cpu.max", "max 100000")
    for name in ("scaling_max_freq", "cpuinfo_max_freq"):
        write_file(tmp_path, f"{CLOCK}/{name}", "2000000")
    return tmp_path


@pytest.mark.parametrize("limit", LIMITS)
def test_changed_limits_are_read(root: Path, limit: str) -> None:
    grant = CpuGrant(num_threads=2, root=root)
    assert grant.cores() == 2.0
    file, text, cores = LIMITS[limit]
    write_file(root, file, text)
    assert grant.cores() == cores


def test_a_move_to_another_group_is_noticed(root: Path) -> None:
    grant = CpuGrant(num_threads=1, root=root)
    assert grant.cores() == 1.0
    write_file(root, "sys/fs/cgroup/b/cpu.max", "10000 100000")
    write_file(root, "proc/self/cgroup", "0::/b")
    assert grant.cores() == 0.1


def test_quotas_above_the_number_of_threads_have_no_effect(root: Path) -> None:
    grant = CpuGrant(num_threads=1, root=root)
    for quota in ("400000 100000", "150000 100000"):
        write_file(root, f"{GROUP}/cpu.max", quota)
        assert grant.cores() == 1.0


def test_missing_files_are_no_limits(tmp_path: Path) -> None:
    assert 0 < CpuGrant(num_threads=1, root=tmp_path).cores() <= 1.0
