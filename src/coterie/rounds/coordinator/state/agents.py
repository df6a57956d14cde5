"""What the coordinator knows about each agent: its device, its heartbeats and its exceptions."""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from enum import Enum, auto

from coterie.cluster.transport.control.encoding import release_series
from coterie.cluster.transport.control.messages import HEARTBEAT_S, Heartbeat, Hello, TaskReady
from coterie.planner.cost.speed_update import OnlineRegression
from coterie.rounds.coordinator.state.arrival import Arrival
from coterie.world import Device

# Fields of a device that its agent measures.
PROBED_FIELDS = ("overhead_s", "per_sample_s", "max_batch", "memory_bytes", "spare_bytes")
MEMORY_S, MEMORY_ROUNDS = 60.0, 10  # an exception is forgotten after both


@dataclass(frozen=True)
class StageBaseline:
    """The time of an agent's pipeline stage, relative to its prediction.

    >>> StageBaseline("pipeline(8, ('2',))", first_round=4).with_report(1.5).with_report(1.2).ratio
    1.2
    """

    strategy: str
    first_round: int  # the first round that certainly used this strategy
    num_reports: int = 0
    ratio: float = math.inf  # the lowest ratio so far, because the first rounds are slow

    def with_report(self, ratio: float) -> StageBaseline:
        """Return the baseline updated with another measured ratio."""
        return replace(self, num_reports=self.num_reports + 1, ratio=min(self.ratio, ratio))


@dataclass
class AgentRecord:
    """An agent's introduction, its measured device, and its failure detector."""

    hello: Hello
    detector: FailureDetector
    ready: TaskReady | None = None  # once it has built the task
    device: Device | None = None  # once it has sent its profile
    probed_s: float | None = None  # when that profile was requested
    guess: Device | None = None  # the step times that apply if the profile has none
    needs_measuring: bool = False  # whether a guess about it was withdrawn
    step_bytes: tuple[int, float] | None = None  # the fixed and per-sample memory of a step
    step_time_model: OnlineRegression | None = None  # learned from its reports
    granted_cores: float | None = None  # set if it differs from the cores in `hello`
    stage_baseline: StageBaseline | None = None
    step_time_noise: float = 0.0  # relative
    # The log ratio of its last measured and estimated step times.
    last_log_error: float | None = None
    frozen_digest: str = ""  # see StepProfile
    frozen_bytes: int = 0
    data_s: float | None = None  # see RoundReport
    keeps_samples: bool = False  # see RoundReport
    receives_test: bool = False  # see StepProfile
    arrival: Arrival = field(default_factory=Arrival)
    is_leaving: bool = False  # it has received SIGTERM, and waits to be dismissed
    # An agent reports the following when it reconnects.
    last_round: int = 0  # the last round that it committed
    has_state: bool = False  # whether it holds the parameters of that round
    is_outdated: bool = False  # its reports are ignored until it has joined the group again
    num_connections: int = 1  # from its last heartbeat; 0 if that is not known yet
    waiting_s: float = 0.0  # see Heartbeat
    heartbeat: Heartbeat = field(default_factory=Heartbeat)  # the last one

    def has_moved(self, heartbeat: Heartbeat) -> bool:
        """Return whether a heartbeat shows another address than the known one."""
        return address_of(heartbeat.endpoint) not in ("", address_of(self.hello.endpoint))

    def follow(self, heartbeat: Heartbeat) -> bool:
        """Adopt a heartbeat's facts, and return whether the agent has reconnected or moved."""
        self.detector.round_trip_s = heartbeat.round_trip_s
        self.waiting_s = heartbeat.waiting_s
        has_reconnected = heartbeat.num_connections > self.num_connections > 0
        self.num_connections = heartbeat.num_connections or self.num_connections
        if heartbeat.endpoint in ("", self.hello.endpoint):
            return has_reconnected
        was_listening = not self.hello.endpoint.endswith(":0")
        self.hello = self.hello.model_copy(update={"endpoint": heartbeat.endpoint})
        return has_reconnected or was_listening


def address_of(endpoint: str) -> str:
    """Return the host of an agent's endpoint, which may be empty.

    >>> address_of("[::1]:41#a:key"), address_of("")
    ('[::1]', '')
    """
    return endpoint.partition("#")[0].rpartition(":")[0]


def device_of(hello: Hello) -> tuple[str, str]:
    """Return a key that is equal for agents that share the memory of a machine or a GPU."""
    return hello.machine_id or address_of(hello.endpoint), hello.device


def torch_mismatch(hello: Hello, others: Iterable[Hello]) -> str:
    """Return a warning if an agent's torch release differs from the others', or else "".

    Process groups, kernels and optimizer states change from one release series to the next.
    """
    for other in others:
        versions = (hello.torch_version, other.torch_version)
        if all(versions) and len(set(map(release_series, versions))) > 1:
            return (
                f"{hello.name} has torch {hello.torch_version}, but {other.name} has "
                f"{other.torch_version}. It takes part anyway. If it fails, install torch "
                f"{release_series(other.torch_version)} on every agent."
            )
    return ""


@dataclass
class _Occurrences:
    agents: tuple[str, ...]
    last_s: float
    last_round: int


@dataclass
class RaisedErrors:
    """Recent exceptions of the user's code, by the place that raised them.

    They tell a faulty task from a faulty machine. The samples of a failed agent go to others at
    once, and these raise the same exception if the code or the data is at fault. A much later
    repetition is a coincidence, such as two machines losing their network.

    >>> errors = RaisedErrors()
    >>> errors.add("a", "shop.py:7", now_s=0.0, round_number=1)
    ('a',)
    >>> errors.add("b", "shop.py:7", now_s=5.0, round_number=900)
    ('a', 'b')
    >>> errors.add("c", "shop.py:7", now_s=99.0, round_number=990)
    ('c',)
    """

    _by_place: dict[str, _Occurrences] = field(default_factory=dict)

    def add(self, agent: str, place: str, now_s: float, round_number: int) -> tuple[str, ...]:
        """Record an exception, and return the agent of each recent occurrence at this place."""
        known = self._by_place.get(place)
        is_recent = known is not None and (
            now_s <= known.last_s + MEMORY_S or round_number <= known.last_round + MEMORY_ROUNDS
        )
        agents = (*(known.agents if known is not None and is_recent else ()), agent)
        self._by_place[place] = _Occurrences(agents, now_s, round_number)
        return agents


MIN_MISSED_HEARTBEATS = 3  # before an agent is suspected
NUM_DEVIATIONS = 8.0
NUM_ROUND_TRIPS = 4  # in which TCP repeats a lost heartbeat twice
EVICT_AFTER_S = 60.0
ABSENCE_LIMIT_S = 3600.0  # for silent machines without which a run cannot continue
STUCK_ROUNDS = 10  # an operation is stuck if it takes as long as this many rounds
MAX_HARMLESS_SILENCE_S = 7.0  # The control connection closes after 8 s, which loses messages.
STUCK_S = 10.0  # and at least this long


class Liveness(Enum):
    """The state of an agent, judged by how long it has been silent."""

    ALIVE = auto()
    SUSPECTED = auto()
    FAILED = auto()


@dataclass
class FailureDetector:
    """Tracks one agent's heartbeats. Time is an argument, so it also works in simulations.

    An agent is suspected after a silence of 3 heartbeats and 4 round trips, or of the mean interval
    plus 8 standard deviations if that is longer (Chen, Toueg and Aguilera 2002). After 60 s, it has
    failed.

    >>> detector = FailureDetector(last_heard_s=100.0)
    >>> [detector.liveness(now_s).name for now_s in (101.5, 101.6, 160.1)]
    ['ALIVE', 'SUSPECTED', 'FAILED']
    """

    last_heard_s: float
    mean_gap_s: float = HEARTBEAT_S
    gap_variance_s2: float = 0.0
    computing_s: float = 0.0  # the time spent on one operation, from the last heartbeat
    last_busy_s: float = 0.0
    round_trip_s: float = 0.0

    def record(self, now_s: float) -> None:
        """Record the arrival of a message.

        Gaps shorter than a heartbeat count as a full interval, because the agent may send only
        heartbeats after a burst of messages. An outage counts only up to the patience, or it would
        delay the detection of the next one.
        """
        gap_s = min(max(HEARTBEAT_S, now_s - self.last_heard_s), self.patience_s)
        self.last_heard_s = now_s
        self.gap_variance_s2 += 0.1 * ((gap_s - self.mean_gap_s) ** 2 - self.gap_variance_s2)
        self.mean_gap_s += 0.1 * (gap_s - self.mean_gap_s)

    def record_computing(self, seconds: float, now_s: float) -> None:
        """Record how long the agent has spent on one operation, or 0 if it waits."""
        self.computing_s = seconds
        self.last_busy_s = now_s if seconds else self.last_busy_s

    def silence_s(self, now_s: float) -> float:
        """Return the time since the last message."""
        return now_s - self.last_heard_s

    @property
    def patience_s(self) -> float:
        """The silence after which the agent is suspected."""
        usual_s = self.mean_gap_s + NUM_DEVIATIONS * math.sqrt(self.gap_variance_s2)
        least_s = MIN_MISSED_HEARTBEATS * HEARTBEAT_S + NUM_ROUND_TRIPS * self.round_trip_s
        return min(EVICT_AFTER_S, max(least_s, usual_s))

    def liveness(self, now_s: float) -> Liveness:
        """Return the agent's state, judged by its current silence."""
        # Compare points in time, because a difference of large floats has a rounding error.
        if now_s > self.last_heard_s + EVICT_AFTER_S:
            return Liveness.FAILED
        is_suspected = now_s > self.last_heard_s + self.patience_s
        return Liveness.SUSPECTED if is_suspected else Liveness.ALIVE

    def confirms_loss(self, since_s: float, now_s: float) -> bool | None:
        """Return whether an agent unreachable since `since_s` is lost, or None if unclear.

        A machine may be cut off from its cluster and still reach the coordinator.
        """
        if self.last_heard_s > since_s:
            return False
        return None if self.liveness(now_s) is Liveness.ALIVE else True

    def is_stuck(self, longest_s: float) -> bool:
        """Return whether one operation takes far longer than a round or an evaluation.

        >>> detector = FailureDetector(last_heard_s=0.0, computing_s=12.0)
        >>> detector.is_stuck(longest_s=1.0), detector.is_stuck(longest_s=2.0)
        (True, False)
        """
        return self.computing_s > max(STUCK_S, STUCK_ROUNDS * longest_s)
