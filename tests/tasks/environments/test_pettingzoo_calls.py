"""What the parallel API tells players."""

from __future__ import annotations

from types import SimpleNamespace

from coterie.tasks.environments.joint import ParallelCalls, Report


def test_a_player_who_comes_late_acts_with_the_mask_of_its_info():
    given = ({"a": 1, "b": 2}, {"a": 5.0}, {"a": True}, {}, {"b": {"action_mask": [0, 1]}})
    calls = ParallelCalls(SimpleNamespace(agents=["b"], step=lambda actions: given))
    reports = {"a": Report(1, None, False, 5.0, True), "b": Report(2, [0, 1], True)}
    assert calls.step({"a": 0}) == (reports, False)
