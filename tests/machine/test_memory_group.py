"""Processes share memory only if the same control group limits them."""

import pytest

from coterie.machine.limits import resources


@pytest.mark.parametrize(
    ("outer", "inner", "num_groups"), [("max", "max", 1), ("9000", "2000", 2), ("2000", "2000", 1)]
)
def test_containers_with_own_limits_are_told_apart(tmp_path, monkeypatch, outer, inner, num_groups):
    (tmp_path / "memory.max").write_text(outer)
    found = set()
    for name in "ab":
        group = resources.Cgroup(2, tmp_path / name, tmp_path)
        group.own.mkdir()
        (group.own / "memory.max").write_text(inner)
        monkeypatch.setattr(resources, "cgroup_of", lambda *_, group=group: group)
        found.add(resources.memory_group_id())
    assert len(found) == num_groups
