"""Decides on which nodes of a cluster agents run, and when they are restarted.

An agent is named after its node, so a lost node is recognised when it returns. If its agent has
outlived Ray there, the agent is adopted instead of being started twice.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from coterie.cluster.transport.control.admission import to_agent_name
from coterie.cluster.workspaces.startup.sitecustomize import EXIT_CANNOT_RUN
from coterie.config.engine import AUTO, LOCAL, Engine
from coterie.errors import EXIT_FAILED, EXIT_REFUSED
from coterie.machine.processes.child_process import EXIT_DONE, RestartCounter

RESTART_DELAY_S = 1.0  # until an agent that died is started again
SLOW_START_S = 15.0  # warn if a node has had no room for its agent for this long
EXIT_LOST = EXIT_FAILED  # stands for the exit code of an agent whose node was lost
FINAL_EXIT_CODES = (EXIT_DONE, EXIT_REFUSED, EXIT_CANNOT_RUN)
CPU = "CPU"
GPU = "GPU"
ROUNDING = 1e-6  # 0.3 / 0.1 is a little less than 3
CPU_PARTS = 1000  # Ray accepts fractional CPUs
MAX_NODE_NAME_LENGTH = 55  # leaves room for a number in the agent's name


@dataclass(frozen=True)
class Node:
    """A living node of a cluster."""

    id: str
    name: str
    resources: Mapping[str, float]
    labels: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class AgentSlot:
    """A node, or a part of one, on which an agent can run."""

    name: str  # the agent's name
    node_id: str
    num_gpus: int
    num_threads: int
    num_cpus: float = 1.0  # the CPUs that Ray reserves


@dataclass
class AgentPlacement:
    """A placed agent, with its slot and its restart state."""

    slot: AgentSlot
    starts: RestartCounter
    restart_at_s: float | None = None  # after it has ended; infinite if it is not restarted
    pid: int = 0  # once it runs

    def record_exit(self, exit_code: int, now_s: float) -> None:
        """Record that the agent has ended, and schedule its restart if it gets one."""
        may_restart = self.starts.record_exit(now_s) and exit_code not in FINAL_EXIT_CODES
        self.restart_at_s = now_s + RESTART_DELAY_S if may_restart else math.inf

    def is_restart_due(self, now_s: float) -> bool:
        return self.restart_at_s is not None and now_s >= self.restart_at_s


@dataclass(frozen=True)
class AgentPlacementPlan:
    """Where to start agents, and how many nodes are missing."""

    slots_to_fill: tuple[AgentSlot, ...]
    num_missing: int


def parse_node_table(rows: Iterable[Mapping[str, Any]]) -> tuple[Node, ...]:
    """Return the living nodes of Ray's node table, sorted by name.

    >>> row = {"NodeID": "f0", "Alive": True, "NodeName": "pi", "Resources": {"CPU": 4.0}}
    >>> parse_node_table([row, {**row, "Alive": False}])
    (Node(id='f0', name='pi', resources={'CPU': 4.0}, labels={}),)
    """
    nodes = [
        Node(
            str(row["NodeID"]),
            str(row.get("NodeName") or row.get("NodeManagerAddress") or row["NodeID"]),
            dict(row.get("Resources") or {}),
            dict(row.get("Labels") or {}),
        )
        for row in rows
        if row.get("Alive")
    ]
    return tuple(sorted(nodes, key=lambda node: (node.name, node.id)))


def agent_slots(
    nodes: Sequence[Node], engine: Engine, held_names: Mapping[str, str]
) -> Iterator[AgentSlot]:
    """Yield all slots for agents: one per node, or one per GPU of a node that has GPUs.

    On a cluster that is started for the run, all agents share its only node. `held_names` maps
    agents to the IDs of their nodes. A living node keeps its name, and another node with the same
    name gets a number appended.

    >>> nodes = Node("f0", "pi", {"CPU": 4.0}), Node("f1", "box", {"CPU": 8.0, "GPU": 2.0})
    >>> [(s.name, s.num_gpus, s.num_threads) for s in agent_slots(nodes, Engine(kind="ray"), {})]
    [('pi', 0, 4), ('box-0', 1, 4), ('box-1', 1, 4)]
    """
    living_ids = {node.id for node in nodes}
    taken_names = {name: node for name, node in held_names.items() if node in living_ids}
    for node in nodes:
        num_agents = num_fitting_agents(node, engine)
        num_gpus = int(node.resources.get(GPU, 0) >= 1)
        cpus = node.resources.get(CPU, 0) / max(1, num_agents)
        if engine.cpus != AUTO:
            cpus = engine.cpus
        own_name = to_agent_name(node.name, MAX_NODE_NAME_LENGTH)
        for index in range(num_agents):
            is_only_one = num_agents == 1 and not num_gpus
            base_name = own_name if is_only_one else f"{own_name}-{index}"
            name = _unique_name(base_name, node, taken_names)
            taken_names[name] = node.id
            reserved = reserved_cpus(engine, node, num_agents)
            yield AgentSlot(name, node.id, num_gpus, max(1, int(cpus)), reserved)


def num_fitting_agents(node: Node, engine: Engine) -> int:
    """Return how many agents fit on a node: one, or one per GPU, if resources allow.

    >>> box = Node("f1", "box", {"CPU": 3.0, "GPU": 4.0})
    >>> num_fitting_agents(box, Engine(kind="ray"))
    3
    >>> num_fitting_agents(box, Engine(kind="ray", resources={"camera": 1.0}))
    0
    """
    if not engine.labels.items() <= node.labels.items():
        return 0
    num_wanted = int(node.resources.get(GPU, 0)) or 1
    cpus = required_cpus(engine)
    if engine.address == LOCAL and GPU not in node.resources and isinstance(engine.most, int):
        num_wanted = engine.most
        cpus = cpus / num_wanted if engine.cpus == AUTO else cpus
    fitting = (
        math.floor(node.resources.get(name, 0.0) / amount + ROUNDING)
        for name, amount in {CPU: cpus, **engine.resources}.items()
    )
    return min(num_wanted, *fitting)


def required_cpus(engine: Engine) -> float:
    """Return the number of CPUs that a node needs for one agent."""
    return 1.0 if engine.cpus == AUTO else engine.cpus


def reserved_cpus(engine: Engine, node: Node, num_agents: int) -> float:
    """Return the number of CPUs that Ray reserves for each agent of a node.

    This is 1, unless no CPU would be left for the tasks in which `ray.data` reads the agent's data.

    >>> [reserved_cpus(Engine(kind="ray"), Node("f0", "pi", {"CPU": n}), 1) for n in (1.0, 4.0)]
    [0.0, 1.0]
    """
    if engine.cpus != AUTO:
        return engine.cpus
    free_cpus = max(0.0, node.resources.get(CPU, 0.0) - 1.0)
    return min(1.0, math.floor(free_cpus / num_agents * CPU_PARTS) / CPU_PARTS)


def plan_placements(
    nodes: Sequence[Node], placements: Mapping[str, AgentPlacement], engine: Engine, now_s: float
) -> AgentPlacementPlan:
    """Choose free slots until as many agents run as the engine's settings ask for.

    Agents that are running or about to be restarted keep their slots. The agent of a lost node is
    replaced on a node that has none.

    >>> nodes = Node("f0", "a", {"CPU": 1.0}), Node("f1", "b", {"CPU": 1.0})
    >>> running = {"a": next_placement(AgentSlot("a", "f0", 0, 1), None, now_s=0.0)}
    >>> plan = plan_placements(nodes, running, Engine(kind="ray", most=3), now_s=1.0)
    >>> [slot.name for slot in plan.slots_to_fill], plan.num_missing
    (['b'], 1)
    """
    held_names = {
        name: agent_placement.slot.node_id for name, agent_placement in placements.items()
    }
    num_kept = 0
    free_slots = list[AgentSlot]()
    for slot in agent_slots(nodes, engine, held_names):
        if engine.devices is not None and slot.name not in engine.devices:
            continue
        agent_placement = placements.get(slot.name)
        if (
            agent_placement is None
            or agent_placement.slot.node_id != slot.node_id
            or agent_placement.is_restart_due(now_s)
        ):
            free_slots.append(slot)
        elif agent_placement.restart_at_s != math.inf:
            num_kept += 1
    if engine.most == "all" or engine.most == "auto":
        return AgentPlacementPlan(tuple(free_slots), 0)
    num_wanted = max(0, engine.most - num_kept)
    free_slots.sort(key=lambda slot: -slot.num_gpus)  # A head without a GPU may come first by name.
    return AgentPlacementPlan(tuple(free_slots[:num_wanted]), max(0, num_wanted - len(free_slots)))


def requested_resources(
    placements: Mapping[str, AgentPlacement], engine: Engine
) -> dict[str, float]:
    """Return what to ask an autoscaler for, which includes a GPU once an agent has had one."""
    has_gpu = any(each.slot.num_gpus for each in placements.values())
    return {CPU: required_cpus(engine), **({GPU: 1.0} if has_gpu else {}), **engine.resources}


def next_placement(
    slot: AgentSlot, previous: AgentPlacement | None, now_s: float
) -> AgentPlacement:
    """Return the placement of an agent that is being started or restarted."""
    num_starts = previous.starts.num_starts if previous and previous.slot == slot else 0
    return AgentPlacement(slot, RestartCounter(now_s, num_starts + 1))


def _unique_name(base: str, node: Node, taken_names: Mapping[str, str]) -> str:
    similar_names = [name for name in taken_names if name == base or name.startswith(f"{base}-")]
    own_names = [name for name in similar_names if taken_names[name] == node.id]
    if own_names:
        return own_names[0]
    numbered_names = (f"{base}-{number}" for number in range(2, len(taken_names) + 3))
    return next(name for name in (base, *numbered_names) if name not in taken_names)
