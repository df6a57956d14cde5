from __future__ import annotations

from collections import Counter

import pytest

from coterie.planner.placement.learners import (
    Affinities,
    AgentProfile,
    LearnerRequest,
    affinities_of,
    assign_learners,
)


def learners(num: int, **about: object) -> list[LearnerRequest]:
    return [LearnerRequest(f"t{number}", "t", **about) for number in range(num)]  # type: ignore[arg-type]


def affinities(*groups: tuple[str, ...]) -> Affinities:
    return affinities_of(groups, {name: name for group in groups for name in group}, {})


def test_equal_agents_share_equal_learners() -> None:
    found = assign_learners(learners(6), [AgentProfile(name, {"t": 0.1}) for name in "abc"])
    assert Counter(found.agent_of.values()) == {"a": 2, "b": 2, "c": 2}


def test_a_faster_agent_gets_more_learners() -> None:
    found = assign_learners(
        learners(10), [AgentProfile("fast", {"t": 0.1}), AgentProfile("slow", {"t": 0.4})]
    )
    counts = Counter(found.agent_of.values())
    # sqrt(k) - sqrt(k - 1) of each: 8 and 2 are the best split of ten at four times the speed.
    assert counts == {"fast": 8, "slow": 2}


def test_the_task_of_highest_priority_gets_the_best_agent() -> None:
    requests = [LearnerRequest("a", "a"), LearnerRequest("b", "b", priority=5.0)]
    agents = [
        AgentProfile("fast", {"a": 0.1, "b": 0.1}),
        AgentProfile("slow", {"a": 0.9, "b": 0.9}),
    ]
    assert assign_learners(requests, agents).agent_of["b"] == "fast"


def test_a_learner_gets_an_agent_that_can_train_its_task() -> None:
    requests = [LearnerRequest("a", "a"), LearnerRequest("b", "b"), LearnerRequest("c", "c")]
    found = assign_learners(
        requests, [AgentProfile("one", {"a": 0.1}), AgentProfile("two", {"b": 9.0, "a": 9.0})]
    )
    assert found.agent_of == {"a": "one", "b": "two"}
    assert found.unplaced == {"c": "it fits on no set of devices"}


def test_an_agent_that_often_fails_gets_fewer_learners() -> None:
    steady, shaky = (
        AgentProfile("steady", {"t": 0.1}),
        AgentProfile("shaky", {"t": 0.1}, failures_per_s=0.01),
    )
    assert Counter(assign_learners(learners(4), [steady, shaky]).agent_of.values())["steady"] > 2


def test_a_learner_moves_only_if_it_has_not_moved_recently() -> None:
    agents = [AgentProfile("old", {"t": 0.1}), AgentProfile("new", {"t": 0.1})]
    settled = assign_learners(learners(2, agent="old", age_s=0.0), agents)
    assert set(settled.agent_of.values()) == {"old"}
    moved = assign_learners(learners(2, agent="old", age_s=600.0), agents)
    assert set(moved.agent_of.values()) == {"old", "new"}


def test_related_learners_share_an_agent_if_nothing_else_matters() -> None:
    agents = [AgentProfile("a", {"t": 0.1}), AgentProfile("b", {"t": 0.1})]
    requests = [
        LearnerRequest("one", "t", agent="a", age_s=1e9),
        LearnerRequest("other", "t", agent="b", age_s=1e9),
        LearnerRequest("orphan", "t"),
    ]
    assert (
        assign_learners(requests, agents, affinities(("other", "orphan"))).agent_of["orphan"] == "b"
    )
    assert (
        assign_learners(requests, agents, affinities(("one", "orphan"))).agent_of["orphan"] == "a"
    )


def test_leaving_a_lost_agent_costs_nothing() -> None:
    found = assign_learners(
        learners(1, agent="gone", age_s=0.0), [AgentProfile("here", {"t": 0.1})]
    )
    assert found.agent_of == {"t0": "here"}


@pytest.mark.parametrize(("num", "agents"), [(0, 1), (2, 0)])
def test_without_learners_or_agents_nothing_is_assigned(num: int, agents: int) -> None:
    found = assign_learners(learners(num), [AgentProfile("a", {"t": 0.1})] * agents)
    assert found.agent_of == {}
    assert len(found.unplaced) == num
