"""One agent as the coordinator knows it."""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass, field, replace

from coterie.coordinator.state.failure_detector import FailureDetector
from coterie.planner.cost.online_regression import OnlineRegression
from coterie.transport.control.compatibility import release_series
from coterie.transport.control.messages import Hello, TaskReady
from coterie.world import Device

# Fields of a device that its agent measures.
PROBED_FIELDS = ("overhead_s", "per_sample_s", "max_batch", "memory_bytes", "spare_bytes")
MEMORY_S, MEMORY_ROUNDS = 60.0, 10  # an exception is forgotten after both


@dataclass(frozen=True)
class StageBaseline:
    """How long a member's pipeline stage takes, relative to its prediction.

    >>> StageBaseline("pipeline(8, ('2',))", first_round=4).with_report(1.5).with_report(1.2).ratio
    1.2
    """

    strategy: str
    first_round: int  # the first one that surely used this strategy
    num_reports: int = 0
    ratio: float = math.inf  # the lowest one: the first rounds are slow

    def with_report(self, ratio: float) -> StageBaseline:
        """The same after another report."""
        return replace(self, num_reports=self.num_reports + 1, ratio=min(self.ratio, ratio))


@dataclass
class AgentRecord:
    """An agent's messages, its measured device, and whether it is alive."""

    hello: Hello
    detector: FailureDetector
    ready: TaskReady | None = None  # once it has built the task
    device: Device | None = None  # once it has timed its steps
    step_time_model: OnlineRegression | None = None  # learned from its reports
    granted_cores: float | None = None  # by its machine, where it differs from `hello`
    stage_baseline: StageBaseline | None = None
    step_time_noise: float = 0.0  # relative
    last_log_error: float | None = None  # of its last measured step time, against the estimate
    frozen_digest: str = ""  # see StepProfile
    frozen_bytes: int = 0
    is_leaving: bool = False  # it has received SIGTERM, and waits to be dismissed
    # After it reconnected:
    last_round: int = 0  # that it committed
    has_state: bool = False  # whether it holds the parameters of that round
    is_outdated: bool = False  # its reports are ignored until it has joined the group again


def torch_mismatch(hello: Hello, others: Iterable[Hello]) -> str:
    """A warning about an agent whose torch differs from that of others; empty if none does.

    Process groups, kernels and optimizer states change from one release series to the next.
    """
    for other in others:
        versions = (hello.torch_version, other.torch_version)
        if all(versions) and len(set(map(release_series, versions))) > 1:
            return (
                f"expected torch {release_series(other.torch_version)} on every agent, as "
                f"{other.name} has ({other.torch_version}), found {hello.torch_version} on "
                f"{hello.name}, which takes part all the same; if it fails, install the same there"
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

    The samples of an agent that raised go to others at once: if the code or the data is at fault,
    these raise the same. Later ones are a coincidence, such as two machines that lost a network.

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
        """Note an exception; the agent of each time that it was raised lately, with this one."""
        known = self._by_place.get(place)
        is_recent = known is not None and (
            now_s <= known.last_s + MEMORY_S or round_number <= known.last_round + MEMORY_ROUNDS
        )
        agents = (*(known.agents if known is not None and is_recent else ()), agent)
        self._by_place[place] = _Occurrences(agents, now_s, round_number)
        return agents
