"""Where agents run on a cluster, and when they are started again."""

from __future__ import annotations

import math
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as some

from coterie.config.engine import Engine
from coterie.engines.ray.placement import (
    RESTART_DELAY_S,
    AgentPlacement,
    AgentPlacementPlan,
    AgentSlot,
    Node,
    agent_slots,
    next_placement,
    parse_node_table,
    plan_placements,
    requested_resources,
)
from coterie.machine.processes.child_process import (
    MAX_RESTARTS,
    STABLE_AFTER_S,
    RestartCounter,
)

ROW: dict[str, Any] = {"NodeID": "f0", "Alive": True, "NodeName": "pi", "Resources": {"CPU": 4.0}}


def node(name: str, id: str = "", **resources: float) -> Node:
    return Node(id or f"id-{name}", name, {"CPU": 2.0, **resources})


def ray(**words: Any) -> Engine:
    return Engine(kind="ray", **words)


def names(plan: AgentPlacementPlan) -> list[str]:
    return [slot.name for slot in plan.slots_to_fill]


def filled(plan: AgentPlacementPlan, now_s: float = 0.0) -> dict[str, AgentPlacement]:
    return {slot.name: next_placement(slot, None, now_s) for slot in plan.slots_to_fill}


def test_every_node_gets_one_agent_and_a_new_one_too() -> None:
    nodes = [node("a"), node("b")]
    first = plan_placements(nodes, {}, ray(), 0.0)
    assert names(first) == ["a", "b"]
    placements = filled(first)
    assert plan_placements(nodes, placements, ray(), 1.0) == AgentPlacementPlan((), 0)
    assert names(plan_placements([*nodes, node("c")], placements, ray(), 1.0)) == ["c"]


def test_a_node_without_the_required_resources_gets_no_agent() -> None:
    nodes = [node("head", CPU=0.0), node("a", camera=1.0), node("b")]
    assert names(plan_placements(nodes, {}, ray(), 0.0)) == ["a", "b"]
    assert names(plan_placements(nodes, {}, ray(resources={"camera": 1.0}), 0.0)) == ["a"]
    zoned = [*nodes, Node("id-c", "c", {"CPU": 1.0}, {"zone": "east"})]
    assert names(plan_placements(zoned, {}, ray(labels={"zone": "east"}), 0.0)) == ["c"]


def test_each_gpu_gets_an_agent_with_a_part_of_the_cores() -> None:
    found = list(agent_slots([node("box", CPU=9.0, GPU=2.0)], ray(), {}))
    assert found == [AgentSlot("box-0", "id-box", 1, 4), AgentSlot("box-1", "id-box", 1, 4)]
    asked = list(agent_slots([node("box", CPU=9.0, GPU=2.0)], ray(cpus=3.0), {}))
    assert [slot.num_threads for slot in asked] == [3, 3]


@pytest.mark.parametrize(
    ("resources", "words", "num_agents", "num_threads"),
    [
        ({"CPU": 2.0, "GPU": 4.0}, {}, 2, 1),
        ({"CPU": 8.0, "GPU": 4.0}, {"cpus": 3.0}, 2, 3),
        ({"CPU": 8.0, "GPU": 4.0, "camera": 1.0}, {"resources": {"camera": 1.0}}, 1, 8),
        ({"CPU": 0.3, "GPU": 4.0}, {"cpus": 0.1}, 3, 1),
    ],
)
def test_the_agents_of_a_node_fit_on_it_together(
    resources: dict[str, float], words: dict[str, Any], num_agents: int, num_threads: int
) -> None:
    found = list(agent_slots([node("box", **resources)], ray(**words), {}))
    assert [slot.name for slot in found] == [f"box-{number}" for number in range(num_agents)]
    assert {(slot.num_gpus, slot.num_threads) for slot in found} == {(1, num_threads)}


@pytest.mark.parametrize(
    ("resources", "words", "reserved"),
    [
        ({"CPU": 1.0}, {}, 0.0),
        ({"CPU": 2.0}, {}, 1.0),
        ({"CPU": 3.0, "GPU": 3.0}, {}, 0.666),
        ({"CPU": 1.0}, {"cpus": 1.0}, 1.0),  # as it was asked for
    ],
)
def test_a_cpu_of_each_node_stays_free_to_read_datasets_with(
    resources: dict[str, float], words: dict[str, Any], reserved: float
) -> None:
    found = list(agent_slots([Node("f0", "box", resources)], ray(**words), {}))
    assert {slot.num_cpus for slot in found} == {reserved}


def test_agents_share_the_node_of_a_cluster_that_is_started_here() -> None:
    here = ray(address="local", most=3)
    plan = plan_placements([node("here")], {}, here, 0.0)
    assert names(plan) == ["here-0", "here-1", "here-2"]
    assert plan.num_missing == 0
    assert plan_placements([node("here")], filled(plan), here, 1.0) == AgentPlacementPlan((), 0)


def test_a_dead_nodes_agent_is_replaced_on_another_node_or_on_the_same_when_it_returns() -> None:
    nodes = [node("a"), node("b"), node("c")]
    placements = filled(plan_placements(nodes, {}, ray(most=2), 0.0))
    assert sorted(placements) == ["a", "b"]
    assert names(plan_placements([nodes[0], nodes[2]], placements, ray(most=2), 1.0)) == ["c"]
    returned = node("b", id="another")
    assert plan_placements([nodes[0]], placements, ray(most=2), 1.0) == AgentPlacementPlan((), 1)
    again = plan_placements([nodes[0], returned], placements, ray(most=2), 2.0)
    assert [(slot.name, slot.node_id) for slot in again.slots_to_fill] == [("b", "another")]


def test_missing_nodes_are_requested() -> None:
    assert plan_placements([node("a")], {}, ray(most=3), 0.0).num_missing == 2
    assert plan_placements([node("a")], {}, ray(), 0.0).num_missing == 0


def test_gpus_are_taken_first_and_a_lost_one_is_requested() -> None:
    plan = plan_placements((node("a", CPU=4), node("b", CPU=4, GPU=1)), {}, ray(most=1), 0.0)
    assert names(plan) == ["b-0"]
    assert requested_resources({}, ray()) == {"CPU": 1.0}
    assert requested_resources(filled(plan), ray()) == {"CPU": 1.0, "GPU": 1.0}


def test_a_dead_agent_is_restarted_on_its_node_after_a_delay() -> None:
    placements = filled(plan_placements([node("a")], {}, ray(most=1), 0.0))
    placements["a"].record_exit(exit_code=-9, now_s=5.0)
    nodes = [node("a"), node("b")]
    assert plan_placements(nodes, placements, ray(most=1), 5.0) == AgentPlacementPlan((), 0)
    assert names(plan_placements(nodes, placements, ray(most=1), 5.0 + RESTART_DELAY_S)) == ["a"]


@pytest.mark.parametrize("code", [0, 2])
def test_an_agent_that_finished_or_was_refused_is_not_restarted(code: int) -> None:
    placements = filled(plan_placements([node("a")], {}, ray(most=1), 0.0))
    placements["a"].record_exit(code, now_s=5.0)
    assert placements["a"].restart_at_s == math.inf
    assert names(plan_placements([node("a"), node("b")], placements, ray(most=1), 99.0)) == ["b"]


def test_an_agent_that_keeps_failing_at_its_start_is_given_up() -> None:
    placement = next_placement(AgentSlot("a", "id-a", 0, 1), None, now_s=0.0)
    for _ in range(MAX_RESTARTS):
        placement.record_exit(1, now_s=1.0)
        assert placement.is_restart_due(1.0 + RESTART_DELAY_S)
        placement = next_placement(placement.slot, placement, now_s=1.0)
    placement.record_exit(1, now_s=1.0)
    assert placement.restart_at_s == math.inf


def test_a_long_run_resets_the_count_of_starts() -> None:
    placement = AgentPlacement(AgentSlot("a", "id-a", 0, 1), RestartCounter(0.0, MAX_RESTARTS + 1))
    placement.record_exit(1, now_s=STABLE_AFTER_S + 1)
    assert placement.starts.num_starts == 1
    assert placement.is_restart_due(STABLE_AFTER_S + 1 + RESTART_DELAY_S)


def test_nodes_of_the_same_name_get_different_agent_names() -> None:
    first = [node("pi", id="one"), node("pi", id="two")]
    placements = filled(plan_placements(first, {}, ray(), 0.0))
    assert {name: placement.slot.node_id for name, placement in placements.items()} == {
        "pi": "one",
        "pi-2": "two",
    }
    assert plan_placements(first[1:], placements, ray(), 1.0) == AgentPlacementPlan((), 0)
    back = plan_placements([*first[1:], node("pi", id="three")], placements, ray(), 1.0)
    assert [(slot.name, slot.node_id) for slot in back.slots_to_fill] == [("pi", "three")]


def test_an_agent_name_is_printable_and_not_the_servers() -> None:
    assert [s.name for s in agent_slots([node("hub"), node("a\x1b[b")], ray(), {})] == [
        "hub-node",
        "a--b",
    ]


def test_a_node_table_may_lack_fields() -> None:
    bare = {"NodeID": "f1", "Alive": True}
    assert [found.name for found in parse_node_table([ROW, bare, {**ROW, "Alive": False}])] == [
        "f1",
        "pi",
    ]


@given(
    some.lists(some.sampled_from("abcd"), max_size=6),
    some.lists(some.sampled_from("abcd"), max_size=6),
    some.integers(min_value=1, max_value=6),
)
def test_names_are_unique_and_each_node_has_one_agent(
    before: list[str], after: list[str], most: int
) -> None:
    nodes = [node(name, id=f"{name}{number}") for number, name in enumerate(before)]
    placements = filled(plan_placements(nodes, {}, ray(most=most), 0.0))
    later = nodes[::2] + [node(name, id=f"{name}+{number}") for number, name in enumerate(after)]
    living = {n.id for n in later}
    plan = plan_placements(later, placements, ray(most=most), 1.0)
    kept = {name: p.slot.node_id for name, p in placements.items() if p.slot.node_id in living}
    new = {slot.name: slot.node_id for slot in plan.slots_to_fill}
    assert not kept.keys() & new.keys()
    at = [*kept.values(), *new.values()]
    assert len(at) == len(set(at)) == min(most, len(later))
    assert plan.num_missing == most - len(at)
