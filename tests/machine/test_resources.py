from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from coterie.errors import CoterieError
from coterie.machine.limits import resources
from coterie.machine.limits.resources import (
    Cgroup,
    Gpu,
    MachineResources,
    achieved_cores,
    affinity_cores,
    cgroup_of,
    cpu_quota_cores,
    gpus,
    granted_cores,
    memory_available_bytes,
    memory_limit_bytes,
    read_resources,
)

V2_MOUNT = "30 23 0:26 / /sys/fs/cgroup rw,nosuid - cgroup2 cgroup2 rw,nsdelegate"
CPU_MOUNT = "32 31 0:29 / /sys/fs/cgroup/cpu,cpuacct rw - cgroup cgroup rw,cpu,cpuacct"
MEMORY_MOUNT = "36 31 0:33 / /sys/fs/cgroup/memory rw shared:9 - cgroup cgroup rw,memory"
UNIFIED_MOUNT = "41 31 0:38 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw"
GIB = 1024**3


def build(root: Path, files: dict[str, str]) -> Path:
    """A file system with these files, as the kernel would show them."""
    for name, text in files.items():
        path = root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text + "\n")
    return root


def v2(root: Path, path: str = "/a/b", **files: str) -> Path:
    """A machine with cgroup version 2; `files` are those of the process's group."""
    own = f"sys/fs/cgroup{path}".rstrip("/")
    content = {f"{own}/{name.replace('_', '.', 1)}": text for name, text in files.items()}
    return build(
        root,
        {"proc/self/cgroup": f"0::{path}", "proc/self/mountinfo": V2_MOUNT, **content},
    )


class TestQuota:
    def test_v2_reads_the_processs_group(self, tmp_path: Path) -> None:
        assert cpu_quota_cores(v2(tmp_path, cpu_max="25000 100000")) == 0.25

    @pytest.mark.parametrize("content", ["max 100000", "max"])
    def test_v2_max_is_no_limit(self, tmp_path: Path, content: str) -> None:
        assert cpu_quota_cores(v2(tmp_path, cpu_max=content)) is None

    def test_the_smallest_quota_of_all_groups_applies(self, tmp_path: Path) -> None:
        root = v2(tmp_path, cpu_max="400000 100000")
        build(root, {"sys/fs/cgroup/a/cpu.max": "150000 100000"})
        assert cpu_quota_cores(root) == 1.5

    def test_v1_legacy(self, tmp_path: Path) -> None:
        group = "sys/fs/cgroup/cpu,cpuacct"
        root = build(
            tmp_path,
            {
                "proc/self/cgroup": "5:memory:/\n4:cpu,cpuacct:/job",
                "proc/self/mountinfo": f"{MEMORY_MOUNT}\n{CPU_MOUNT}",
                f"{group}/cpu.cfs_quota_us": "-1",
                f"{group}/cpu.cfs_period_us": "100000",
                f"{group}/job/cpu.cfs_quota_us": "5600",
                f"{group}/job/cpu.cfs_period_us": "20000",
            },
        )
        assert cpu_quota_cores(root) == 0.28

    def test_hybrid_systems_use_the_tree_with_the_controller(self, tmp_path: Path) -> None:
        root = build(
            tmp_path,
            {
                "proc/self/cgroup": "4:memory:/\n0::/job",
                "proc/self/mountinfo": f"{MEMORY_MOUNT}\n{UNIFIED_MOUNT}",
                "sys/fs/cgroup/unified/job/cpu.max": "50000 100000",
                "sys/fs/cgroup/memory/memory.limit_in_bytes": "9223372036854771712",
            },
        )
        cpu, memory = cgroup_of("cpu", root), cgroup_of("memory", root)
        assert cpu is not None
        assert memory is not None
        assert (cpu.version, memory.version) == (2, 1)
        assert cpu_quota_cores(root) == 0.5

    def test_a_mount_of_one_branch(self, tmp_path: Path) -> None:
        root = build(
            tmp_path,
            {
                "proc/self/cgroup": "4:cpu:/docker/f00/inner",
                "proc/self/mountinfo": "3 2 0:1 /docker/f00 /sys/fs/cgroup/cpu rw - cgroup c cpu",
                "sys/fs/cgroup/cpu/cpu.cfs_quota_us": "50000",
                "sys/fs/cgroup/cpu/cpu.cfs_period_us": "100000",
                "sys/fs/cgroup/cpu/inner/cpu.cfs_quota_us": "20000",
                "sys/fs/cgroup/cpu/inner/cpu.cfs_period_us": "100000",
            },
        )
        assert cpu_quota_cores(root) == 0.2

    @pytest.mark.parametrize("path", ["/docker/f00", "/../sibling"])
    def test_a_namespace_without_the_path(self, tmp_path: Path, path: str) -> None:
        root = build(
            tmp_path,
            {
                "proc/self/cgroup": f"0::{path}",
                "proc/self/mountinfo": V2_MOUNT,
                "sys/fs/cgroup/cpu.max": "75000 100000",
                "sys/fs/sibling/cpu.max": "1000 100000",
            },
        )
        assert cpu_quota_cores(root) == 0.75

    def test_the_mount_with_most_of_the_path_is_used(self, tmp_path: Path) -> None:
        inner = "3 2 0:26 /a/b /mnt/branch rw - cgroup2 cgroup2 rw"
        root = v2(tmp_path, cpu_max="max 100000")
        build(
            root,
            {
                "proc/self/mountinfo": f"{inner}\n{V2_MOUNT}",
                "mnt/branch/cpu.max": "max 100000",
                "sys/fs/cgroup/a/cpu.max": "30000 100000",
            },
        )
        assert cpu_quota_cores(root) == 0.3

    def test_a_space_in_the_mount_point(self, tmp_path: Path) -> None:
        root = build(
            tmp_path,
            {
                "proc/self/cgroup": "0::/",
                "proc/self/mountinfo": r"3 2 0:26 / /my\040groups rw - cgroup2 cgroup2 rw",
                "my groups/cpu.max": "10000 100000",
            },
        )
        assert cpu_quota_cores(root) == 0.1

    def test_no_cgroups_no_quota(self, tmp_path: Path) -> None:
        assert cpu_quota_cores(tmp_path) is None

    @settings(max_examples=20)
    @given(quotas=st.lists(st.integers(1_000, 10**7), min_size=1, max_size=4))
    def test_the_smallest_quota_is_the_minimum(
        self, tmp_path_factory: pytest.TempPathFactory, quotas: list[int]
    ) -> None:
        root = v2(tmp_path_factory.mktemp("machine"), path="/g" * len(quotas))
        for depth, quota in enumerate(quotas, start=1):
            build(root, {"sys/fs/cgroup" + "/g" * depth + "/cpu.max": f"{quota} 100000"})
        assert cpu_quota_cores(root) == min(quotas) / 100_000


class TestCores:
    @pytest.mark.parametrize(("listed", "count"), [("0-3", 4), ("5", 1), ("0,2-3,8-11", 7)])
    def test_affinity(self, tmp_path: Path, listed: str, count: int) -> None:
        build(tmp_path, {"proc/self/status": f"Name:\tx\nCpus_allowed_list:\t{listed}\nA:\tb"})
        assert affinity_cores(tmp_path) == count

    def test_affinity_of_this_process(self) -> None:
        assert affinity_cores() == len(os.sched_getaffinity(0))

    @pytest.mark.parametrize(("quota", "granted"), [("50000", 0.5), ("900000", 2), ("max", 2)])
    def test_the_smaller_of_quota_and_affinity(
        self, tmp_path: Path, quota: str, granted: float
    ) -> None:
        root = v2(tmp_path, cpu_max=f"{quota} 100000")
        build(root, {"proc/self/status": "Cpus_allowed_list:\t0-1"})
        assert granted_cores(root) == read_resources(root).cores == granted

    def test_without_proc_all_cores_count(self, tmp_path: Path) -> None:
        assert granted_cores(tmp_path) == os.cpu_count()


class TestMemory:
    MEMINFO = "MemTotal:       8388608 kB\nMemFree: 1 kB\nMemAvailable:   6291456 kB"

    def test_the_smallest_memory_limit_applies(self, tmp_path: Path) -> None:
        root = build(v2(tmp_path, memory_max="max"), {"proc/meminfo": self.MEMINFO})
        assert memory_limit_bytes(root) == 8 * GIB
        build(root, {"sys/fs/cgroup/a/memory.max": str(2 * GIB)})
        assert memory_limit_bytes(root) == 2 * GIB

    def test_v1_no_limit_is_a_huge_number(self, tmp_path: Path) -> None:
        root = build(
            tmp_path,
            {
                "proc/self/cgroup": "4:memory:/",
                "proc/self/mountinfo": MEMORY_MOUNT,
                "proc/meminfo": self.MEMINFO,
                "sys/fs/cgroup/memory/memory.limit_in_bytes": "9223372036854771712",
                "sys/fs/cgroup/memory/memory.usage_in_bytes": str(GIB),
            },
        )
        assert memory_limit_bytes(root) == 8 * GIB
        assert memory_available_bytes(root) == 6 * GIB

    def test_file_caches_count_as_available(self, tmp_path: Path) -> None:
        root = v2(
            tmp_path,
            memory_max=str(4 * GIB),
            memory_current=str(3 * GIB),
            memory_stat=f"anon {GIB}\ninactive_file {2 * GIB}",
        )
        build(root, {"proc/meminfo": self.MEMINFO})
        assert memory_available_bytes(root) == 3 * GIB

    def test_v1_includes_file_caches_of_children(self, tmp_path: Path) -> None:
        root = build(
            tmp_path,
            {
                "proc/self/cgroup": "4:memory:/",
                "proc/self/mountinfo": MEMORY_MOUNT,
                "proc/meminfo": self.MEMINFO,
                "sys/fs/cgroup/memory/memory.limit_in_bytes": str(4 * GIB),
                "sys/fs/cgroup/memory/memory.usage_in_bytes": str(4 * GIB),
                "sys/fs/cgroup/memory/memory.stat": f"inactive_file 0\ntotal_inactive_file {GIB}",
            },
        )
        assert memory_available_bytes(root) == GIB

    def test_files_that_were_read_twice_count_but_not_shared_or_unwritten_pages(self, tmp_path):
        stat_gib = {"file": 7, "shmem": 2, "active_file": 4, "inactive_file": 1}
        stat_gib |= {"file_dirty": 1, "file_writeback": 1}
        stat = "\n".join(f"{name} {size * GIB}" for name, size in stat_gib.items())
        root = v2(tmp_path, memory_max=str(7 * GIB), memory_current=str(7 * GIB), memory_stat=stat)
        build(root, {"proc/meminfo": self.MEMINFO})
        assert memory_available_bytes(root) == 3 * GIB

    def test_v1_counts_the_same_pages_under_its_own_names(self, tmp_path: Path) -> None:
        stat_gib = {"cache": 7, "shmem": 2, "active_file": 4, "inactive_file": 1}
        stat_gib |= {"dirty": 1, "writeback": 1}
        stat = "\n".join(f"{name} 0\ntotal_{name} {size * GIB}" for name, size in stat_gib.items())
        root = build(
            tmp_path,
            {
                "proc/self/cgroup": "4:memory:/",
                "proc/self/mountinfo": MEMORY_MOUNT,
                "proc/meminfo": self.MEMINFO,
                "sys/fs/cgroup/memory/memory.limit_in_bytes": str(7 * GIB),
                "sys/fs/cgroup/memory/memory.usage_in_bytes": str(7 * GIB),
                "sys/fs/cgroup/memory/memory.stat": stat,
            },
        )
        assert memory_available_bytes(root) == 3 * GIB

    def test_a_group_above_its_limit_has_no_memory_left(self, tmp_path: Path) -> None:
        root = v2(tmp_path, memory_max=str(GIB), memory_current=str(2 * GIB))
        assert memory_available_bytes(root) == 0


class TestGpus:
    def driver(self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, script: str) -> None:
        tool = tmp_path / "nvidia-smi"
        tool.write_text(f"#!/bin/sh\n{script}\n")
        tool.chmod(0o755)
        monkeypatch.setenv("PATH", str(tmp_path))

    def test_no_gpus_without_nvidia_smi(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setenv("PATH", str(tmp_path))
        assert gpus() == ()

    def test_names_and_memory(self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.driver(tmp_path, monkeypatch, "echo 'NVIDIA T4, 15360'; echo 'GB10, [N/A]'")
        assert gpus() == (Gpu("NVIDIA T4", 15 * GIB), Gpu("GB10", None))

    def test_no_gpus_if_the_driver_fails(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        self.driver(tmp_path, monkeypatch, "echo 'no driver, 1'; exit 9")
        assert gpus() == ()


class TestAchieved:
    def test_at_most_all_cores_are_achieved(self) -> None:
        # Each process gets at most one core, however short the spin; clocks differ by a hair.
        assert 0 < achieved_cores(seconds=0.01) <= affinity_cores() * 1.01

    def test_a_test_process_that_ends_early_is_an_error(
        self, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(resources, "_SPIN_SCRIPT", "raise SystemExit(3)")
        with pytest.raises(CoterieError, match="ended with code 3"):
            achieved_cores(seconds=0.01)


def test_parent_groups_end_at_the_top() -> None:
    top = Path("/sys/fs/cgroup")
    assert Cgroup(2, own=top, top=top).lineage() == (top,)


def test_resources_can_be_compared() -> None:
    box = MachineResources("box", None, 4, GIB, GIB, ())
    assert box == MachineResources("box", None, 4, GIB, GIB, ())
    assert box.cores == 4


def test_torch_is_not_imported() -> None:
    code = "import sys, coterie.machine.limits.resources; sys.exit('torch' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], env=os.environ).returncode == 0
