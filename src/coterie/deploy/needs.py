"""Estimates the resources to request from a cluster, and converts quantities such as 4Gi."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable
from dataclasses import dataclass

from coterie.errors import JobError
from coterie.runs.log.event_text import Event

MIB = 1 << 20
GIB = 1 << 30
FACTORS = {
    **{"n": 1e-9, "u": 1e-6, "m": 1e-3, "": 1.0},
    **{unit: 1e3**power for power, unit in enumerate("kMGTPE", 1)},
    **{f"{unit}i": 1024.0**power for power, unit in enumerate("KMGTPE", 1)},
}
HEADROOM = 1.25
# Memory is rounded up to this, so that a new measurement rarely changes a file.
STEP_BYTES = 128 * MIB
TORCH_BYTES = 256 * MIB  # of a process that has only imported torch
COORDINATOR_BYTES = 512 * MIB  # with a parameter server, which loads torch
CUDA_BYTES = 2 * GIB  # assumed, for its libraries in main memory
STATE_BYTES = 24  # per parameter, for Adam, an outer optimizer and a residual
EXCHANGE_BYTES = 16  # per parameter, for local steps and a codec


def parse_quantity(quantity: str | float) -> float:
    """Return a quantity in cores or bytes, or raise `JobError` if it is invalid.

    >>> parse_quantity("700m"), parse_quantity("2Ki"), parse_quantity(3)
    (0.7, 2048.0, 3.0)
    """
    found = re.fullmatch(r"\+?((?:\d+\.?\d*|\.\d+)(?:[eE][-+]?\d{1,2})?)(\w*)", str(quantity))
    if not found or found[2] not in FACTORS:
        raise JobError(f"{quantity!r} is not a valid quantity. Write it like 512Mi or 4Gi.")
    return round(float(found[1]) * FACTORS[found[2]], 9)


def format_bytes(num_bytes: float) -> str:
    """Format a number of bytes, rounded up to whole MiB.

    >>> format_bytes(4e8), format_bytes(2 * GIB)
    ('382Mi', '2Gi')
    """
    num_mib = math.ceil(num_bytes / MIB)
    return f"{num_mib}Mi" if num_mib % 1024 else f"{num_mib // 1024}Gi"


@dataclass(frozen=True)
class Needs:
    """The resources for one agent or server, and the basis of the estimate."""

    memory_bytes: int
    cores: int
    model_bytes: int  # 0 if it is not known
    basis: str

    @classmethod
    def from_use(cls, used_bytes: float, cores: int, model_bytes: int, basis: str) -> Needs:
        """Add headroom to the measured memory use.

        >>> Needs.from_use(420 * MIB, 1, 0, "measured").describe()
        'memory 640Mi, cores 1 (measured)'
        """
        return cls(rounded(used_bytes * HEADROOM), cores, model_bytes, basis)

    def describe(self) -> str:
        return f"memory {format_bytes(self.memory_bytes)}, cores {self.cores} ({self.basis})"


@dataclass(frozen=True)
class StageNeeds(Needs):
    """The resources for one agent of a split model. All agents together hold its state once."""

    num_stages: int  # the fewest agents that hold the model
    state_bytes: int  # of a checkpoint
    coordinating_bytes: int
    limit_bytes: int | None = None  # within which the planner keeps each agent


def needs_of_run(events: Iterable[Event], name: str) -> Needs | None:
    """Derive the needs from a run's peak use, or return None if no agent has reported any."""
    used_bytes = num_parameters = 0
    cpu_s = wall_s = 0.0
    last_work: dict[str, Event] = {}
    for event in events:
        match event["kind"]:
            case "memory":
                used_bytes = max(used_bytes, event["used_bytes"])
            case "task":
                num_parameters = event.get("num_parameters") or 0
            case "work" if "cpu_s" in event:
                before = last_work.get(event["member"])
                last_work[event["member"]] = event
                if before and event["cpu_s"] >= before["cpu_s"]:  # Otherwise it has restarted.
                    cpu_s += event["cpu_s"] - before["cpu_s"]
                    wall_s += event["time_s"] - before["time_s"]
            case "run":
                last_work.clear()
    if not used_bytes or not last_work:
        return None
    cores = max(1, round(cpu_s / wall_s)) if wall_s >= 1 else 1
    used_bytes += EXCHANGE_BYTES * num_parameters  # a cluster may call for another strategy
    return Needs.from_use(used_bytes, cores, 4 * num_parameters, f"measured in the run {name}")


def rounded(num_bytes: float, step_bytes: int = STEP_BYTES) -> int:
    """Round a size up to a multiple of `step_bytes`, or to whole GiB if it is large."""
    step_bytes = GIB if num_bytes > 8 * GIB else step_bytes
    return math.ceil(num_bytes / step_bytes) * step_bytes
