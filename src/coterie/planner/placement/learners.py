"""Assigns the learners of separate tasks to agents.

A learner's utility is √(steps per second), because progress has diminishing returns. Learners on
one agent share its time, so the k-th one adds √k − √(k−1) times the utility of a single one,
weighted by the agent's chance of survival. `assign_devices` maximises the total utility over these
numbered slots.

Learners that share knowledge then move or swap onto the same agent, where their updates need no
network. That is worth at most `COLOCATION_VALUE` of a learner's utility, which bounds the utility
given up.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache, partial
from itertools import combinations

from coterie.planner.placement.tasks import DeviceRequest, assign_devices
from coterie.world import Device, World

SURVIVAL_HORIZON_S = 600.0  # the horizon for an agent's chance of survival
RESTART_S = 1.0  # time that a move costs, for the state's transfer and cold caches

COLOCATION_VALUE = 0.05  # relative bonus for sharing an agent with all related learners
MIN_REPORTED_LOSS = 0.001  # fraction of the total utility
MIN_GAIN = 1e-9  # smaller relative differences count as ties

# By student and teacher: the measured help and its standard error.
HelpTable = Mapping[str, Mapping[str, tuple[float, float]]]
Affinities = Mapping[str, Mapping[str, float]]  # by pairs of learners; at most 1 for each learner
AgentOfLearner = Mapping[str, str]
UtilityTable = Mapping[str, Mapping[str, float]]  # by learner and agent, without other learners
LearnersByAgent = Mapping[str, frozenset[str]]
UtilityOnAgent = Callable[[str, frozenset[str]], float]  # of an agent with these learners


@dataclass(frozen=True)
class LearnerRequest:
    """A learner that needs an agent, with its current one.

    >>> LearnerRequest("digits", "digits").priority
    1.0
    """

    name: str
    task: str
    priority: float = 1.0
    agent: str = ""
    age_s: float = 0.0  # since it moved to this agent


@dataclass(frozen=True)
class AgentProfile:
    """An agent with its step time for each task that it can train.

    >>> AgentProfile("pi", {"digits": 0.25}).step_s["digits"]
    0.25
    """

    name: str
    step_s: Mapping[str, float]
    failures_per_s: float = 0.0


@dataclass(frozen=True)
class LearnerAssignment:
    """The agent of each placed learner, and the reason for each unplaced one."""

    agent_of: Mapping[str, str]
    unplaced: Mapping[str, str] = field(default_factory=dict)
    utility_loss: float = 0.0  # fraction of the total utility given up for colocation


def assign_learners(
    learners: Sequence[LearnerRequest],
    agents: Sequence[AgentProfile],
    affinities: Affinities | None = None,
) -> LearnerAssignment:
    """Assign learners to agents to maximise Σ priority × utility, including the cost of moves.

    >>> fast, slow = AgentProfile("fast", {"a": 0.1}), AgentProfile("slow", {"a": 0.8})
    >>> learners = [LearnerRequest(name, "a") for name in "xyz"]
    >>> sorted(assign_learners(learners[:2], [fast, slow]).agent_of.values())
    ['fast', 'fast']
    >>> sorted(assign_learners(learners, [fast, slow]).agent_of.values())
    ['fast', 'fast', 'slow']
    """
    if not learners or not agents:
        return LearnerAssignment({}, {each.name: "there is no agent" for each in learners})
    numbers = range(1, len(learners) + 1)
    slots = {f"{agent.name}#{k}": (agent.name, k) for agent in agents for k in numbers}
    world = World(tuple(Device(name, 0.0, 1.0, 1) for name in slots), (), 1, 1)
    agent_names = {agent.name for agent in agents}
    solo_utilities = {
        each.name: {agent.name: _solo_utility(each, agent, agent_names) for agent in agents}
        for each in learners
    }

    def utility(name: str, slot: tuple[str, ...]) -> float:
        agent, number = slots[slot[0]]
        return solo_utilities[name][agent] * (math.sqrt(number) - math.sqrt(number - 1))

    requests = [DeviceRequest(each.name, each.priority) for each in learners]
    assignment = assign_devices(world, requests, utility, sets=[(slot,) for slot in slots])
    best = {name: slots[slot[0]][0] for name, slot in assignment.placed.items()}
    values = {
        each.name: {
            agent: each.priority * value for agent, value in solo_utilities[each.name].items()
        }
        for each in learners
    }
    current_agents = {each.name: each.agent for each in learners}
    current = {
        n: current_agents[n] if values[n].get(current_agents[n], 0.0) > 0 else best_agent
        for n, best_agent in best.items()
    }
    agent_of = colocate_related(best, current, values, affinities or {})
    max_utility = total_utility(best, values)
    loss = 1 - total_utility(agent_of, values) / max_utility if max_utility else 0.0
    return LearnerAssignment(agent_of, dict(assignment.unplaced), loss)


def _solo_utility(learner: LearnerRequest, agent: AgentProfile, agent_names: set[str]) -> float:
    """Return a learner's utility if it had an agent to itself.

    As in Sia, a move costs the fraction RESTART_S / (age_s + RESTART_S), which discourages frequent
    moves.
    """
    step_s = agent.step_s.get(learner.task)
    if step_s is None:
        return 0.0
    survival = math.exp(-agent.failures_per_s * SURVIVAL_HORIZON_S)
    is_moving = learner.agent in agent_names and learner.agent != agent.name
    kept_fraction = learner.age_s / (learner.age_s + RESTART_S) if is_moving else 1.0
    return kept_fraction * survival / math.sqrt(max(step_s, 1e-6))


# -- colocation -----------------------------------------------------------------------------------


def affinities_of(
    groups: Sequence[Sequence[str]], tasks: Mapping[str, str], help_table: HelpTable
) -> Affinities:
    """Return how strongly each pair in a group should share an agent, based on their mutual help.

    Unmeasured pairs count equally. Learners of the same task have no affinity, because their
    purpose is to survive the loss of one agent.

    >>> tasks = {"a": "a", "b": "b", "b-2": "b"}
    >>> affinities_of([("a", "b", "b-2")], tasks, {})["b"]
    {'a': 0.5}
    >>> affinities_of([("a", "b")], tasks, {"a": {"b": (0.5, 0.1)}})
    {'a': {'b': 1.0}, 'b': {'a': 1.0}}
    """
    helps: dict[str, dict[str, float]] = {}
    for one, other in (pair for group in groups for pair in combinations(group, 2)):
        mutual_help = _mutual_help(help_table, one, other)
        if mutual_help > 0 and tasks.get(one) != tasks.get(other):
            helps.setdefault(one, {})[other] = helps.setdefault(other, {})[one] = mutual_help
    total_help = {name: math.fsum(by.values()) for name, by in helps.items()}
    return {
        name: {
            other: mutual_help / max(total_help[name], total_help[other])
            for other, mutual_help in by.items()
        }
        for name, by in helps.items()
    }


def _mutual_help(help_table: HelpTable, one: str, other: str) -> float:
    """Return how much two learners help each other, from 0 to 1. Unmeasured pairs get 1."""
    pairs = (
        help_table.get(student, {}).get(teacher)
        for student, teacher in ((one, other), (other, one))
    )
    measured = [entry[0] for entry in pairs if entry is not None and math.isfinite(entry[0])]
    return min(1.0, max(0.0, math.fsum(measured) / len(measured))) if measured else 1.0


def colocate_related(
    best: AgentOfLearner, current: AgentOfLearner, values: UtilityTable, affinities: Affinities
) -> dict[str, str]:
    """Move related learners onto the same agent where that is worth the lost utility.

    `best` is the assignment with the highest utility. `current` is kept unless another one is
    better.

    >>> values = {name: {"pc": 1.0, "pi": 1.0} for name in "abcd"}
    >>> apart = {"a": "pc", "b": "pi", "c": "pc", "d": "pi"}
    >>> affinities = affinities_of(["ab", "cd"], {name: name for name in "abcd"}, {})
    >>> colocate_related(apart, apart, values, affinities)
    {'a': 'pi', 'b': 'pi', 'c': 'pc', 'd': 'pc'}
    """
    bonuses = _colocation_bonuses(best, values, affinities)

    @cache
    def value_of(agent: str, names: frozenset[str]) -> float:
        bonus = math.fsum(bonuses.get(pair, 0.0) for pair in combinations(sorted(names), 2))
        return agent_utility(values, agent, names) + bonus

    improved = [
        _improve_by_moves(start, affinities, value_of)
        for start in ((current, best) if affinities else (best,))
    ]
    totals = [
        math.fsum(value_of(*each) for each in _group_by_agent(placing).items())
        for placing in improved
    ]
    first = next(
        n for n, total_value in enumerate(totals) if total_value >= max(totals) * (1 - MIN_GAIN)
    )
    return improved[first]


def agent_utility(values: UtilityTable, agent: str, names: frozenset[str]) -> float:
    """Return the total utility of an agent's learners, or -inf if it cannot train one of them.

    >>> round(agent_utility({"a": {"pc": 1.0}, "b": {"pc": 1.0}}, "pc", frozenset("ab")), 3)
    1.414
    """
    utilities = sorted((values[name].get(agent, 0.0) for name in names), reverse=True)
    if utilities and utilities[-1] <= 0:
        return -math.inf
    return math.fsum(
        v * (math.sqrt(k) - math.sqrt(k - 1)) for k, v in enumerate(utilities, start=1)
    )


def total_utility(placement: AgentOfLearner, values: UtilityTable) -> float:
    """Return the total utility of an assignment, without the bonus for colocation.

    >>> total_utility({"a": "pc", "b": "pi"}, {"a": {"pc": 2.0}, "b": {"pi": 1.0}})
    3.0
    """
    return math.fsum(agent_utility(values, *each) for each in _group_by_agent(placement).items())


def describe_colocation(
    placement: AgentOfLearner, affinities: Affinities, utility_loss: float = 0.0
) -> str:
    """Describe which related learners share an agent and at what cost, or return "".

    >>> placement = {"a": "pi", "b": "pi", "c": "pc"}
    >>> describe_colocation(placement, affinities_of(["abc"], {name: name for name in "abc"}, {}))
    'a shares an agent with b, so their updates need no network'
    """
    parts: list[str] = []
    mentioned: set[str] = set()
    for name, agent in placement.items():
        colocated = [
            other for other in affinities.get(name, ()) if agent and placement.get(other) == agent
        ]
        if colocated and name not in mentioned:
            parts.append(f"{name} shares an agent with {', '.join(colocated)}")
            mentioned.update(colocated)
    if not parts:
        return ""
    cost = ""
    if utility_loss >= MIN_REPORTED_LOSS:
        cost = f", which costs {utility_loss:.1%} of the total utility"
    return f"{'; '.join(parts)}, so their updates need no network{cost}"


def _colocation_bonuses(
    best: AgentOfLearner, values: UtilityTable, affinities: Affinities
) -> dict[tuple[str, str], float]:
    """Return each pair's bonus for sharing an agent, a fraction of the smaller utility."""
    learners_by_agent = _group_by_agent(best)
    solo_utilities = {
        n: values[n][agent] / math.sqrt(len(learners_by_agent[agent])) for n, agent in best.items()
    }
    return {
        (one, other): COLOCATION_VALUE * affinity * min(solo_utilities[one], solo_utilities[other])
        for one, related in affinities.items()
        for other, affinity in related.items()
        if one < other and one in solo_utilities and other in solo_utilities
    }


def _improve_by_moves(
    start: AgentOfLearner, affinities: Affinities, value_of: UtilityOnAgent
) -> dict[str, str]:
    """Apply the best move or swap repeatedly, until none gains anything."""
    placement = dict(start)
    while True:
        learners_by_agent = _group_by_agent(placement)

        gain = partial(_gain, learners_by_agent, value_of)
        best = max(_possible_moves(placement, learners_by_agent, affinities), key=gain, default={})
        min_gain = MIN_GAIN * math.fsum(value_of(*each) for each in learners_by_agent.items())
        if not (best and gain(best) > min_gain):
            return placement
        placement |= best


def _possible_moves(
    placement: AgentOfLearner, learners_by_agent: LearnersByAgent, affinities: Affinities
) -> Iterator[dict[str, str]]:
    """Yield each move to a related learner's agent, and each swap with a learner there."""
    for name, current in placement.items():
        for agent in sorted(
            {placement[related] for related in affinities.get(name, ()) if related in placement}
        ):
            if agent != current:
                yield {name: agent}
                yield from (
                    {name: agent, other: current} for other in sorted(learners_by_agent[agent])
                )


def _gain(
    learners_by_agent: LearnersByAgent, value_of: UtilityOnAgent, change: Mapping[str, str]
) -> float:
    """Return the utility that is gained by moving learners to the agents in `change`."""
    agents = {agent for agent, names in learners_by_agent.items() if names & change.keys()}
    agents |= set(change.values())
    after = []
    for agent in agents:
        arriving = {name for name, target in change.items() if target == agent}
        after.append(value_of(agent, learners_by_agent[agent].difference(change) | arriving))
    return math.fsum(after) - math.fsum(value_of(each, learners_by_agent[each]) for each in agents)


def _group_by_agent(placement: AgentOfLearner) -> LearnersByAgent:
    return {
        agent: frozenset(name for name, current in placement.items() if current == agent)
        for agent in sorted(set(placement.values()))
    }
