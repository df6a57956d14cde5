"""What to ask a cluster for, from what a job or model was seen to use."""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass

from coterie.deploy.quantities import GIB, MIB, format_bytes
from coterie.runs.event_text import Event

HEADROOM = 1.25
STEP_BYTES = 128 * MIB  # so that measuring again seldom changes a file
COORDINATOR_BYTES = 512 * MIB  # with a parameter server, which loads torch
CUDA_BYTES = 2 * GIB  # assumed, for its libraries in main memory
STATE_BYTES = 24  # of a parameter in an agent's state: Adam, an outer optimizer, a residual
EXCHANGE_BYTES = 16  # of a parameter, for local steps and a codec


@dataclass(frozen=True)
class Needs:
    """What one agent or server is given, and why."""

    memory_bytes: int
    cores: int
    model_bytes: int  # 0 if it is not known
    basis: str

    @classmethod
    def from_use(cls, used_bytes: float, cores: int, model_bytes: int, basis: str) -> Needs:
        """With room above what was used.

        >>> Needs.from_use(420 * MIB, 1, 0, "measured").describe()
        'memory 640Mi, cores 1 (measured)'
        """
        return cls(_rounded(used_bytes * HEADROOM), cores, model_bytes, basis)

    def describe(self) -> str:
        """For people."""
        return f"memory {format_bytes(self.memory_bytes)}, cores {self.cores} ({self.basis})"

    def checkpoint_bytes(self, num_agents: int) -> int:
        """The weights, and the state of each agent; without a known model, half of its memory."""
        state_bytes = self.model_bytes // 4 * STATE_BYTES or self.memory_bytes // 2
        return self.model_bytes + num_agents * state_bytes

    def coordinator_bytes(self, num_agents: int) -> int:
        """Its memory, which holds a checkpoint while that is saved."""
        return _rounded(COORDINATOR_BYTES + self.checkpoint_bytes(num_agents))

    def volume_bytes(self, num_agents: int, num_kept: int) -> int:
        """For the checkpoints of twice as many agents, one more that is written, and logs."""
        return _rounded(GIB + (num_kept + 1) * self.checkpoint_bytes(2 * num_agents), GIB)


def needs_of_run(events: Iterable[Event], name: str) -> Needs | None:
    """The most that an agent of a run has used; None if none has trained and reported it."""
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
                before, last_work[event["member"]] = last_work.get(event["member"]), event
                if before and event["cpu_s"] >= before["cpu_s"]:  # else it was started again
                    cpu_s += event["cpu_s"] - before["cpu_s"]
                    wall_s += event["time_s"] - before["time_s"]
            case "run":
                last_work.clear()
    if not used_bytes or not last_work:
        return None
    cores = max(1, round(cpu_s / wall_s)) if wall_s >= 1 else 1
    used_bytes += EXCHANGE_BYTES * num_parameters  # a cluster may call for another strategy
    return Needs.from_use(used_bytes, cores, 4 * num_parameters, f"measured in the run {name}")


def _rounded(num_bytes: float, step_bytes: int = STEP_BYTES) -> int:
    return math.ceil(num_bytes / step_bytes) * step_bytes
