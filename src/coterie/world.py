"""Shared types of planning: estimates of devices and links, and the decisions based on them."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property

from coterie.errors import JobError

DEFAULT_FAILURES_PER_S = 1 / 86_400  # one a day: the prior until failures are counted
# Until one is measured: agents are never ready at the same moment, and each has to be woken.
FIRST_SYNC_OVERHEAD_S = 0.004
ASSUMED_EPOCHS = 10.0  # of a run that a metric may end
# A GPU computes timed rounds if it has this many times the trained parameters' size to spare.
# Their vectors take up to a quarter of that, and activations need the rest.
GPU_ROUND_MEMORY_FACTOR = 36
UNLIMITED_BATCH = 1 << 30  # samples: more than any batch


@dataclass(frozen=True)
class Device:
    """One agent's machine as measured: a step on b samples takes a + c·b seconds.

    >>> Device("laptop", overhead_s=0.25, per_sample_s=0.125, max_batch=512).step_s(10)
    1.5
    """

    name: str
    overhead_s: float  # a: seconds of a step, whatever its batch
    per_sample_s: float  # c
    max_batch: int = UNLIMITED_BATCH  # samples that fit into memory; 0: the model does not fit
    failures_per_s: float = DEFAULT_FAILURES_PER_S
    memory_bytes: int | None = None  # available to training; None if unknown
    spare_bytes: int | None = None  # of these left beside the model: max_batch samples fill them
    cores: float = 1.0  # granted to the agent; with less than one, compressing takes longer
    data_s: float | None = None  # to receive a sample, if the data is on another machine
    server_latency_s: float = 0.0  # of its link to the parameter server
    server_bytes_per_s: float | None = None  # None if that link was not measured
    kept_factor: float = 1.0  # of `per_sample_s`, if it trains on samples that it keeps
    is_assumed: bool = False  # whether a and c are another device's, until real steps are timed

    def with_data_cost(
        self, data_s: float | None, batch: int, paid_fraction: float = 1.0
    ) -> Device:
        """Return a copy that trains no faster than its samples arrive, which they do in parallel.

        If it trains on samples that it keeps, it pays only `paid_fraction` of `data_s`.

        >>> [Device("pi", 2.0, 0.5).with_data_cost(s, batch=8).step_s(8) for s in (0.25, 2.0)]
        [6.0, 16.0]
        """
        if data_s is None:
            return self
        per_sample_s = max(self.per_sample_s, data_s - self.overhead_s / batch)
        kept_s = max(self.per_sample_s, paid_fraction * data_s - self.overhead_s / batch)
        kept_factor = kept_s / per_sample_s
        return replace(self, per_sample_s=per_sample_s, data_s=data_s, kept_factor=kept_factor)

    def step_s(self, batch: int) -> float:
        """Return the duration of an optimizer step on `batch` samples, or 0 without samples."""
        return self.overhead_s + self.per_sample_s * batch if batch else 0.0

    def samples_per_s(self, batch: int) -> float:
        """Return the throughput of this device alone at this batch size."""
        return batch / self.step_s(batch)

    def with_memory(
        self, available_bytes: float, model_bytes: float, sample_bytes: float
    ) -> Device:
        """Return a copy whose `max_batch` is computed from the available memory.

        >>> Device("laptop", 0.25, 0.125).with_memory(1_000, 600, 20).max_batch
        20
        """
        spare_bytes = max(0, int(available_bytes - model_bytes))
        num_fitting = (
            min(UNLIMITED_BATCH, spare_bytes / sample_bytes)
            if sample_bytes > 0
            else UNLIMITED_BATCH
        )
        return replace(
            self,
            max_batch=int(num_fitting) if spare_bytes else 0,
            memory_bytes=int(available_bytes),
            spare_bytes=spare_bytes,
        )

    def with_reserved_bytes(self, reserved_bytes: float) -> Device:
        """Return a copy whose `max_batch` leaves `reserved_bytes` of memory free.

        >>> laptop = Device("laptop", 0.25, 0.125).with_memory(1_000, 600, 20)
        >>> laptop.with_reserved_bytes(300).max_batch
        5
        """
        if self.spare_bytes is None or reserved_bytes <= 0:
            return self
        free_fraction = 1 - reserved_bytes / self.spare_bytes if self.spare_bytes > 0 else 0.0
        return replace(self, max_batch=max(0, int(free_fraction * self.max_batch)))


@dataclass(frozen=True)
class Link:
    """A network link between two agents, as measured over the real transport."""

    a: str
    b: str
    latency_s: float
    bytes_per_s: float
    is_local: bool = False  # whether both are on one machine, where sums use shared memory

    def joins(self, members: frozenset[str]) -> bool:
        """Return whether both ends of the link are in `members`."""
        return self.a in members and self.b in members


@dataclass(frozen=True)
class Layer:
    """A module of a sequential model. A pipeline stage can begin at any of them."""

    name: str
    per_sample_s: float  # forward and backward; all layers are measured on the same device
    num_bytes: int  # of its parameters
    kept_bytes: float  # activations that a sample keeps until its backward pass
    sent_bytes: float  # activations that a sample passes to the next layer


@dataclass(frozen=True)
class EfficiencyEstimate:
    """The statistical efficiency of one kind of strategy, corrected by the losses of this run."""

    kind: str  # strategies that differ only in their number of local steps are of one kind
    factor: float  # measured efficiency over the prior
    doubt: float  # standard deviation of the factor's logarithm
    num_reports: int  # losses that the estimate is based on


@dataclass(frozen=True)
class World:
    """All estimates that a decision is computed from."""

    devices: tuple[Device, ...]
    links: tuple[Link, ...]
    batch: int  # samples of one optimizer step, over all agents
    num_train: int  # samples in one data epoch
    meeting_s: float = 0.0  # measured seconds of a synchronisation beyond the predicted ones
    chain: tuple[Layer, ...] = ()  # the layers of a sequential model, if they were measured
    learned: tuple[EfficiencyEstimate, ...] = ()
    cut_off: tuple[tuple[str, str], ...] = ()  # pairs that cannot connect, in one direction or both
    use_all: bool = False  # whether no device may be left out for speed
    fluctuation: float = 0.0  # relative standard deviation of an agent's time for a round
    time_factors: tuple[tuple[str, float], ...] = ()  # measured over predicted, by kind of round
    allows_timed: bool = True  # whether the job can use rounds that end by the clock
    main_agent: str = ""  # runs a script's main process, so no plan may leave it out for speed
    num_whole_parts: int = 0  # the micro-batches in a step, if they must not be cut
    num_step_exchanges: int = 0  # within each step, which gather the outputs of a script's model
    step_exchange_bytes: int = 0  # of all of them
    share_slack: float = 0.0  # the fraction by which a batch's shortest sample is below average
    num_steps: float = 0.0  # of the whole run on one machine, or 0 if that is unknown
    trades_quality: bool = False  # whether the user accepts a higher loss to finish sooner
    can_scale_steps: bool = True  # whether the optimizer suits scaled timed rounds
    max_load: float | None = None  # of such a round, if it has been measured; see `cost.drift`
    max_batch_factor: float | None = None  # of all agents' batches; see `cost.noise_scale`
    has_batch_norm: bool = False  # whether small shares of a batch would change the model
    has_padding_row: bool = False  # whether some values must not get the error of their neighbours
    has_only_gpus: bool = False  # whether work on the CPU runs beside the steps

    @property
    def run_steps(self) -> float:
        """The steps of the whole run on one machine, which may be a guess."""
        return self.num_steps or ASSUMED_EPOCHS * self.num_train / self.batch

    @cached_property
    def min_spare_bytes(self) -> float:
        """The memory that every device has left with the model and its largest possible batch."""
        return min(
            (
                device.spare_bytes * (1 - min(self.batch, device.max_batch) / device.max_batch)
                for device in self.devices
                if device.spare_bytes is not None and device.max_batch > 0
            ),
            default=math.inf,
        )

    def device(self, name: str) -> Device:
        """Return the device with this name, or raise JobError."""
        for device in self.devices:
            if device.name == name:
                return device
        known = ", ".join(device.name for device in self.devices) or "none"
        raise JobError(f"There is no device named {name!r}. Known devices: {known}.")

    def is_cut_off(self, a: str, b: str) -> bool:
        """Return whether two devices cannot connect to each other."""
        return (a, b) in self.cut_off or (b, a) in self.cut_off

    def with_device(self, device: Device) -> World:
        """Return a copy with one device replaced or added."""
        others = tuple(d for d in self.devices if d.name != device.name)
        return replace(self, devices=tuple(sorted((*others, device), key=lambda d: d.name)))

    def with_links(self, links: tuple[Link, ...]) -> World:
        """Return a copy with these links replaced or added."""
        known = {frozenset((link.a, link.b)): link for link in (*self.links, *links)}
        return replace(self, links=tuple(sorted(known.values(), key=lambda k: (k.a, k.b))))

    @cached_property
    def with_kept_samples(self) -> World:
        """The world under local steps, in which agents receive each of their samples only once."""
        if all(device.kept_factor == 1 for device in self.devices):
            return self
        devices = tuple(
            replace(each, per_sample_s=each.kept_factor * each.per_sample_s, kept_factor=1.0)
            for each in self.devices
        )
        return replace(self, devices=devices)

    def subset(self, members: tuple[str, ...]) -> World:
        """Return a copy with only these agents and the links among them."""
        kept = frozenset(members)
        if kept.issuperset(device.name for device in self.devices):
            return self  # called often, also with a thousand devices
        return replace(
            self,
            devices=tuple(d for d in self.devices if d.name in kept),
            links=tuple(link for link in self.links if link.joins(kept)),
            cut_off=tuple((a, b) for a, b in self.cut_off if a in kept and b in kept),
        )


@dataclass(frozen=True)
class Option:
    """A strategy with the agents' shares, and its predicted performance."""

    strategy: str  # its expression
    shares: Mapping[str, int]  # samples of a step, by agent
    round_s: float  # predicted seconds of one round, the synchronisation included
    exchange_s: float  # of which the synchronisation
    samples_per_round: float  # the mean: the last round of an epoch is shorter
    efficiency: float  # progress per sample relative to plain synchronous steps, 0..1
    survival: float  # probability that no agent is lost within a round, 0..1
    refused: str = ""  # why it is impossible; empty if it is possible
    hidden_s: float = 0.0  # part of the synchronisation that overlaps with computation
    waiting_s: float = 0.0  # part of the round in which agents wait because speeds fluctuate

    @property
    def throughput_per_s(self) -> float:
        """The predicted number of samples per second."""
        return self.samples_per_round / self.round_s

    @property
    def goodput_per_s(self) -> float:
        """The product of throughput, efficiency and survival, after Pollux (Qiao et al. 2021)."""
        return self.throughput_per_s * self.efficiency * self.survival


@dataclass(frozen=True)
class Decision:
    """The chosen option, with the estimates, the alternatives and the reasons."""

    number: int
    cause: str
    world: World
    chosen: Option
    rejected: tuple[Option, ...] = ()
    reasons: tuple[str, ...] = field(default=())
