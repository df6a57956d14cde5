"""The cluster file, which describes real or planned machines and links for the planner."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial
from itertools import combinations, pairwise
from pathlib import Path
from typing import Annotated, Any

from pydantic import BaseModel, ConfigDict, Field, field_validator, model_validator

from coterie.config.validation import validate
from coterie.config.yaml_io import read_mapping
from coterie.errors import JobError, format_size
from coterie.machine.limits.resources import MEMORY_FRACTION
from coterie.types import BYTES_PER_VALUE
from coterie.world import DEFAULT_FAILURES_PER_S, FIRST_SYNC_OVERHEAD_S, Device, Layer, Link, World

MAX_MACHINES = 10_000

MAX_VALUE = 1e15  # limits every number, so that results stay finite
MAX_PAIRWISE_MACHINES = 24  # machines whose links are listed pair by pair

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
    tflops: Positive | None = None
    """The trillions of operations per second in matrix products, for `coterie plan --model`."""
    memory_gb_per_s: Positive | None = None
    """The bandwidth of the memory in gigabytes per second, for `coterie plan --model`."""
    gpu: bool = False
    """Whether these figures describe a GPU, for `coterie plan --model`."""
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


LAN_LINK = LinkSpec(mbit_per_s=1_000, latency_ms=0.5)  # assumed for an additional machine
NamedMachine = tuple[str, MachineSpec]  # one machine, and its kind
COPIES_PER_PARAMETER = 4  # the parameter, its gradient and two moments of an optimizer


class Cluster(ClusterSection):
    """Machines, and the links between them.

    >>> cluster = Cluster(
    ...     machines=[MachineSpec(name="pc", count=2, overhead_ms=10, per_sample_ms=1)],
    ...     links=ClusterLinks(default=LinkSpec(mbit_per_s=80, latency_ms=2)),
    ... )
    >>> world = cluster.world(batch=64, num_train=1_000, num_values=10)
    >>> [device.name for device in world.devices], world.links[0].bytes_per_s
    (['pc-1', 'pc-2'], 10000000.0)
    """

    machines: Annotated[list[MachineSpec], Field(min_length=1)]
    """The kinds of machine in the cluster."""
    links: ClusterLinks = ClusterLinks()
    """The network links between the machines."""
    task: KnownJob = KnownJob()
    """Known figures of the job, which then need not be measured."""
    tasks: dict[Name, PrioritizedJob] = Field(default_factory=dict)
    """Known figures and priorities by job name, for planning several jobs together."""
    requests: RequestStream | None = None
    """The stream of requests for which serving is planned."""
    restart_s: Positive = 60.0
    """The seconds until a failed machine is back."""

    @model_validator(mode="after")
    def _check_consistency(self) -> Cluster:
        self._check_names()
        for a, b in self._pairs_of_kinds():
            self.link_between(a, b)  # raises if there is none
        for machine in self.machines:
            if machine.site is not None and self.links.inside is None:
                raise JobError(
                    f"The machine {machine.name} has the site {machine.site}, but `links.inside` "
                    "is missing. Add the speed of the links within a site."
                )
        if self.tasks and self.task != KnownJob():
            raise JobError(
                "`task` and `tasks` cannot both be set. Move the keys of `task` into each entry "
                "of `tasks`."
            )
        if self.requests is not None:
            self._check_requests(self.requests)
        return self

    def _check_requests(self, requests: RequestStream) -> None:
        kinds = [machine.name for machine in self.machines]
        listed = requests.seconds if isinstance(requests.seconds, dict) else ()
        named_machines = {
            "asked_by": [requests.asked_by],
            "seconds": listed,
            "needs": requests.needs,
        }
        for key, name in ((key, name) for key, names in named_machines.items() for name in names):
            if name not in kinds:
                raise JobError(
                    f"`requests.{key}` names the unknown machine {name!r}. Use one of "
                    f"{', '.join(kinds)}."
                )

    def _check_names(self) -> None:
        kinds = [machine.name for machine in self.machines]
        names = [name for machine in self.machines for name in machine.names]
        for group in (kinds, names):
            if len(group) > len(set(group)):
                duplicate = next(name for name in group if group.count(name) > 1)
                raise JobError(
                    f"The machine name {duplicate} occurs twice. Rename one, or use `count` for "
                    "identical machines."
                )
        if len(names) > MAX_MACHINES:
            raise JobError(
                f"A cluster can have at most {MAX_MACHINES:,} machines, not {len(names):,}. "
                "Remove some."
            )
        for end in (end for link in self.links.between for end in (link.a, link.b)):
            if end not in kinds:
                raise JobError(
                    f"`links.between` names the unknown machine {end!r}. Use one of "
                    f"{', '.join(kinds)}."
                )

    def _pairs_of_kinds(self) -> Iterator[tuple[MachineSpec, MachineSpec]]:
        """Yield the pairs of kinds that need a link. A kind may be paired with itself."""
        yield from combinations(self.machines, 2)
        yield from ((machine, machine) for machine in self.machines if machine.count > 1)

    @property
    def num_machines(self) -> int:
        """The number of machines of all kinds."""
        return sum(machine.count for machine in self.machines)

    # -- links ------------------------------------------------------------------------------------

    def link_between(self, a: MachineSpec, b: MachineSpec) -> LinkSpec:
        """Return the link between two kinds of machine, or raise JobError if there is none."""
        link = self._described_link(a, b)
        if link is None:
            raise JobError(
                f"There is no link between {a.name} and {b.name}. Add `links.default`, an entry "
                "in `links.between`, or an `uplink` for both."
            )
        return link

    def _described_link(self, a: MachineSpec, b: MachineSpec) -> LinkSpec | None:
        for link in self.links.between:
            if {link.a, link.b} == {a.name, b.name}:
                return link
        if a.site is not None and a.site == b.site and self.links.inside is not None:
            return self.links.inside
        legs = [leg for leg in (self.links.default, a.uplink, b.uplink) if leg is not None]
        if self.links.default is None and (a.uplink is None or b.uplink is None):
            return None
        return LinkSpec(
            mbit_per_s=min(leg.mbit_per_s for leg in legs),
            latency_ms=sum(leg.latency_ms for leg in legs),
        )

    # -- for decisions ----------------------------------------------------------------------------

    def world(
        self,
        batch: int,
        num_train: int,
        num_values: int,
        step_cost: JobStepCost | None = None,
        among: Sequence[str] | None = None,
    ) -> World:
        """Build the planner's view of a job on all machines, or on those in `among`.

        `num_values` is the number of parameters. `step_cost` describes a step on a machine of speed
        1, and defaults to the figures in the file. A machine that cannot hold the model gets no
        samples. Raises ModelTooLargeError if none can, and JobError if a speed is unknown.
        """
        step_cost = step_cost or self._known_step_cost()
        names = tuple(self._kinds) if among is None else tuple(among)
        device_by_kind = {
            kind.name: make_device(kind, num_values, step_cost)
            for kind in {self._kinds[name].name: self._kinds[name] for name in names}.values()
        }
        if device_by_kind and not any(device.max_batch for device in device_by_kind.values()):
            largest = max(device_by_kind, key=lambda name: device_by_kind[name].memory_bytes or 0)
            raise ModelTooLargeError(too_large_text(largest, device_by_kind[largest], num_values))
        devices = [
            replace(device_by_kind[self._kinds[name].name], name=name) for name in sorted(names)
        ]
        links = self.links_among(names)
        cut_off = tuple((link.a, link.b) for link in links if self._is_cut_off(link))
        return World(
            tuple(devices), links, batch, num_train, FIRST_SYNC_OVERHEAD_S, cut_off=cut_off
        )

    def for_job(self, job: str) -> Cluster:
        """Return a copy whose `task` is the entry `job` of `tasks`, or raise JobError.

        >>> cats = PrioritizedJob(samples=9)
        >>> cluster = Cluster(machines=[MachineSpec(name="pc", speed=1)], tasks={"cats": cats})
        >>> cluster.for_job("cats").task.samples
        9
        """
        if not self.tasks:
            return self
        if job not in self.tasks:
            raise JobError(
                f"The job {job} is missing from the cluster's `tasks`, which lists "
                f"{', '.join(self.tasks)}. Add it there."
            )
        known_job = self.tasks[job].model_dump(exclude={"priority"})
        return self.model_copy(update={"task": KnownJob(**known_job), "tasks": {}})

    def count_kinds(self, names: Sequence[str]) -> tuple[tuple[str, int], ...]:
        """Count the machines of each kind among `names`.

        >>> Cluster(machines=[MachineSpec(name="pc", speed=1)]).count_kinds(["pc"])
        (('pc', 1),)
        """
        return tuple(sorted(Counter(self._kinds[name].name for name in names).items()))

    def _known_step_cost(self) -> JobStepCost | None:
        known = self.task
        if known.per_sample_ms is None:
            return None
        overhead_ms = known.overhead_ms or 0.0
        per_sample_ms = known.per_sample_ms
        return JobStepCost(overhead_ms / 1e3, per_sample_ms / 1e3, known.sample_mb * 1e6)

    def links_among(self, names: Sequence[str]) -> tuple[Link, ...]:
        """Return the links between all pairs, or only representative ones for many machines."""
        named_machines = [(name, self._kinds[name]) for name in names]
        in_pairs = len(named_machines) <= MAX_PAIRWISE_MACHINES
        links = {}
        for (name, kind), (other, its_kind) in (
            combinations(named_machines, 2) if in_pairs else _representative_pairs(named_machines)
        ):
            speed = self._links_by_kind[kind.name, its_kind.name]
            a, b = sorted((name, other))
            links[a, b] = Link(a, b, speed.latency_ms / 1e3, speed.mbit_per_s * 1e6 / 8)
        return tuple(links[ends] for ends in sorted(links))

    def _is_cut_off(self, link: Link) -> bool:
        """Return whether the ends of a link cannot connect to each other directly."""
        a, b = self._kinds[link.a], self._kinds[link.b]
        return (a.behind_nat or b.behind_nat) and (a.site is None or a.site != b.site)

    @cached_property
    def _kinds(self) -> dict[str, MachineSpec]:
        """The kind of each machine, by name."""
        return {name: machine for machine in self.machines for name in machine.names}

    @cached_property
    def _links_by_kind(self) -> dict[tuple[str, str], LinkSpec]:
        """The link between two kinds, by their names."""
        pairs = list(self._pairs_of_kinds())
        both_ways = [*pairs, *((b, a) for a, b in pairs)]
        return {(a.name, b.name): self.link_between(a, b) for a, b in both_ways}

    # -- changed clusters -------------------------------------------------------------------------

    def one_more_or_less(self) -> Iterator[tuple[str, Callable[[], Cluster | None]]]:
        """Yield a description and a factory for each cluster with one machine more or less.

        >>> cluster = Cluster(machines=[MachineSpec(name="pc", speed=1)])
        >>> [text for text, _ in cluster.one_more_or_less()]
        ['one more pc (assuming a link of 1,000 Mbit/s and 0.5 ms)', 'one pc less']
        """
        for machine in self.machines:
            name = machine.name
            num = machine.count
            if self._described_link(machine, machine) is not None:
                yield f"one more {name}", partial(self.with_count, name, num + 1)
            else:
                speed = f"{LAN_LINK.mbit_per_s:,g} Mbit/s and {LAN_LINK.latency_ms:g} ms"
                note = f"assuming a link of {speed}"
                yield (
                    f"one more {name} ({note})",
                    partial(self._with_lan(name).with_count, name, num + 1),
                )
            yield f"one {name} less", partial(self.with_count, name, num - 1)

    def _with_lan(self, kind: str) -> Cluster:
        """Return a copy with a LAN link between the machines of one kind."""
        lan = PairLinkSpec(a=kind, b=kind, **LAN_LINK.model_dump())
        links = self.links.model_copy(update={"between": [*self.links.between, lan]})
        return self.model_copy(update={"links": links})

    def with_count(self, kind: str, count: int) -> Cluster | None:
        """Return a copy with `count` machines of a kind, or None if no machine would be left.

        Raises JobError if the file does not describe the links that these machines need.
        """
        machines = [
            machine.model_copy(update={"count": count}) if machine.name == kind else machine
            for machine in self.machines
            if machine.name != kind or count > 0
        ]
        if not machines:
            return None
        if count > 0:
            return self._with_changes(machines=machines)
        between = [link for link in self.links.between if kind not in (link.a, link.b)]
        links = self.links.model_copy(update={"between": between})
        return self._with_changes(
            machines=machines, links=links, requests=_without_kind(self.requests, kind)
        )

    def with_faster_links(self, factor: float) -> Iterator[tuple[str, Cluster]]:
        """Yield each link's description, and a copy in which it is `factor` times faster."""
        links = self.links
        for key in ("default", "inside"):
            link = getattr(links, key)
            if link is not None:
                faster = links.model_copy(update={key: link.faster(factor)})
                yield f"links.{key}", self._with_changes(links=faster)
        for described in links.between:
            faster_speed = described.faster(factor).model_dump()
            changed = [
                described.model_copy(update=faster_speed) if r is described else r
                for r in links.between
            ]
            faster = links.model_copy(update={"between": changed})
            yield f"the link of {described.a} and {described.b}", self._with_changes(links=faster)
        for machine in self.machines:
            if machine.uplink is not None:
                faster_machine = machine.model_copy(
                    update={"uplink": machine.uplink.faster(factor)}
                )
                machines = [faster_machine if m is machine else m for m in self.machines]
                yield f"the uplink of {machine.name}", self._with_changes(machines=machines)

    def _with_changes(self, **changes: object) -> Cluster:
        # Validate a dump, because the copy still has the old cached properties.
        changed = self.model_copy(update=changes)
        return validate_cluster(changed.model_dump(), "the cluster")


def load_cluster(path: str | Path) -> Cluster:
    """Read and validate a cluster file, or raise JobError."""
    path = Path(path)
    return validate_cluster(read_mapping(path, "cluster"), str(path))


def validate_cluster(data: Mapping[str, Any], source: str) -> Cluster:
    """Validate plain values as a cluster, or raise a JobError that starts with `source`.

    >>> validate_cluster({"machines": [], "link": {}}, "x")
    Traceback (most recent call last):
    coterie.errors.JobError: x: Unknown key 'link' in the cluster. Did you mean 'links'?
    """
    return validate(Cluster, data, source, "the cluster", "correct it")


class ModelTooLargeError(JobError):
    """The model does not fit into the memory of any machine."""


def make_device(machine: MachineSpec, num_values: int, step_cost: JobStepCost | None) -> Device:
    """Return the planner's nameless device for a machine. Unknown memory counts as enough.

    >>> make_device(MachineSpec(name="pc", speed=2), 10, JobStepCost(0.1, 0.02)).per_sample_s
    0.01
    """
    device = Device(
        "", *_step_times_s(machine, step_cost), failures_per_s=1 / (machine.fails_every_h * 3600)
    )
    if machine.memory_gb is None:
        return device
    return device.with_memory(
        MEMORY_FRACTION * machine.memory_gb * 1e9,
        _training_bytes(num_values),
        step_cost.bytes_per_sample if step_cost else 0.0,
    )


def too_large_text(name: str, device: Device, num_values: int) -> str:
    """Return the error for a model that does not fit even on the largest machine, `name`."""
    needed_bytes = _training_bytes(num_values)
    found_bytes = device.memory_bytes or 0
    return (
        f"The model does not fit on any machine. Its {num_values:,} parameters need "
        f"{format_size(needed_bytes, 'GB')} with gradients and optimizer state, plus room "
        f"for one sample. The largest machine, {name}, has {format_size(found_bytes, 'GB')} "
        f"({MEMORY_FRACTION:.0%} of `memory_gb`). Add memory, or choose a smaller model."
    )


def _training_bytes(num_values: int) -> int:
    return COPIES_PER_PARAMETER * BYTES_PER_VALUE * num_values


def _step_times_s(machine: MachineSpec, step_cost: JobStepCost | None) -> tuple[float, float]:
    """Return the fixed seconds of a step, and the seconds that each sample adds."""
    if machine.per_sample_ms is not None:
        return (machine.overhead_ms or 0.0) / 1e3, machine.per_sample_ms / 1e3
    if machine.speed is None:
        raise JobError(
            f"The speed of {machine.name} is unknown. Add `overhead_ms` and `per_sample_ms`, or "
            "`speed`."
        )
    if step_cost is None:
        raise JobError(
            f"The `speed` of {machine.name} is relative to a measured step, but there is none. "
            "Add `overhead_ms` and `per_sample_ms` under `task` or `tasks`, or run `coterie "
            "plan` with --measure."
        )
    return step_cost.overhead_s / machine.speed, step_cost.per_sample_s / machine.speed


def _without_kind(requests: RequestStream | None, kind: str) -> RequestStream | None:
    """Remove a kind of machine from a request stream. Return None if the stream needs it."""
    if requests is None or kind in (requests.asked_by, *requests.needs):
        return None
    if not isinstance(requests.seconds, dict):
        return requests
    seconds = {name: seconds for name, seconds in requests.seconds.items() if name != kind}
    return requests.model_copy(update={"seconds": seconds}) if seconds else None


def _representative_pairs(
    named_machines: Sequence[NamedMachine],
) -> Iterator[tuple[NamedMachine, NamedMachine]]:
    """Pair each machine with the first of every kind, and with the next of its own kind.

    That is enough, because the slowest link determines the cost of a synchronisation.
    """
    firsts = list({kind.name: (name, kind) for name, kind in reversed(named_machines)}.values())
    yield from (
        (first, current) for current in named_machines for first in firsts if first != current
    )
    yield from (
        (current, other) for current, other in pairwise(named_machines) if current[1] is other[1]
    )
