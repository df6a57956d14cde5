"""The sections of a cluster file. `Cluster` checks that they agree with each other."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from pydantic import BaseModel, ConfigDict, Field, field_validator, model_validator

from coterie.errors import JobError
from coterie.world import DEFAULT_FAILURES_PER_S, Layer

MAX_MACHINES = 10_000

MAX_VALUE = 1e15  # limits every number, so that results stay finite

Positive = Annotated[float, Field(strict=True, gt=0, le=MAX_VALUE, allow_inf_nan=False)]
NonNegative = Annotated[float, Field(strict=True, ge=0, le=MAX_VALUE, allow_inf_nan=False)]
Name = Annotated[str, Field(pattern=r"^[A-Za-z0-9][A-Za-z0-9_.-]{0,63}$")]


class ClusterSection(BaseModel):
    """A section of a cluster file, which refuses unknown keys."""

    model_config = ConfigDict(extra="forbid", frozen=True, use_attribute_docstrings=True)


class LinkSpec(ClusterSection):
    """The bandwidth and latency of a link.

    >>> LinkSpec(mbit_per_s=100, latency_ms=5).faster(10)
    LinkSpec(mbit_per_s=1000.0, latency_ms=0.5)
    """

    mbit_per_s: Positive
    """The bandwidth in megabits per second."""
    latency_ms: NonNegative = 0.0
    """The latency in milliseconds."""

    def faster(self, factor: float) -> LinkSpec:
        """Return a link whose bandwidth and latency are better by `factor`."""
        return LinkSpec(
            mbit_per_s=min(MAX_VALUE, self.mbit_per_s * factor),
            latency_ms=round(self.latency_ms / factor, 9),
        )


class PairLinkSpec(LinkSpec):
    """The link between two particular kinds of machine."""

    a: Name
    """The kind of machine at one end of the link."""
    b: Name
    """The kind of machine at the other end of the link."""


class ClusterLinks(ClusterSection):
    """The links of a cluster. `between` takes precedence over `inside`, and that over `default`."""

    default: LinkSpec | None = None
    """The link between any two machines to which no other link applies. Their uplinks further limit
    its bandwidth and add to its latency."""
    inside: LinkSpec | None = None
    """The link between machines of the same site."""
    between: list[PairLinkSpec] = Field(default_factory=list)
    """Links between particular kinds of machine, which take precedence over all others."""


class MachineSpec(ClusterSection):
    """A kind of machine, of which the cluster has `count`.

    A step on `b` samples takes `overhead_ms + per_sample_ms * b`. `coterie explain` prints both
    figures for a run. Alternatively, `speed` is relative to the job's measured step. A machine that
    does not train needs neither.

    >>> MachineSpec(name="pi", count=3, speed=0.1).names
    ('pi-1', 'pi-2', 'pi-3')
    """

    name: Name
    """The name of this kind of machine. Several machines are named NAME-1, NAME-2 and so on."""
    count: Annotated[int, Field(strict=True, ge=1, le=MAX_MACHINES)] = 1
    """The number of machines of this kind."""
    overhead_ms: NonNegative | None = None
    """The fixed milliseconds of a training step, whatever its batch size."""
    per_sample_ms: Positive | None = None
    """The milliseconds that each sample adds to a training step."""
    speed: Positive | None = None
    """The speed relative to the job's measured step, in place of `overhead_ms` and
    `per_sample_ms`."""
    memory_gb: Positive | None = None
    """The memory in gigabytes. By default it is assumed to be sufficient."""
    fails_every_h: Positive = 1 / DEFAULT_FAILURES_PER_S / 3600
    """The mean number of hours between failures of one machine."""
    site: Name | None = None
    """The name of the machine's site. Machines of one site use the link `links.inside`."""
    uplink: LinkSpec | None = None
    """The machine's own connection to the network."""
    behind_nat: bool = False
    """Whether only machines of the same site can connect to it directly."""
    price_per_h: NonNegative = 0.0
    """The hourly price of one machine, in any currency."""

    @model_validator(mode="after")
    def _check_speed(self) -> MachineSpec:
        has_timings = self.overhead_ms is not None or self.per_sample_ms is not None
        if has_timings and self.speed is not None:
            raise JobError(
                f"The machine {self.name} has both `speed` and step times (`overhead_ms`, "
                "`per_sample_ms`). Remove one of them."
            )
        if has_timings and self.per_sample_ms is None:
            raise JobError(
                f"The machine {self.name} has `overhead_ms` but no `per_sample_ms`. Add it."
            )
        return self

    @property
    def names(self) -> tuple[str, ...]:
        """The names of the machines, which are numbered if there are several."""
        if self.count == 1:
            return (self.name,)
        width = len(str(self.count))
        return tuple(f"{self.name}-{number:0{width}}" for number in range(1, self.count + 1))


class KnownJob(ClusterSection):
    """Known figures of a job, which the planner then need not measure."""

    parameters: Positive | None = None
    """The number of trainable parameters, such as `1.2e6`."""
    samples: Annotated[int, Field(strict=True, ge=1)] | None = None
    """The number of training samples."""
    overhead_ms: NonNegative | None = None
    """The fixed milliseconds of a training step on a machine of speed 1."""
    per_sample_ms: Positive | None = None
    """The milliseconds that each sample adds to a step on a machine of speed 1."""
    sample_mb: NonNegative = 0.0
    """The megabytes of memory that each sample adds to a step."""

    @field_validator("parameters")
    @classmethod
    def _check_whole_number(cls, parameters: float | None) -> float | None:
        if parameters is None or parameters == int(parameters):
            return parameters
        raise JobError(f"The number of parameters must be a whole number, not {parameters}.")


class PrioritizedJob(KnownJob):
    """Known figures and the priority of one of several jobs."""

    priority: NonNegative = 1.0
    """The weight of this job when machines are shared among the jobs."""


class RequestStream(ClusterSection):
    """Requests to a served model: their origin, rate and cost.

    >>> RequestStream(asked_by="camera", per_s=0.5, seconds={"camera": 0.8, "edge": 0.05}).in_bytes
    0.0
    """

    asked_by: Name
    """The kind of machine that sends the requests."""
    per_s: NonNegative
    """The number of requests that each such machine sends per second."""
    seconds: Positive | Annotated[dict[Name, Positive], Field(min_length=1)]
    """The seconds that a prediction takes on a machine of speed 1, or a mapping with the seconds on
    each kind of machine that can serve."""
    in_bytes: NonNegative = 0.0
    """The size of a request in bytes."""
    out_bytes: NonNegative = 0.0
    """The size of a response in bytes."""
    needs: dict[Name, Positive] = Field(default_factory=dict)
    """The bytes that a prediction fetches from other machines, by kind of machine."""


@dataclass(frozen=True)
class JobStepCost:
    """The cost of a step on a machine of speed 1."""

    overhead_s: float
    per_sample_s: float
    bytes_per_sample: float = 0.0
    chain: tuple[Layer, ...] = ()  # of the model, if it is sequential
