"""Which agents are connected, which of them form the group, and whether the group is intact."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import combinations, pairwise, permutations

from coterie.cluster.back_off import BackOff
from coterie.cluster.transport.control.group_changes import for_outsider
from coterie.cluster.transport.control.messages import SERVER, GroupFormed, Hello, Membership
from coterie.rounds.coordinator.state.agents import (
    EVICT_AFTER_S,
    AgentRecord,
    FailureDetector,
    Liveness,
    address_of,
)
from coterie.rounds.coordinator.state.link_survey import LinkSurvey
from coterie.runs.checkpoints.failure_rate import failures_per_s
from coterie.sync.drift import DriftMonitor, Replica, Verdict
from coterie.world import Device

LONG_PAUSE_S = 5.0  # of the coordinator, after which all time-outs start again


@dataclass
class ServerState:
    """The server process. It holds a group's parameters, or the updates of separate tasks."""

    is_used: bool = False
    hello: Hello | None = None  # once it is connected
    detector: FailureDetector = field(default_factory=lambda: FailureDetector(0.0))
    pid: int = 0  # the last server that connected
    awaited_since_s: float = 0.0
    startup_s: float = 0.0  # the time from being awaited until it connected
    # Replaced servers, which are ignored even if they are alive.
    fenced_pids: set[int] = field(default_factory=set)

    @property
    def is_missing(self) -> bool:
        """Whether the group needs a server that is not connected."""
        return self.is_used and self.hello is None

    def await_another(self, now_s: float) -> None:
        """Record that the server is gone, and that a new one is awaited."""
        self.hello = None
        self.awaited_since_s = now_s


@dataclass
class WeightChecks:
    """The comparisons of the agents' weights, and the copies that undo their drift."""

    monitor: DriftMonitor = field(default_factory=DriftMonitor)
    replicas: dict[int, dict[str, Replica]] = field(default_factory=dict)  # by round and agent
    requested_s: float = 0.0  # when the last check was requested
    costs_s: dict[str, float] = field(default_factory=dict)  # of each agent's last check
    agreeing: set[str] = field(default_factory=set)  # whose sketches passed the last check
    drifted: set[str] = field(default_factory=set)  # those of them that differed from the source
    planned: Verdict | None = None  # the copy to order before the next block
    realigned_round: int = 0  # after which the last copy took place
    realigned_s: float = 0.0  # when it was ordered
    may_realign_s: float = 0.0
    has_warned_of_rounding: bool = False

    def begin_group(self, remaining: set[str]) -> None:
        """Drop what belongs to the previous group, of which these agents remain."""
        self.replicas.clear()
        self.planned = None
        self.realigned_round = 0  # Rounds may be issued again.
        self.agreeing &= remaining
        self.drifted &= remaining


class AgentRegistry:
    """All agents of a run, and its server."""

    def __init__(self) -> None:
        self.members: dict[str, AgentRecord] = {}  # connected agents
        self.suspects: dict[str, AgentRecord] = {}  # silent or stuck, and perhaps alive
        self.missing: set[str] = set()  # lost, and not yet working again
        self.awaiting_reconnect: set[str] = set()  # asked what they did during a long silence
        self.failure_counts: Counter[str] = Counter()  # by agent
        self.back_offs = defaultdict[str, BackOff](BackOff)  # by agent
        self.resumed_s = 0.0  # when the coordinator's last long pause ended
        self.server = ServerState()
        # When each process last used CPU time, including agents that have not connected yet.
        self.signs_of_life_s: dict[str, float] = {}

    @property
    def connected_names(self) -> list[str]:
        """The connected agents, and the server if it is connected."""
        return [*self.members, *([SERVER] if self.server.hello is not None else [])]

    @property
    def loading_names(self) -> list[str]:
        """The agents that are alive but have not connected yet."""
        known = self.members.keys() | self.suspects.keys() | {SERVER}
        return sorted(self.signs_of_life_s.keys() - known)

    @property
    def leaving_names(self) -> list[str]:
        """The connected agents that wait to be dismissed."""
        return [name for name, member in self.members.items() if member.is_leaving]

    def find(self, name: str) -> AgentRecord | None:
        """Return a connected or suspected agent, or None."""
        return self.members.get(name) or self.suspects.get(name)

    def record_signs_of_life(self, names: Iterable[str], now_s: float) -> None:
        """Record agents that are alive, even if a long call keeps them silent."""
        self.signs_of_life_s |= dict.fromkeys(names, now_s)

    def excuse_pause(self, pause_s: float, now_s: float) -> None:
        """Do not count the time in which the coordinator was not running as anyone's silence."""
        agents = (*self.members.values(), *self.suspects.values())
        for detector in (self.server.detector, *(agent.detector for agent in agents)):
            detector.last_heard_s = min(now_s, detector.last_heard_s + pause_s)
        self.resumed_s = now_s if pause_s > LONG_PAUSE_S else self.resumed_s

    def count_failure(self, name: str, now_s: float, reason: str, is_silence: bool = False) -> None:
        """Record that an agent has failed while it had work."""
        self.failure_counts[name] += 1
        add = self.back_offs[name].add_silence if is_silence else self.back_offs[name].add_failure
        add(now_s, f"It has failed several times in a row ({reason.rstrip('.')}).")

    def is_set_aside(self, name: str, now_s: float) -> bool:
        """Return whether an agent has to wait before it is tried again."""
        return name in self.back_offs and now_s < self.back_offs[name].until_s

    def last_sign_s(self, *names: str) -> float:
        """Return when any of the named processes last showed life, or 0 if none did."""
        agents = [agent for name in names if (agent := self.find(name)) is not None]
        detectors = [agent.detector for agent in agents]
        detectors += [self.server.detector] if SERVER in names else []
        signs_s = [self.signs_of_life_s.get(name, 0.0) for name in names]
        return max([self.resumed_s, *signs_s, *(detector.last_heard_s for detector in detectors)])

    def liveness(self, name: str, now_s: float) -> Liveness:
        """Return a connected agent's state. One that uses CPU time has not failed."""
        agent = self.find(name)
        assert agent is not None
        is_over = now_s > self.last_sign_s(name) + EVICT_AFTER_S
        found = agent.detector.liveness(now_s)
        return Liveness.SUSPECTED if found is Liveness.FAILED and not is_over else found

    def unacknowledged(self) -> list[tuple[str, Membership]]:
        """Return the messages to repeat to agents that have not acknowledged them."""
        return []


class GroupMembership(AgentRegistry):
    """The agents of a run that trains one model, and the group that they form."""

    def __init__(self, uses_server: bool, has_equal_optimizers: bool) -> None:
        super().__init__()
        self.server.is_used = uses_server
        self.has_equal_optimizers = has_equal_optimizers  # whether all hold the same state
        self.is_reconnecting = False  # the coordinator has restarted, and waits for its agents

        self.group = Membership(version=0, members=())
        self.group_acks: dict[str, GroupFormed] = {}  # by member that has joined the group
        self._num_repeats = 0  # of the group's message
        self.up_to_date: set[str] = set()  # members that hold the newest parameters
        self.is_aborted = False  # a member was lost, or a synchronisation was aborted
        self.abort_reason = ""  # set if the abort was not caused by a lost agent
        self.abort_reported_at_s: float | None = None
        self.first_to_abort = ""
        self.broken_pairs: list[tuple[str, str]] = []  # that members of the group have reported
        self.fruitless_aborts = (0, 0)  # the samples trained so far, and the aborts since then
        self.recovered_version = 0  # the group of the last recovery, which resolved earlier aborts
        self.checks = WeightChecks()

        self.last_pids: dict[str, int] = {}  # for every agent that has ever connected
        self.reported_dead: set[str] = set()
        self.known_devices: dict[str, Device] = {}  # kept for lost agents, in case they return
        self.known_grants: dict[str, float | None] = {}  # the cores that these estimates hold for
        self.known_machines: dict[str, tuple[str, float]] = {}  # by agent: machine and cores
        self.num_retries_left: dict[str, int] = {}  # of the agents that have once been ready
        self.device_users = defaultdict[tuple[str, str], set[str]](set)  # including former ones
        self.dial_results: dict[tuple[str, str], bool] = {}  # whether one host reaches another
        self.survey = LinkSurvey()
        self.absent: set[str] = set()  # remote agents that were evicted for their silence
        self.at_work_s: dict[str, float] = {}  # by agent
        self.last_tick_s = 0.0
        self.num_lost = self.num_suspected = self.num_rejoined = 0

    @property
    def is_large(self) -> bool:
        """Whether there are too many agents to look at all of them after each message."""
        return len(self.members) > MAX_FULL_MESH

    @property
    def total_work_s(self) -> float:
        """The sum of all agents' working time."""
        return sum(self.at_work_s.values())

    def count_work_time(self, now_s: float) -> None:
        """Add the time since the last tick to the agents of the group."""
        for name in self.members.keys() & set(self.group.members):
            self.at_work_s[name] = self.at_work_s.get(name, 0.0) + now_s - self.last_tick_s

    def abort(self, reason: str) -> None:
        """Have the group formed again, although no agent was lost."""
        self.is_aborted = True
        self.abort_reason = reason

    def host_of(self, name: str) -> str:
        """Return an agent's address, with a machine ID in case machines share it."""
        hello = self.members[name].hello
        return "/".join(filter(None, (address_of(hello.endpoint), hello.machine_id)))

    def machine_of(self, name: str) -> str:
        """Return the key of an agent's machine, which stays the same when its address changes."""
        return self.members[name].hello.machine_id or self.host_of(name)

    def is_cut_off(self, a: str, b: str) -> bool:
        """Return whether two agents are known to be unable to connect."""
        hosts = self.host_of(a), self.host_of(b)
        return not any(self.dial_results.get(pair, True) for pair in (hosts, hosts[::-1]))

    def forget_links(self, name: str) -> None:
        """Start an agent's survey again, and doubt the failed connections of its machine."""
        self.survey.forget(name)
        host = self.host_of(name)
        self.dial_results.pop((host, host), None)  # No dial would correct it.
        failed = (pair for pair, is_open in self.dial_results.items() if not is_open)
        self.survey.doubted_dials |= {pair for pair in failed if host in pair}

    def unreachable_pairs(self, names: Collection[str]) -> tuple[tuple[str, str], ...]:
        """Return the pairs of agents that are known to be unable to connect."""
        if all(self.dial_results.values()):
            return ()  # a fast path, as this is called often even with a thousand agents
        hosts = {name: self.host_of(name) for name in names if name in self.members}
        return unreachable_pairs(self.dial_results, hosts)

    def as_observed(self, device: Device) -> Device:
        """Return a device with its observed failure rate and its current cores."""
        name = device.name
        rate = failures_per_s(self.failure_counts[name], self.at_work_s.get(name, 0.0))
        member = self.members.get(name)
        cores = (member.granted_cores or member.hello.cores) if member else 1.0
        return replace(device, failures_per_s=rate, cores=cores if cores > 0 else 1.0)

    def unacknowledged(self) -> list[tuple[str, Membership]]:
        """Return the group's message for agents that have not joined it yet. Many take turns."""
        missing = [name for name in self.group.members if name not in self.group_acks]
        self._num_repeats += 1
        num_turns = 1 + len(missing) // MAX_FULL_MESH
        due = missing[self._num_repeats % num_turns :: num_turns]
        return [(name, self.group_message_for(name)) for name in due]

    def group_message_for(self, name: str) -> Membership:
        """Return the group's message. An outdated agent must discard its work at once."""
        member = self.members.get(name)
        group = self.group
        if member is not None and self.is_large and name not in group.members:
            group = for_outsider(group)
        if member is None or not member.is_outdated:
            return group
        return group.model_copy(update={"at_once": True, "discards_work": True})


MAX_FULL_MESH = 24  # up to this many machines, all pairs are tested


def pairs_to_dial(hosts: Sequence[str]) -> Iterable[tuple[str, str]]:
    """Return the connections to test, which are all pairs in both directions.

    With more than 24 machines, each is tested only against the first machine and its neighbours.

    >>> sorted(pairs_to_dial("ab"))
    [('a', 'b'), ('b', 'a')]
    """
    if len(hosts) <= MAX_FULL_MESH:
        return permutations(hosts, 2)
    pairs = {*pairwise(hosts), *((hosts[0], other) for other in hosts[1:])}
    return {*pairs, *((b, a) for a, b in pairs)}


def unreachable_pairs(
    dial_results: Mapping[tuple[str, str], bool], hosts: Mapping[str, str]
) -> tuple[tuple[str, str], ...]:
    """Return the pairs of agents that failed to connect in both directions.

    `hosts` maps each agent to its machine.

    >>> dial_results = {("pc", "pi"): False, ("pi", "pc"): False, ("pc", "mac"): False}
    >>> unreachable_pairs(dial_results, {"a": "pc", "b": "pi", "c": "pc", "d": "mac"})
    (('a', 'b'), ('b', 'c'))
    """
    failed = {pair for pair, answered in dial_results.items() if not answered}
    unreachable = {frozenset(pair) for pair in failed if pair[::-1] in failed}
    if not unreachable:
        return ()
    pairs = combinations(sorted(hosts), 2)
    return tuple((a, b) for a, b in pairs if {hosts[a], hosts[b]} in unreachable)
