from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.errors import CoterieError, JobError
from coterie.machine.limits.resources import cgroup_of
from coterie.machine.limits.throttle import (
    MAX_PERIOD_US,
    MIN_QUOTA_US,
    CgroupThrottle,
    DutyCycle,
    RestThrottle,
    bandwidth_us,
    can_throttle,
    make_throttles,
    remove_orphan_groups,
)

real_groups = pytest.mark.skipif(
    not can_throttle(), reason="control groups cannot be written here: run as root"
)

# Waits for a line, uses some CPU time on two threads, then waits for the end.
BURN = """
import sys, threading, time
def burn():
    while time.process_time() - start_cpu_s < 0.02:
        pass
second = threading.Thread(target=lambda: (word.wait(), burn()))
word = threading.Event()
second.start()
print(flush=True)
sys.stdin.readline()
start_s, start_cpu_s = time.perf_counter(), time.process_time()
word.set()
burn()
second.join()
print((time.process_time() - start_cpu_s) / (time.perf_counter() - start_s), flush=True)
sys.stdin.readline()
"""


class Child:
    """A process with two threads, controlled by lines."""

    def __init__(self) -> None:
        pipe = subprocess.PIPE
        command = [sys.executable, "-I", "-S", "-c", BURN]
        self.process = subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, bufsize=1)
        self.read_line()

    @property
    def pid(self) -> int:
        return self.process.pid

    def read_line(self) -> str:
        assert self.process.stdout is not None
        return self.process.stdout.readline()

    def start(self) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write("\n")

    def end(self) -> None:
        self.process.kill()
        self.process.communicate()


@pytest.fixture
def child() -> Iterator[Child]:
    started = Child()
    yield started
    started.end()


def dead_pid() -> int:
    ended = subprocess.Popen([sys.executable, "-I", "-S", "-c", ""])
    ended.wait()
    return ended.pid


def build(root: Path, files: dict[str, str]) -> Path:
    for name, text in files.items():
        path = root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    return root


def fake_v2(root: Path) -> Path:
    """A cgroup tree in which /user can limit its children and /user/session has processes."""
    return build(
        root,
        {
            "proc/self/cgroup": "0::/user/session",
            "proc/self/mountinfo": "3 2 0:26 / /sys/fs/cgroup rw - cgroup2 cgroup2 rw",
            "sys/fs/cgroup/user/cgroup.procs": "",
            "sys/fs/cgroup/user/cgroup.subtree_control": "cpu memory",
            "sys/fs/cgroup/user/session/cgroup.procs": "1",
        },
    )


class TestDutyCycle:
    @given(
        fraction=st.floats(0.01, 1.0),
        busy_s=st.floats(0.0, 1e3),
    )
    def test_busy_time_is_the_fraction_of_total_time(self, fraction: float, busy_s: float) -> None:
        rest_s = DutyCycle(fraction).rest_s(busy_s)
        assert busy_s == pytest.approx(fraction * (busy_s + rest_s))

    def test_a_full_core_has_no_pauses(self) -> None:
        assert DutyCycle(1.0).rest_s(5.0) == 0.0

    @pytest.mark.parametrize("fraction", [0.0, -0.5, 1.5, float("nan")])
    def test_invalid_fractions_are_refused(self, fraction: float) -> None:
        with pytest.raises(JobError, match="The fraction of time must be"):
            DutyCycle(fraction)


class TestBandwidth:
    @given(cores=st.floats(0.001, 64.0), period_s=st.floats(0.001, 1.0))
    def test_quota_and_period_are_valid_and_accurate(self, cores: float, period_s: float) -> None:
        quota_us, period_us = bandwidth_us(cores, period_s)
        assert quota_us >= MIN_QUOTA_US
        assert round(period_s * 1e6) <= period_us <= MAX_PERIOD_US
        assert quota_us / period_us == pytest.approx(cores, rel=1e-3)

    def test_quotas_are_rounded_down(self) -> None:
        assert bandwidth_us(1.99999, 0.02) == (39_999, 20_000)

    def test_rounding_errors_do_not_lower_the_quota(self) -> None:
        assert bandwidth_us(0.29, 0.02) == (5_800, 20_000)

    @pytest.mark.parametrize("cores", [0.0, -1.0, 0.0009, float("nan"), float("inf")])
    def test_invalid_cores_are_refused(self, cores: float) -> None:
        with pytest.raises(JobError, match="cores"):
            bandwidth_us(cores, 0.02)

    @pytest.mark.parametrize("period_s", [0.0, 0.0001, 2.0, float("nan")])
    def test_invalid_periods_are_refused(self, period_s: float) -> None:
        with pytest.raises(JobError, match="period"):
            bandwidth_us(0.5, period_s)


class TestMaking:
    def test_v2_uses_a_parent_group_that_can_limit_children(self, tmp_path: Path) -> None:
        throttle = CgroupThrottle("slow", 0.25, root=fake_v2(tmp_path))
        assert throttle.group == tmp_path / f"sys/fs/cgroup/user/coterie-{os.getpid()}-slow"
        assert (throttle.group / "cpu.max").read_text() == "1250 5000"

    def test_v1_creates_a_group_below_the_processs_own(self, tmp_path: Path) -> None:
        root = build(
            tmp_path,
            {
                "proc/self/cgroup": "4:cpu:/job",
                "proc/self/mountinfo": "3 2 0:1 / /cpu rw - cgroup cgroup rw,cpu",
                "cpu/job/cgroup.procs": "1",
            },
        )
        group = CgroupThrottle("slow", 0.05, root=root).group
        assert group.parent == root / "cpu/job"
        limit = [(group / f"cpu.cfs_{name}_us").read_text() for name in ("quota", "period")]
        assert limit == ["1000", "20000"]

    def test_more_cores_than_granted_are_refused(self, tmp_path: Path) -> None:
        root = build(fake_v2(tmp_path), {"sys/fs/cgroup/user/cpu.max": "50000 100000"})
        with pytest.raises(JobError, match=r"asks for 0\.75 cores.*only 0\.5"):
            CgroupThrottle("slow", 0.75, root=root)

    @pytest.mark.parametrize("name", ["", "a/b", "../up", "a\n"])
    def test_invalid_names_are_refused(self, name: str) -> None:
        with pytest.raises(JobError, match="cannot name a control group"):
            CgroupThrottle(name, 0.5)

    def test_the_reason_is_reported_if_no_group_can_be_created(self, tmp_path: Path) -> None:
        build(fake_v2(tmp_path), {"sys/fs/cgroup/user/cgroup.subtree_control": ""})
        (tmp_path / "sys/fs/cgroup/user/cgroup.procs").unlink()
        with pytest.raises(CoterieError, match="cannot be moved"):
            CgroupThrottle("slow", 0.25, root=tmp_path)
        assert not list(tmp_path.rglob("coterie-*"))

    def test_missing_control_groups_are_reported(self, tmp_path: Path) -> None:
        with pytest.raises(CoterieError, match="No CPU control group is writable"):
            CgroupThrottle("slow", 0.25, root=tmp_path)


class TestChoose:
    def test_without_writable_groups_agents_pause(self, tmp_path: Path) -> None:
        wanted = {"a": None, "b": 0.25, "c": 1.5}
        assert make_throttles(wanted, root=tmp_path) == {
            "a": None,
            "b": RestThrottle(DutyCycle(0.25)),
            "c": RestThrottle(DutyCycle(1.0)),
        }

    def test_zero_cores_are_refused(self, tmp_path: Path) -> None:
        with pytest.raises(JobError, match="fraction"):
            make_throttles({"a": 0.0}, root=tmp_path)

    def test_a_rest_throttle_does_not_change_the_process(self) -> None:
        throttle = RestThrottle(DutyCycle(0.5))
        throttle.apply(os.getpid())
        throttle.close()
        assert throttle.duty.rest_s(1.0) == 1.0

    @real_groups
    def test_writable_groups_are_used(self) -> None:
        throttles = make_throttles({"a": None, "b": 0.25})
        slow = throttles["b"]
        assert isinstance(slow, CgroupThrottle)
        slow.close()
        assert throttles["a"] is None
        assert slow.duty.rest_s(1.0) == 0.0

    @real_groups
    def test_an_error_removes_the_other_groups(self) -> None:
        with pytest.raises(JobError, match="grants only"):
            make_throttles({"good": 0.25, "greedy": 1e6})
        assert not [g for p in _lineage() for g in p.glob(f"coterie-{os.getpid()}-good")]


class TestSweep:
    def test_groups_of_dead_owners_are_removed(self, tmp_path: Path) -> None:
        root, dead = fake_v2(tmp_path), dead_pid()
        kept = [f"coterie-{os.getpid()}-a", "coterie-notes", "system.slice"]
        for name in [*kept, f"coterie-{dead}-b", f"coterie-{dead}-c-d"]:
            (root / "sys/fs/cgroup/user" / name).mkdir()
        (root / f"sys/fs/cgroup/coterie-{dead}-e").mkdir()
        assert remove_orphan_groups(root) == tuple(
            f"coterie-{dead}-{member}" for member in ("b", "c-d", "e")
        )
        assert all((root / "sys/fs/cgroup/user" / name).is_dir() for name in kept)
        assert remove_orphan_groups(root) == ()

    def test_making_throttles_removes_orphan_groups(self, tmp_path: Path) -> None:
        root = fake_v2(tmp_path)
        (root / "sys/fs/cgroup/user/cgroup.procs").unlink()  # no group can be made here
        stale = root / f"sys/fs/cgroup/coterie-{dead_pid()}-b"
        stale.mkdir()
        assert make_throttles({"a": 0.5}, root=root) == {"a": RestThrottle(DutyCycle(0.5))}
        assert not stale.exists()

    @real_groups
    def test_groups_with_running_processes_are_kept(
        self, child: Child, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        dead = dead_pid()
        monkeypatch.setattr(os, "getpid", lambda: dead)
        throttle = CgroupThrottle("orphan", 0.5)
        throttle.apply(child.pid)
        assert throttle.group.name not in remove_orphan_groups()
        child.end()
        assert throttle.group.name in remove_orphan_groups()


@real_groups
class TestRealGroup:
    def test_all_threads_of_a_process_are_throttled(self, child: Child) -> None:
        throttle = CgroupThrottle("slow", cores=0.1)
        throttle.apply(child.pid)
        tids = {str(thread.id) for thread in psutil.Process(child.pid).threads()}
        inside = {
            tid
            for tid in tids
            if throttle.group.name in Path(f"/proc/{child.pid}/task/{tid}/cgroup").read_text()
        }
        assert inside == tids
        assert len(tids) == 2
        child.start()
        cores = float(child.read_line())
        assert throttle.num_throttled() > 0
        assert cores < 0.5  # with a margin for time slices granted in advance
        child.end()
        throttle.close()
        assert not throttle.group.exists()

    def test_the_kernel_has_the_limit(self) -> None:
        throttle = CgroupThrottle("slow", cores=0.01)
        tree = cgroup_of("cpu")
        assert tree is not None
        names = ["cpu.max"] if tree.version == 2 else ["cpu.cfs_quota_us", "cpu.cfs_period_us"]
        limit = " ".join((throttle.group / name).read_text() for name in names).split()
        throttle.close()
        assert limit == ["1000", "100000"]

    def test_a_process_reads_its_own_limit(self) -> None:
        code = (
            "import sys; sys.stdin.readline(); "
            "from coterie.machine.limits.resources import granted_cores; print(granted_cores())"
        )
        pipe = subprocess.PIPE
        agent = subprocess.Popen([sys.executable, "-c", code], stdin=pipe, stdout=pipe, text=True)
        throttle = CgroupThrottle("half", cores=0.5)
        throttle.apply(agent.pid)
        limit, _ = agent.communicate("\n")
        throttle.close()
        assert float(limit) == 0.5

    def test_a_name_can_be_used_again_with_another_limit(self) -> None:
        first = CgroupThrottle("again", cores=0.5)
        second = CgroupThrottle("again", cores=0.01)
        assert first.group == second.group
        first.close()
        second.close()

    def test_closing_fails_while_a_process_is_left(self, child: Child) -> None:
        throttle = CgroupThrottle("busy", cores=0.5)
        throttle.apply(child.pid)
        with pytest.raises(CoterieError, match=f"processes {child.pid} in it"):
            throttle.close(timeout_s=0.0)
        child.end()
        throttle.close()

    def test_closing_twice_is_allowed(self) -> None:
        throttle = CgroupThrottle("gone", cores=0.5)
        throttle.apply(dead_pid())
        throttle.close()
        throttle.close()


def _lineage() -> tuple[Path, ...]:
    tree = cgroup_of("cpu")
    return tree.lineage() if tree else ()
