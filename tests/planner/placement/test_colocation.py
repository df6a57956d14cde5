from __future__ import annotations

import math
import random
import time

import pytest

from coterie.errors import JobError
from coterie.planner.placement.learners import (
    COLOCATION_VALUE,
    Affinities,
    AgentProfile,
    LearnerRequest,
    affinities_of,
    assign_learners,
    describe_colocation,
)

PAIRS = (("greek", "latin"), ("hira", "kata"))
NAMES = tuple(name for pair in PAIRS for name in pair)


def affinities(*groups: tuple[str, ...], **rows: dict[str, tuple[float, float]]) -> Affinities:
    return affinities_of(groups, {name: name for group in groups for name in group}, rows)


def learners(*names: str, **about: object) -> list[LearnerRequest]:
    return [LearnerRequest(name, name, **about) for name in names]  # type: ignore[arg-type]


def agent(name: str, step_s: float = 0.1, failures_per_s: float = 0.0, *tasks: str) -> AgentProfile:
    return AgentProfile(name, dict.fromkeys(tasks or NAMES, step_s), failures_per_s)


def placed(of: dict[str, str], age_s: float = 600.0) -> list[LearnerRequest]:
    return [
        LearnerRequest(name, name, agent=name_of_agent, age_s=age_s)
        for name, name_of_agent in of.items()
    ]


def test_related_learners_start_on_one_agent() -> None:
    found = assign_learners(learners(*NAMES), [agent("a"), agent("b")], affinities(*PAIRS))
    assert (
        found.agent_of["greek"]
        == found.agent_of["latin"]
        != found.agent_of["hira"]
        == found.agent_of["kata"]
    )
    assert found.utility_loss == pytest.approx(0.0)


def test_without_affinities_only_speed_decides() -> None:
    agents = [agent("a"), agent("b", 0.2)]
    assert (
        assign_learners(learners(*NAMES), agents, {}).agent_of
        == assign_learners(learners(*NAMES), agents).agent_of
    )


def test_learners_of_a_lost_agent_move_to_related_ones() -> None:
    agents = [agent("a"), agent("b")]
    of = {"latin": "a", "kata": "b", "greek": "", "hira": ""}
    found = assign_learners(placed(of), agents, affinities(*PAIRS)).agent_of
    assert (found["greek"], found["hira"]) == ("a", "b")
    of = {"latin": "", "kata": "", "greek": "", "hira": ""}
    found = assign_learners(
        placed(of), [agent("a"), agent("b"), agent("c")], affinities(*PAIRS)
    ).agent_of
    assert len({found["latin"], found["greek"]}) + len({found["hira"], found["kata"]}) < 4


def test_learners_swap_agents_once_and_then_stay() -> None:
    agents, apart = [agent("a"), agent("b")], {"greek": "a", "latin": "b", "hira": "a", "kata": "b"}
    found = assign_learners(placed(apart), agents, affinities(*PAIRS)).agent_of
    assert found["greek"] == found["latin"] != found["hira"] == found["kata"]
    for age_s in (0.0, 30.0, 1e9):
        assert (
            assign_learners(placed(dict(found), age_s), agents, affinities(*PAIRS)).agent_of
            == found
        )


def test_a_recently_moved_learner_stays() -> None:
    agents, apart = [agent("a"), agent("b")], {"greek": "a", "latin": "b", "hira": "a", "kata": "b"}
    assert assign_learners(placed(apart, age_s=5.0), agents, affinities(*PAIRS)).agent_of == apart


def test_speed_and_availability_matter_more_than_colocation() -> None:
    two = learners("greek", "latin")
    assert (
        len(
            set(
                assign_learners(two, [agent("a"), agent("b")], affinities(*PAIRS)).agent_of.values()
            )
        )
        == 2
    )
    current = {"greek": "a", "hira": "b", "kata": "b"}
    slow = assign_learners(
        [*placed(current), *learners("latin")],
        [agent("a", 0.1), agent("b", 0.01)],
        affinities(*PAIRS),
    )
    assert slow.agent_of["latin"] == "b"
    weak = [agent("a", 0.1, failures_per_s=0.01), agent("b")]
    assert (
        assign_learners(
            [*placed({"greek": "a"}), *learners("latin")], weak, affinities(*PAIRS)
        ).agent_of["latin"]
        == "b"
    )


def test_the_task_of_highest_priority_keeps_the_best_agent() -> None:
    requests = [LearnerRequest("greek", "greek", priority=5.0), *learners("latin", "hira", "kata")]
    agents = [agent("fast", 0.05), agent("slow", 0.8)]
    without = assign_learners(requests, agents).agent_of
    assert (
        assign_learners(requests, agents, affinities(*PAIRS)).agent_of["greek"]
        == without["greek"]
        == "fast"
    )
    twice = [
        LearnerRequest("greek", "greek", priority=1.0),
        LearnerRequest("greek", "greek", priority=2.0),
    ]
    with pytest.raises(JobError, match="'greek' is listed twice, with the priorities 1 and 2"):
        assign_learners(twice, agents, affinities(*PAIRS))


def test_a_learner_that_only_one_agent_can_train_stays_there() -> None:
    agents = [agent("a", 0.1, 0.0, "greek", "hira"), agent("b", 0.1, 0.0, "latin", "hira", "kata")]
    found = assign_learners(learners(*NAMES), agents, affinities(*PAIRS))
    assert (found.agent_of["greek"], found.agent_of["latin"]) == ("a", "b")
    assert not found.unplaced


def test_a_single_agent_gets_all_learners() -> None:
    found = assign_learners(learners(*NAMES), [agent("a")], affinities(*PAIRS))
    assert set(found.agent_of.values()) == {"a"}
    assert found.utility_loss == 0.0


def test_unmeasured_affinities_count_fully_and_harmful_ones_not_at_all() -> None:
    nan, group = (math.nan, 0.1), ("a", "b")
    assert affinities(group, a={"b": nan}, b={"a": nan}) == affinities(group)
    assert affinities(group, a={"b": (-3.0, 0.1)}, b={"a": (0.1, 0.1)}) == {}
    assert affinities(("a", "b", "c"), a={"b": (0.9, 0.1), "c": (0.1, 0.1)})["a"] == {
        "b": pytest.approx(0.9 / 1.9),  # b and c are alike: they were not measured
        "c": pytest.approx(0.1 / 1.1),
    }


def test_stronger_affinities_come_first() -> None:
    group = ("a", "b", "c", "d")
    rows = {
        one: {two: (0.9 if {one, two} in ({"a", "d"}, {"b", "c"}) else 0.1, 0.01) for two in group}
        for one in group
    }
    agents = [agent("x", 0.1, 0.0, *group), agent("y", 0.1, 0.0, *group)]
    found = assign_learners(learners(*group), agents, affinities(group, **rows)).agent_of
    assert found["a"] == found["d"] != found["b"] == found["c"]


def test_learners_of_the_same_task_have_no_affinity() -> None:
    assert affinities_of([("greek", "greek-2")], {"greek": "greek", "greek-2": "greek"}, {}) == {}


@pytest.mark.slow
def test_the_loss_of_utility_is_bounded_and_the_result_is_stable() -> None:
    rng = random.Random(0)
    for _ in range(40):
        names = [f"t{number}" for number in range(rng.randint(2, 7))]
        agents = [
            agent(f"h{n}", rng.uniform(0.05, 0.4), rng.choice([0.0, 0.001]), *names)
            for n in range(rng.randint(1, 4))
        ]
        requests = [
            LearnerRequest(
                name, name, rng.choice([1.0, 3.0]), rng.choice(agents).name, rng.uniform(0, 90)
            )
            for name in names
        ]
        cut = rng.randint(1, len(names))
        affinity = affinities(tuple(names[:cut]), tuple(names[cut:]))
        found = assign_learners(requests, agents, affinity)
        assert found.agent_of.keys() == set(names)
        assert found.utility_loss <= COLOCATION_VALUE
        again = [
            LearnerRequest(each.name, each.task, each.priority, found.agent_of[each.name], 0.0)
            for each in requests
        ]
        assert assign_learners(again, agents, affinity).agent_of == found.agent_of


def test_colocating_many_learners_takes_less_than_a_second() -> None:
    names = [f"t{number}" for number in range(24)]
    groups = [tuple(names[first : first + 4]) for first in range(0, 24, 4)]
    agents = [agent(f"h{number}", 0.1 + 0.01 * number, 0.0, *names) for number in range(6)]
    plain_s, related_s = (
        _seconds(names, agents, affinity) for affinity in ({}, affinities(*groups))
    )
    assert related_s < plain_s + 1.0


def _seconds(names: list[str], agents: list[AgentProfile], affinity: Affinities) -> float:
    began_s = time.perf_counter()
    assign_learners(learners(*names), agents, affinity)
    return time.perf_counter() - began_s


def test_colocation_is_described_with_its_cost() -> None:
    placement = {"greek": "pi", "latin": "pi", "hira": "pi", "kata": "pc"}
    assert describe_colocation(placement, affinities(*PAIRS), utility_loss=0.013) == (
        "greek shares an agent with latin, so their updates need no network, "
        "which costs 1.3% of the total utility"
    )
    assert describe_colocation({"greek": "pi", "latin": "pc"}, affinities(*PAIRS)) == ""
    assert describe_colocation({"greek": "", "latin": ""}, affinities(*PAIRS)) == ""
