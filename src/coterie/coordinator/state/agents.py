"""What the coordinator knows about each agent, and which exceptions agents have raised."""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass, field, replace

from coterie.coordinator.state.failure_detector import FailureDetector
from coterie.planner.cost.speed_update import OnlineRegression
from coterie.transport.control.encoding import release_series
from coterie.transport.control.messages import Hello, TaskReady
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
    device: Device | None = None  # once it has timed its steps
    step_time_model: OnlineRegression | None = None  # learned from its reports
    granted_cores: float | None = None  # set if it differs from the cores in `hello`
    stage_baseline: StageBaseline | None = None
    step_time_noise: float = 0.0  # relative
    # The log ratio of its last measured and estimated step times.
    last_log_error: float | None = None
    frozen_digest: str = ""  # see StepProfile
    frozen_bytes: int = 0
    is_leaving: bool = False  # it has received SIGTERM, and waits to be dismissed
    # An agent reports the following when it reconnects.
    last_round: int = 0  # the last round that it committed
    has_state: bool = False  # whether it holds the parameters of that round
    is_outdated: bool = False  # its reports are ignored until it has joined the group again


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
