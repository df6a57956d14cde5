"""Predicts how fast a job runs on a set of devices, and what it costs to change that set."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from statistics import geometric_mean, median, mode

from coterie.pool.decision.inputs import Demand, Device
from coterie.types import BYTES_PER_VALUE

PRIOR_GAIN = 0.7  # of a further device's speed, until the job has tried one
TRAFFIC_SAVING = 10  # that a run gets from compression or local steps if its links are slow
STATE_VALUES = 3  # that a newcomer receives for each parameter, with those of the optimizer
NEW_JOB_S = 30.0  # A job that has more than this left is interrupted to measure a new one.
DOUBT_S = 10.0  # of training, after which the remaining time may still be wrong by a factor of 2
PROCESS_S = 2.0  # that pass before a new process appears in a log
PAUSE_S = 0.5  # for which a run stands still when an agent comes or goes
MIN_SPLIT_S = 30.0  # that it takes to rearrange a split model
OWN_MACHINE_BONUS = 1.1  # A script's files are there, so another device must be clearly faster.
MIN_FLOPS_RATIO = 1.25  # by which a device's own benchmark must contradict a run


def without_doubtful_speeds(job: Demand, devices: Mapping[str, Device]) -> Demand:
    """Forget what a run has measured on a device that it has given up for a slower one.

    Another program has probably disturbed that measurement, and the run cannot repeat it.
    """
    measured = job.measured
    doubtful = set()
    for name in measured.doubted & measured.declined.keys() & devices.keys():
        preferred = devices.get(measured.declined[name])
        if preferred and devices[name].flops > MIN_FLOPS_RATIO * preferred.flops > 0:
            doubtful.add(name)
    if not doubtful:
        return job
    declined = {name: by for name, by in measured.declined.items() if name not in doubtful}
    solo_per_s = {name: v for name, v in measured.solo_per_s.items() if name not in doubtful}
    return replace(job, measured=replace(measured, declined=declined, solo_per_s=solo_per_s))


class Hardware:
    """The speeds and links of the devices, as all jobs together have measured them.

    The fastest device has the speed 1.
    """

    def __init__(self, jobs: Sequence[Demand], devices: Sequence[Device]) -> None:
        self.devices = {device.name: device for device in devices}
        usual_flops = median([device.flops for device in devices if device.flops > 0] or [1.0])
        speeds = {device.name: device.flops or usual_flops for device in devices}
        self.link_bytes_per_s: dict[str, float] = {}
        for job in jobs:
            for name, per_s in job.measured.link_bytes_per_s.items():
                self.link_bytes_per_s[name] = max(per_s, self.link_bytes_per_s.get(name, 0.0))
        observed = defaultdict[str, list[float]](list)
        for job in jobs:
            if len(job.measured.solo_per_s.keys() & speeds.keys()) > 1:
                for name, speed in _rescaled(job.measured.solo_per_s, speeds).items():
                    observed[name].append(speed)
        speeds = {name: median(observed.get(name) or [speed]) for name, speed in speeds.items()}
        fastest = max(speeds.values(), default=1.0)
        self.speeds = {name: speed / fastest for name, speed in speeds.items()}


def _rescaled(solo_per_s: Mapping[str, float], speeds: Mapping[str, float]) -> dict[str, float]:
    """Convert a job's samples per second to the unit of `speeds`, and keep their ratios."""
    ratios = [speeds[name] / per_s for name, per_s in solo_per_s.items() if name in speeds]
    scale = geometric_mean(ratios) if ratios else 1 / max(solo_per_s.values(), default=1.0)
    return {name: scale * per_s for name, per_s in solo_per_s.items()}


class Forecast:
    """What a job needs, and what it would achieve."""

    def __init__(self, job: Demand, hardware: Hardware) -> None:
        self.job = job
        self._hardware = hardware
        measured = job.measured
        self.is_measured = bool(measured.timed_on) or measured.eta_s is not None
        self.is_rigid = job.is_rigid or measured.has_ranks
        self.can_resume = job.can_resume
        needed = 0 if job.is_server else measured.replicas  # by the split model of a batch job
        self.min_devices = max(1, job.min_devices, measured.num_stages, needed)
        self.max_devices = max(self.min_devices, self._useful_devices())
        self.start_s = PROCESS_S + measured.start_s
        # Other jobs that start on the same machine distort a short measurement.
        self.doubt = 1 + DOUBT_S / max(1.0, measured.worked_s)

    def _useful_devices(self) -> int:
        job = self.job
        if job.is_server:
            wanted = job.measured.replicas
        elif self.is_rigid:
            wanted = job.max_devices or 0
        elif self.can_resume:
            # A job grows in stages, because its gain is known only for about its present size.
            wanted = 2 * max(1, len(job.measured.timed_on)) + 1
        else:
            wanted = 0
        return min(wanted, job.max_devices or wanted)

    @cached_property
    def speeds(self) -> dict[str, float]:
        """The job's speed on each device alone."""
        speeds = self._hardware.speeds
        speeds = speeds | _rescaled(self.job.measured.solo_per_s, speeds)
        if self.job.is_script:
            for device in self._hardware.devices.values():
                speeds[device.name] *= OWN_MACHINE_BONUS if device.is_own else 1.0
        return speeds

    @cached_property
    def left_s(self) -> float:
        """The time that the job still needs on a device of speed 1."""
        measured = self.job.measured
        if not self.is_measured:
            return NEW_JOB_S
        # A job without a limit is expected to run for as long again as it has run.
        left_s = max(NEW_JOB_S, measured.worked_s) if measured.eta_s is None else measured.eta_s
        return left_s * (self.rate([n for n in measured.timed_on if n in self.speeds]) or 1.0)

    def can_use(self, device: Device) -> bool:
        """Return whether the job could run on a device if its owner did not hold it."""
        job = self.job
        return device.memory_bytes >= job.memory_bytes and device.name not in job.refused_by

    def is_enough(self, names: Collection[str]) -> bool:
        """Return whether the job can run on these devices."""
        if self.job.is_on_one_machine:
            names = self.largest(names, len(names))
        needed_bytes = self.job.measured.split_bytes
        memory_bytes = (self._hardware.devices[name].memory_bytes for name in names)
        return len(names) >= self.min_devices and (
            not needed_bytes or sum(memory_bytes) >= needed_bytes
        )

    def largest(self, names: Collection[str], count: int) -> list[str]:
        """Return those of the devices that have the most memory, on one machine if need be."""
        if self.job.is_on_one_machine and names:
            machine = mode(self._hardware.devices[name].machine for name in names)
            names = [name for name in names if self._hardware.devices[name].machine == machine]
        return sorted(names, key=lambda name: -self._hardware.devices[name].memory_bytes)[:count]

    def rate(self, names: Collection[str]) -> float:
        """Return the job's speed on these devices together."""
        speeds = self.speeds
        if declined := self.job.measured.declined:
            names = [name for name in names if declined.get(name) not in names]
        if len(names) < 2:
            return sum(speeds[name] for name in names)
        fastest = max(names, key=speeds.__getitem__)
        return speeds[fastest] + sum(speeds[n] * self.gain(n) for n in names if n != fastest)

    def gain(self, name: str) -> float:
        """Return the fraction of a device's speed that it adds to a faster one."""
        measured = self.job.measured
        if measured.gain is not None and name in measured.solo_per_s:
            return measured.gain
        gain = PRIOR_GAIN * measured.parallel_fraction if measured.gain is None else measured.gain
        exchange_s = 2 * self._transfer_s(name) / TRAFFIC_SAVING
        return gain / (1 + exchange_s / measured.step_s) if measured.step_s else gain

    def _transfer_s(self, name: str) -> float:
        num_bytes = BYTES_PER_VALUE * self.job.measured.num_parameters
        return num_bytes / self._hardware.link_bytes_per_s.get(name, float("inf"))

    def join_s(self, name: str) -> float:
        """Return the time until a device that the job gets now works for it."""
        measured = self.job.measured
        join_s = measured.join_s.get(name)
        if join_s is None:
            others_s = (s * self._slowness(name, other) for other, s in measured.join_s.items())
            join_s = min(others_s, default=0.0)
        join_s += PROCESS_S + STATE_VALUES * self._transfer_s(name)
        return max(join_s, self.start_s, MIN_SPLIT_S) if measured.num_stages else join_s

    def _slowness(self, name: str, other: str) -> float:
        """Return how much longer an agent starts on one device than on another."""
        devices = self._hardware.devices
        if other not in devices or not devices[name].kind == devices[other].kind == "cpu":
            return 1.0  # The speed of a GPU says little about its start.
        return self.speeds[other] / self.speeds[name]

    def work(self, before: Collection[str], after: Collection[str], horizon_s: float) -> float:
        """Return the work that the job does within a time, if its devices change now."""
        kept = [name for name in after if name in before]
        if len(kept) == len(before) == len(after):
            return self.rate(after) * horizon_s
        if not after:  # Its next start takes time in which it would otherwise have trained.
            return -self.rate(before) * self.start_s
        if self.job.measured.num_stages:  # All stages stop, and load other layers.
            return self.rate(after) * (horizon_s - max(map(self.join_s, after)))
        join_s = max((self.join_s(name) for name in after if name not in before), default=0.0)
        join_s += self.start_s if before and not kept else 0.0  # A run without agents restarts.
        return self.rate(kept) * (join_s - PAUSE_S) + self.rate(after) * (horizon_s - join_s)
