"""The devices and jobs about which the pool decides, and its decision."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field


@dataclass(frozen=True)
class Device:
    """A GPU, or the CPU of a machine without one, that has recently reported to the pool."""

    name: str  # It is also the name of its agent in the logs of runs.
    memory_bytes: int  # that an agent could use if the device were idle
    flops: float  # measured without any job, or 0 if that is still going on
    kind: str = "cpu"
    is_own: bool = False  # whether it is on the pool's machine
    held: str = ""  # why its owner keeps it, in which case no job gets it
    job: int | None = None  # to which the previous decision gave it
    assigned_s: float = 0.0  # for how long that job has had it
    machine: str = ""


@dataclass(frozen=True)
class Measurements:
    """What the event log of a job's run shows."""

    steps: float = 0.0
    fraction: float | None = None
    eta_s: float | None = None  # at the speed of the devices `timed_on`
    timed_on: tuple[str, ...] = ()  # It is empty until the run has been timed.
    worked_s: float = 0.0  # for how long it has trained, over all its starts
    start_s: float = 0.0  # from its start until its first step
    # The time from each agent's arrival until it had work.
    join_s: Mapping[str, float] = field(default_factory=dict)
    solo_per_s: Mapping[str, float] = field(default_factory=dict)  # samples, on each device alone
    link_bytes_per_s: Mapping[str, float] = field(default_factory=dict)  # each device's best link
    num_parameters: float = 0.0
    step_s: float = 0.0  # on one device
    parallel_fraction: float = 1.0  # the part of a step's time that further devices can share
    gain: float | None = None  # the fraction of a further device's speed that the run gains
    # The devices that it has recently left idle, each with the device that it preferred.
    declined: Mapping[str, str] = field(default_factory=dict)
    # Those of them that are offered again sooner if they should be faster than the preferred one.
    doubted: frozenset[str] = frozenset()
    can_resume: bool | None = None
    has_ranks: bool = False
    num_stages: int = 0  # the fewest on which its split model has run
    split_bytes: float = 0.0  # that these stages need together
    replicas: int = 0  # for which a server asks
    url: str = ""  # at which it serves requests
    num_ready: int = 0  # how often an agent has loaded the model
    # The time and the reason of each agent's failure to load it, until that agent leaves.
    refusals: Mapping[str, tuple[float, str]] = field(default_factory=dict)


@dataclass(frozen=True)
class Demand:
    """A job that has not ended."""

    id: int  # A job that was submitted earlier has a lower number.
    name: str
    priority: int = 0  # -1, 0 or 1
    is_server: bool = False
    is_script: bool = False
    is_rigid: bool = False  # whether it can only start and stop as a whole, as all jobs on Ray do
    min_devices: int = 1
    max_devices: int | None = None
    memory_bytes: int = 0  # that each agent is predicted to need, or 0 if that is unknown
    # For how long it has been without a device. While it has one, this is the preceding wait.
    waited_s: float = 0.0
    running_s: float = 0.0  # since that wait has ended
    refused_by: Collection[str] = ()  # the devices that cannot run it
    measured: Measurements = field(default_factory=Measurements)
    is_on_one_machine: bool = False
    is_resumable: bool = False  # as the user has declared

    @property
    def can_resume(self) -> bool:
        if self.is_script:
            return self.is_resumable or bool(self.measured.can_resume and self.measured.steps)
        return self.measured.can_resume is not False


@dataclass(frozen=True)
class Decision:
    """The devices of each job, and a sentence that says why it has those or waits."""

    devices: Mapping[int, tuple[str, ...]]
    reasons: Mapping[int, str]
