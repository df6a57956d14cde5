from __future__ import annotations

from pathlib import Path

import pytest

from benchmarks.testbed.links import BedError
from benchmarks.testbed.shares import DutyShare, GroupShare, _account, _lift


def group_share(group: Path) -> GroupShare:
    """A share with a folder in place of a control group."""
    share = object.__new__(GroupShare)
    share.group = share._account = group
    return share


def test_cgroup_version_2_is_read(tmp_path: Path) -> None:
    (tmp_path / "cpu.stat").write_text("usage_usec 1500000\nnr_periods 9\nnr_throttled 7\n")
    (tmp_path / "cpu.max").write_text("5000 20000")
    share = group_share(tmp_path)
    assert _account(tmp_path) == tmp_path
    assert (share.cpu_seconds(), share.num_throttled()) == (1.5, 7)
    _lift(tmp_path)
    assert (tmp_path / "cpu.max").read_text() == "max"


def test_cgroup_version_1_is_read(tmp_path: Path) -> None:
    (tmp_path / "cpu.stat").write_text("nr_periods 9\nnr_throttled 7\nthrottled_time 5\n")
    (tmp_path / "cpuacct.usage").write_text("2500000000\n")
    (tmp_path / "cpu.cfs_quota_us").write_text("5000")
    share = group_share(tmp_path)
    assert _account(tmp_path) == tmp_path
    assert (share.cpu_seconds(), share.num_throttled()) == (2.5, 7)
    _lift(tmp_path)
    assert (tmp_path / "cpu.cfs_quota_us").read_text() == "-1"


def test_the_fraction_of_a_running_program_cannot_change() -> None:
    assert DutyShare(None).environment() == {}
    assert DutyShare(2.0).environment() == {"COTERIE_DUTY": "1.0"}
    with pytest.raises(BedError, match="control groups are not writable"):
        DutyShare(0.5).change(0.25)


@pytest.mark.parametrize(("file", "weight"), [("cpu.shares", "102400"), ("cpu.weight", "10000")])
def test_a_favoured_group_gets_more_weight(tmp_path: Path, file: str, weight: str) -> None:
    (tmp_path / file).write_text("100")
    group_share(tmp_path).favour()
    assert (tmp_path / file).read_text() == weight
