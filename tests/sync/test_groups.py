"""Fast-link groups and pipelines."""

from __future__ import annotations

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from coterie.errors import JobError, StrategyError
from coterie.sync.groups import Islands, Pipeline, WorkerGrouping
from coterie.types import StepContext

NAMES = ["e", "a", "d", "b", "c"]
groups = st.integers(1, 12).map(lambda num: [f"m{i:02}" for i in range(num)])


@given(groups, st.integers(1, 6))
def test_groups_partition_the_members_about_equally(members: list[str], num: int) -> None:
    teams = Islands(num).worker_groups(members[::-1])
    assert [name for team in teams for name in team] == members
    assert len(teams) == min(num, len(members))
    sizes = [len(team) for team in teams]
    assert max(sizes) - min(sizes) <= 1


@pytest.mark.parametrize("team", [Islands(2), Pipeline(("1",)), Islands((tuple("abcde"),))])
def test_the_result_does_not_depend_on_the_process(team: WorkerGrouping) -> None:
    assert team.worker_groups(NAMES) == team.worker_groups(sorted(NAMES))
    for name in NAMES:
        assert name in team.worker_group_of(name, NAMES)


def test_named_groups_lose_absent_members() -> None:
    islands = Islands((("a", "z"), ("b",), ("y",)))
    assert islands.worker_groups(["b", "a"]) == (("a",), ("b",))


def test_a_member_without_a_group_is_an_error() -> None:
    with pytest.raises(JobError, match="No group contains c"):
        Islands((("a",), ("b",))).worker_groups(["a", "b", "c"])


def test_crew_order_is_kept_when_a_member_leaves() -> None:
    cut = Pipeline(("1",), crew=("e", "c", "a"))
    assert cut.worker_groups(NAMES) == (("e", "c"), ("a", "b"), ("d",))
    assert cut.worker_groups(["a", "b", "e"]) == (("e", "a"), ("b",))
    assert cut.pipeline_of("b", ["a", "b", "e"]) == (("e", "a"), ("e", "a", "b"))
    assert cut.effective_weights({"a": 1.0, "b": 2.0, "e": 4.0}) == {"a": 7.0, "b": 0.0, "e": 7.0}


def test_a_pipeline_needs_a_member_for_each_stage() -> None:
    assert Pipeline(("1", "2")).min_members == 3
    with pytest.raises(JobError, match="has 3 stages and needs 3 agents"):
        Pipeline(("1", "2")).worker_groups(["a", "b"])


@given(groups.filter(lambda members: len(members) >= 3), st.data())
def test_effective_weights_count_all_samples_of_a_pipeline(
    members: list[str], data: st.DataObject
) -> None:
    cut = Pipeline(("1", "2"))
    weights = {name: float(data.draw(st.integers(0, 9))) for name in members}
    counted = cut.effective_weights(weights)
    assert sum(counted.values()) == 3 * sum(weights.values())
    crews = {cut.pipeline_of(name, members) for name in members}
    assert sorted(name for _, crew in crews for name in crew) == members


def test_grouping_leaves_the_update_unchanged() -> None:
    delta_N = torch.ones(3)
    assert Islands(2).update(delta_N, None, StepContext())[0] is delta_N


@pytest.mark.parametrize("islands", [0, -1, True, 1.5, (), ((),), (("a",), "b"), ((1,),), "ab"])
def test_invalid_groups_are_rejected(islands: object) -> None:
    with pytest.raises(StrategyError, match="a number of groups, or the agents of each"):
        Islands(islands)  # type: ignore[arg-type]


@pytest.mark.parametrize("cuts", [(), ("",), "body", ("a", "a"), (1,), ["a"]])
def test_invalid_cuts_are_rejected(cuts: object) -> None:
    with pytest.raises(StrategyError, match="names of the modules"):
        Pipeline(cuts)  # type: ignore[arg-type]


@pytest.mark.parametrize("crew", ["ab", ("a", "a"), ("",), (1,), ["a"]])
def test_invalid_crew_is_rejected(crew: object) -> None:
    with pytest.raises(StrategyError, match="distinct agents in the order of their stages"):
        Pipeline(("1",), crew=crew)  # type: ignore[arg-type]
